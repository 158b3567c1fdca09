"""The rates of the layers before pretrained batch normalisation, under `train.fedavg_version = 3`."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import fedbucket
from fedbucket.networks.pytorch.local_epochs.relative_rates import choose_relative_rates, find_normalised_weights
from fedbucket.networks.pytorch.model_weights.first_model import initial_model
from fedbucket.networks.tasks.local_rates import choose_relative_rate
from fedbucket.protocol.tuning_record import TensorRates, read_tensor_rates
from fedbucket.protocol.weights import layout
from fedbucket.studies.propose.start import list_start_warnings
from tests.support.neural.fine_tuning import WIDTH, build_pretrained, draw_rows, study, train_round
from tests.support.neural.tasks import make_task


def choose(module, shape, new=(), share=0.1):
    """Return the relative rates of a module whose trained tensors all have the rate 1 in model 0."""
    names = [name for name, weight in module.named_parameters() if weight.requires_grad]
    pretrained = tuple(name for name in names if name not in new)
    recorded = TensorRates(rates=dict.fromkeys(names, 1.0), pretrained=pretrained)
    norms = [layer for layer in module.modules() if isinstance(layer, nn.BatchNorm1d | nn.BatchNorm2d)]
    task = make_task(model=lambda: module, data=lambda *_: None)
    dataset = TensorDataset(torch.ones(1, *shape), torch.zeros(1))
    normalised = find_normalised_weights(task, module, dataset, norms, "cpu")
    return choose_relative_rates(module, norms, normalised, recorded, share)


def test_each_filter_has_a_rate_in_proportion_to_its_size():
    module = nn.Sequential(nn.Conv2d(8, 3, 3), nn.BatchNorm2d(3))
    module[0].weight.data = torch.tensor([2.0, -0.5, 0.0]).reshape(3, 1, 1, 1).repeat(1, 8, 3, 3)
    module[1].weight.data.fill_(4)
    rates = choose(module, shape=(8, 3, 3)).rates
    np.testing.assert_allclose(rates.pop("0.weight"), [0.2, 0.05, 0.0002], rtol=1e-6)
    assert rates == pytest.approx({"1.weight": 0.06, "1.bias": 0.06})


@pytest.mark.parametrize(("channels", "groups", "centred"), [(5, 1, {"0.weight"}), (4, 1, set()), (8, 8, set())])
def test_only_filters_of_many_channels_keep_their_means(channels, groups, centred):
    module = nn.Sequential(nn.Conv2d(channels, 8, 3, groups=groups), nn.BatchNorm2d(8))
    assert choose(module, shape=(channels, 3, 3)).centred == centred


@pytest.mark.parametrize(("share", "rate"), [(0.1, 0.1 / 6), (60, 1)])
def test_a_new_layer_is_only_slowed_down_also_if_it_starts_at_zero(share, rate):
    module = nn.Sequential(nn.Linear(12, 4), nn.BatchNorm1d(4))
    nn.init.zeros_(module[0].weight)
    chosen = choose(module, shape=(12,), new=["0.weight"], share=share)
    assert chosen.rates["0.weight"] == pytest.approx(rate)
    assert not chosen.centred


class NormsFirst(nn.Module):
    """Declares its layers in another order than they run. The first norm has no layer before it."""

    def __init__(self):
        super().__init__()
        self.norms = nn.ModuleList(nn.BatchNorm1d(width, affine=False) for width in (8, 6))
        self.head = nn.Linear(6, 6)
        self.second = nn.Linear(6, 6)
        self.first = nn.Linear(8, 6)
        self.gate = nn.Linear(6, 1)

    def forward(self, inputs):
        hidden = self.second(self.first(self.norms[0](inputs)))
        return self.head(self.norms[1](hidden * self.gate(hidden)))


def test_a_norm_is_paired_with_the_last_layer_of_its_width_that_runs_before_it():
    assert set(choose(NormsFirst(), shape=(8,)).rates) == {"second.weight"}


def test_frozen_layers_and_scales_of_zero_keep_the_recorded_rates():
    module = nn.Sequential(nn.Linear(8, 4).requires_grad_(requires_grad=False), nn.BatchNorm1d(4))
    nn.init.zeros_(module[1].weight)
    assert not choose(module, shape=(8,)).rates


@pytest.mark.parametrize(("batch_size", "rate"), [(40, 0.03), (20, 0.03), (2, 0.012)])
def test_the_relative_rate_falls_with_the_steps(batch_size, rate):
    assert choose_relative_rate(study(batch_size)) == pytest.approx(rate)


@pytest.mark.parametrize(
    ("batch_size", "shares"),
    [
        (5, [0.2, 0.4, 0.6, 0.8, 1, 1, 1, 1]),
        (20, [0.1, 0.2, 0.3, 0.4, 0.5, 0.5, 0.5, 0.5]),  # four times the steps, at half the rate
        (40, [0.125, 0.25, 0.375, 0.5]),
    ],
)
def test_a_round_equals_adamw_with_its_rates_and_warm_up(batch_size, shares):
    rows = draw_rows()[0][:1].repeat(40, 1), torch.zeros(40, dtype=torch.long)  # equal, so their order does not matter
    settings = study(batch_size)
    model, weights = train_round(build_pretrained, settings, 15, rows)

    reference = build_pretrained().eval()
    reference.load_state_dict({name: torch.tensor(array) for name, array in layout.load(model).items()})
    parameters = dict(reference.named_parameters())
    rates = read_tensor_rates(layout.layout_of(model).metadata).rates
    relative = 0.24 / max(64, 20 * 40 / batch_size) ** 0.5
    rates["0.0.weight"] = relative * parameters["0.0.weight"].data.norm(dim=1, keepdim=True) / WIDTH**0.5
    norm_rate = 0.15 * relative * parameters["0.1.weight"].data.norm() / WIDTH**0.5
    rates |= {"0.1.weight": norm_rate, "0.1.bias": norm_rate}

    optimizer = torch.optim.AdamW(parameters.values(), lr=1, weight_decay=0)
    for share in shares:
        before = {name: parameter.data.clone() for name, parameter in parameters.items()}
        optimizer.zero_grad()
        nn.functional.cross_entropy(reference(rows[0]), rows[1]).backward()
        optimizer.step()
        for name, parameter in parameters.items():
            step = parameter.data - before[name]
            if name == "0.0.weight":
                step -= step.mean(dim=1, keepdim=True)
            parameter.data = before[name] + share * rates[name] * step
    for name, expected in parameters.items():
        np.testing.assert_allclose(weights[name], expected.detach(), atol=1e-5)


@pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")
@pytest.mark.parametrize(("build", "is_stated"), [(build_pretrained, True), (lambda: nn.Linear(WIDTH, 2), False)])
def test_a_new_study_states_the_relative_rate(tmp_path, capsys, build, is_stated):
    fedbucket.new_from_model(tmp_path / "study", build(), {"north": 40, "south": 40}, epsilon=None, local_epochs=1)
    assert ("3.0 % of the weights' size" in " ".join(capsys.readouterr().err.split())) == is_stated


@pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")
@pytest.mark.parametrize(("variance", "is_warned"), [(0.5, False), (1.0, True)])
def test_the_warning_of_short_training_counts_the_repeats(tmp_path, capsys, variance, is_warned):
    network = build_pretrained()
    network[0][1].running_var.fill_(variance)
    sizes = {"north": 40, "south": 40}  # 40 steps in all, or 160 with the repeats
    fedbucket.new_from_model(tmp_path / "study", network, sizes, epsilon=None, local_epochs=1)
    assert ("may be too short" in capsys.readouterr().err) == is_warned

    settings = study(batch_size=20)
    model = initial_model(make_task(model=lambda: network, data=lambda *_: None), settings)
    assert ("few-rounds" in [notice.code for notice in list_start_warnings(settings, model)]) == is_warned
