"""What a site computes for a pretrained network with batch normalisation, under `train.fedavg_version = 3`."""

import numpy as np
import pytest
import torch
from torch import nn

import fedbucket
from fedbucket.networks.pytorch.local_epochs.fixed_statistics import plan_statistics, replace_statistics
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.protocol.weights import layout
from tests.support.neural.checkpoints import Saves
from tests.support.neural.fine_tuning import (
    WIDTH,
    build_backbone,
    build_pretrained,
    build_with_new_first_layer,
    draw_rows,
    study,
    train_round,
)
from tests.support.neural.tasks import make_task


def build_frozen():
    return nn.Sequential(build_backbone().requires_grad_(requires_grad=False), nn.Linear(WIDTH, 2))


def build_with_decoder():
    return nn.Sequential(build_backbone(), nn.Linear(WIDTH, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))


def build_without_affine():
    return nn.Sequential(build_backbone(affine=False), nn.Linear(WIDTH, 2))


def build_untrained():
    return nn.Sequential(nn.Linear(WIDTH, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))


def build_with_new_frozen_norm():
    model = build_untrained()
    model[1].requires_grad_(requires_grad=False)
    return model


def build_with_only_new_norms():
    return nn.Sequential(build_backbone()[0], build_untrained())


def list_moved_statistics(build, settings, round_):
    model, weights = train_round(build, settings, round_, draw_rows())
    means = {name: array for name, array in layout.load(model).items() if name.endswith("running_mean")}
    return [not np.array_equal(array, weights[name]) for name, array in means.items()]


@pytest.mark.parametrize("build", [build_pretrained, build_frozen, build_without_affine, build_with_new_first_layer])
def test_statistics_adapt_in_the_first_round_only(build):
    assert all(list_moved_statistics(build, study(), round_=0))
    assert not any(list_moved_statistics(build, study(), round_=1))


@pytest.mark.parametrize(
    ("build", "train"),
    [
        (build_pretrained, {"learning_rate": 0.001}),
        (build_frozen, {"learning_rate": 0.001}),
        (build_untrained, {}),
        (build_with_new_frozen_norm, {}),
        (build_with_only_new_norms, {}),
    ],
)
def test_other_studies_fix_them_in_the_last_quarter(build, train):
    assert all(list_moved_statistics(build, study(**train), round_=14))
    assert not any(list_moved_statistics(build, study(**train), round_=15))


def test_the_first_round_replaces_the_statistics():
    rows = draw_rows()
    inputs = 50 + 10 * rows[0]
    _, weights = train_round(build_frozen, study(batch_size=40), 0, (inputs, rows[1]))
    outputs = build_frozen()[0][0](inputs)
    np.testing.assert_allclose(weights["0.1.running_mean"], outputs.mean(dim=0), rtol=1e-4)
    np.testing.assert_allclose(weights["0.1.running_var"], outputs.var(dim=0), rtol=1e-4)


@pytest.mark.parametrize("round_", [0, 1])
def test_a_round_resumes_from_every_step(round_):
    whole = Saves()
    _, weights = train_round(build_pretrained, study(batch_size=10), round_, draw_rows(), whole)
    assert len(whole.saved) == 8
    for checkpoint in whole.saved:
        _, resumed = train_round(build_pretrained, study(batch_size=10), round_, draw_rows(), Saves(checkpoint))
        np.testing.assert_equal(resumed, weights)


def test_replaced_statistics_weigh_the_batches_as_the_moving_average_does():
    layer = nn.BatchNorm1d(1, momentum=0.5)
    layer(torch.tensor([[100.0], [300.0]]))
    with replace_statistics([layer], "cpu"):
        layer(torch.tensor([[0.0], [2.0]]))
        layer(torch.tensor([[2.0], [6.0]]))
    assert layer.running_mean.item() == pytest.approx((1 + 2 * 4) / 3)
    assert layer.running_var.item() == pytest.approx((2 + 2 * 8) / 3, rel=1e-3)


