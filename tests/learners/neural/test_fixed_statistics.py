"""What a site computes for a pretrained network with batch normalisation, under `train.fedavg_version = 3`."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import fedbucket
from fedbucket.learners.neural.first_model import initial_model
from fedbucket.learners.neural.fixed_statistics import plan_statistics
from fedbucket.protocol.tuning_record import read_tensor_rates
from fedbucket.protocol.weights import layout
from tests.support.neural.tasks import assignment, make_task, trainer
from tests.support.settings import federation_settings

AUTOMATIC = {"optimizer": "adamw", "learning_rate": 0.0025, "auto_rates": True, "moment_weights": True}
WIDTH = 32


def study(batch_size=5, **train):
    roster = [{"id": site, "examples": 40} for site in ("alder", "birch")]
    train = AUTOMATIC | {"batch_size": batch_size, "fedavg_version": 3} | train
    return federation_settings(rounds=20, client=roster, train=train)


def build_backbone(affine=True):
    """Return layers that look trained, whatever the seed."""
    generator = torch.Generator().manual_seed(0)
    backbone = nn.Sequential(nn.Linear(WIDTH, WIDTH, bias=False), nn.BatchNorm1d(WIDTH, affine=affine), nn.Tanh())
    low_rank = torch.randn(WIDTH, 2, generator=generator) @ torch.randn(2, WIDTH, generator=generator)
    backbone[0].weight.data = 0.1 * low_rank
    if affine:
        backbone[1].weight.data = 0.5 + torch.rand(WIDTH, generator=generator)
    return backbone


def build_pretrained():
    return nn.Sequential(build_backbone(), nn.Linear(WIDTH, 2))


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


def draw_rows():
    inputs = torch.randn(40, WIDTH, generator=torch.Generator().manual_seed(1))
    return inputs, (inputs[:, 0] > 0).long()


def train_round(build, settings, round_, rows):
    task = make_task(model=build, data=lambda *_: TensorDataset(*rows))
    model = initial_model(task, settings)
    return model, trainer(task, settings)(assignment(settings, model, round_)).weights


def list_moved_statistics(build, settings, round_):
    model, weights = train_round(build, settings, round_, draw_rows())
    means = {name: array for name, array in layout.load(model).items() if name.endswith("running_mean")}
    return [not np.array_equal(array, weights[name]) for name, array in means.items()]


@pytest.mark.parametrize("build", [build_pretrained, build_frozen, build_without_affine])
def test_statistics_adapt_in_the_first_round_only(build):
    assert all(list_moved_statistics(build, study(), round_=0))
    assert not any(list_moved_statistics(build, study(), round_=1))


@pytest.mark.parametrize(
    ("build", "train"),
    [
        (build_pretrained, {"fedavg_version": 2}),
        (build_frozen, {"fedavg_version": 2}),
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


def build_with_new_first_layer():
    model = nn.Sequential(build_backbone(), build_backbone(), nn.Linear(WIDTH, 2))
    model[0][0] = nn.Linear(WIDTH, WIDTH, bias=False)
    return model


def test_the_statistics_after_a_new_layer_adapt_until_the_last_quarter():
    assert list_moved_statistics(build_with_new_first_layer, study(), round_=14) == [True, False]
    assert list_moved_statistics(build_with_new_first_layer, study(), round_=15) == [False, False]


def test_statistics_wait_for_the_rounds_that_fit_standardize():
    task = make_task(
        model=lambda: nn.Sequential(fedbucket.Standardize(WIDTH), build_pretrained()), data=lambda *_: None
    )
    model = layout.layout_of(initial_model(task, study()))
    are_fixed = [bool(plan_statistics(task.model(seed=0), study(), model, round_).fixed_layers) for round_ in range(7)]
    assert are_fixed == [False] * 5 + [True] * 2


@pytest.mark.parametrize(
    ("version", "batch_size", "factor", "shares"),
    [(3, 5, 3, [0.2, 0.4, 0.6, 0.8, 1, 1, 1, 1]), (3, 20, 3, [0.5, 1]), (3, 40, 3, [1]), (2, 5, 1, [1] * 8)],
)
def test_a_round_equals_adamw_with_its_rates_and_warm_up(version, batch_size, factor, shares):
    rows = torch.ones(40, WIDTH), torch.zeros(40, dtype=torch.long)  # equal rows, so their order does not matter
    model, weights = train_round(build_pretrained, study(batch_size, fedavg_version=version), 15, rows)

    reference = build_pretrained().eval()
    reference.load_state_dict({name: torch.tensor(array) for name, array in layout.load(model).items()})
    recorded = read_tensor_rates(layout.layout_of(model).metadata).rates
    rates = [factor * recorded["0.0.weight"], recorded["1.weight"]]
    optimizer = torch.optim.AdamW([{"params": part.parameters()} for part in reference], weight_decay=0)
    for share in shares:
        for group, rate in zip(optimizer.param_groups, rates, strict=True):
            group["lr"] = share * rate
        optimizer.zero_grad()
        nn.functional.cross_entropy(reference(rows[0]), rows[1]).backward()
        optimizer.step()
    for name, expected in reference.named_parameters():
        np.testing.assert_allclose(weights[name], expected.detach(), atol=1e-5)


@pytest.mark.parametrize("build", [build_untrained, build_with_decoder])
def test_a_network_with_new_normalisation_trains_as_in_version_2(build):
    (_, second), (_, third) = (train_round(build, study(fedavg_version=n), 3, draw_rows()) for n in (2, 3))
    np.testing.assert_equal(third, second)