def test_a_replaced_variance_stays_positive_in_16_bits():
    layer = nn.BatchNorm1d(64).bfloat16()
    layer.running_var.copy_(torch.linspace(1, 100, 64))
    with replace_statistics([layer], "cpu"):
        layer(torch.ones(4, 64, dtype=torch.bfloat16))
    assert layer.running_var.min() > 0


@pytest.mark.parametrize("layer", [nn.BatchNorm1d(1).eval(), nn.BatchNorm1d(1, momentum=0)])
def test_statistics_that_the_model_holds_are_not_replaced(layer):
    with replace_statistics([layer], "cpu"):
        layer(torch.tensor([[5.0], [9.0]]))
    assert layer.running_var.item() == 1


def test_a_new_decoder_keeps_all_statistics_free_until_the_last_quarter():
    assert list_moved_statistics(build_with_decoder, study(), round_=14) == [True, True]
    assert list_moved_statistics(build_with_decoder, study(), round_=15) == [False, False]


@pytest.mark.parametrize(("round_", "warmup_steps"), [(14, 0), (15, 4)])
def test_a_new_decoder_is_warmed_up_only_on_fixed_statistics(round_, warmup_steps):
    task = make_task(model=build_with_decoder, data=lambda *_: None)
    model = layout.layout_of(initial_model(task, study()))
    assert plan_statistics(task.model(seed=0), study(), model, round_).warmup_steps == warmup_steps


def test_statistics_wait_for_the_rounds_that_fit_standardize():
    task = make_task(
        model=lambda: nn.Sequential(fedbucket.Standardize(WIDTH), build_pretrained()), data=lambda *_: None
    )
    model = layout.layout_of(initial_model(task, study()))
    are_fixed = [bool(plan_statistics(task.model(seed=0), study(), model, round_).fixed_layers) for round_ in range(7)]
    assert are_fixed == [False] * 5 + [True] * 2


@pytest.mark.parametrize("build", [build_untrained, build_with_only_new_norms])
def test_a_network_with_only_new_normalisation_trains_as_in_version_2(build):
    (_, second), (_, third) = (train_round(build, study(fedavg_version=n), 3, draw_rows()) for n in (2, 3))
    np.testing.assert_equal(third, second)


def draw_classes(centres, count, offset=0):
    labels = torch.randint(len(centres), (count,))
    return centres[labels] + torch.randn(count, WIDTH) + offset, labels


def train_centrally(model, rows, epochs):
    inputs, labels = rows
    optimizer = torch.optim.AdamW(model.train().parameters(), 0.003)
    for _ in range(epochs):
        for batch in torch.randperm(len(labels)).split(32):
            optimizer.zero_grad()
            nn.functional.cross_entropy(model(inputs[batch]), labels[batch]).backward()
            optimizer.step()
    return model.eval()


@pytest.mark.slow
@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")
def test_sites_with_their_own_offsets_come_close_to_pooled_training():
    torch.manual_seed(0)
    centres = torch.randn(6, WIDTH)
    layers = [layer for inputs in (WIDTH, 80) for layer in (nn.Linear(inputs, 80), nn.BatchNorm1d(80), nn.ReLU())]
    network = train_centrally(nn.Sequential(*layers, nn.Linear(80, 6)), draw_classes(centres, 3000), epochs=3)
    network[-1] = nn.Linear(80, 6)
    offsets = 5 * torch.randn(4, WIDTH)
    sites = {f"site-{number}": draw_classes(centres, 150, offset) for number, offset in enumerate(offsets)}
    inputs, labels = draw_classes(centres, 2000, offsets.repeat(500, 1))

    run = fedbucket.simulate(network.train(), sites, epsilon=None, local_epochs=1, baselines=False, quiet=True)
    pooled = train_centrally(network, map(torch.cat, zip(*sites.values(), strict=True)), epochs=20)
    federated_accuracy = (run.model().eval()(inputs).argmax(dim=1) == labels).float().mean()
    pooled_accuracy = (pooled(inputs).argmax(dim=1) == labels).float().mean()
    assert federated_accuracy > pooled_accuracy - 0.03
