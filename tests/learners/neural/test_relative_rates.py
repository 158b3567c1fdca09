"""The rates of the layers before pretrained batch normalisation, under `train.fedavg_version = 3`."""

import numpy as np
import pytest
import torch
from torch import nn

from fedbucket.learners.neural.relative_rates import choose_relative_rates
from fedbucket.learners.tasks.local_rates import choose_relative_rate
from fedbucket.protocol.tuning_record import TensorRates, read_tensor_rates
from fedbucket.protocol.weights import layout
from tests.support.neural.fine_tuning import WIDTH, build_pretrained, draw_rows, study, train_round


def choose(module, new=(), share=0.1):
    """Return the relative rates of a module whose trained tensors all have the rate 1 in model 0."""
    names = [name for name, weight in module.named_parameters() if weight.requires_grad]
    pretrained = tuple(name for name in names if name not in new)
    recorded = TensorRates(rates=dict.fromkeys(names, 1.0), pretrained=pretrained)
    norms = [layer for layer in module.modules() if isinstance(layer, nn.BatchNorm1d | nn.BatchNorm2d)]
    return choose_relative_rates(module, norms, recorded, share)


def test_each_filter_has_a_rate_in_proportion_to_its_size():
    module = nn.Sequential(nn.Conv2d(8, 3, 3), nn.BatchNorm2d(3))
    module[0].weight.data = torch.tensor([2.0, -0.5, 0.0]).reshape(3, 1, 1, 1).repeat(1, 8, 3, 3)
    module[1].weight.data.fill_(4)
    rates = choose(module).rates
    np.testing.assert_allclose(rates.pop("0.weight"), [0.2, 0.05, 0.0002], rtol=1e-6)
    assert rates == pytest.approx({"1.weight": 0.06, "1.bias": 0.06})


@pytest.mark.parametrize(("channels", "groups", "centred"), [(5, 1, {"0.weight"}), (4, 1, set()), (8, 8, set())])
def test_only_filters_of_many_channels_keep_their_means(channels, groups, centred):
    module = nn.Sequential(nn.Conv2d(channels, 8, 3, groups=groups), nn.BatchNorm2d(8))
    assert choose(module).centred == centred


@pytest.mark.parametrize(("share", "rate"), [(0.1, 0.1 / 6), (60, 1)])
def test_a_new_layer_is_only_slowed_down_also_if_it_starts_at_zero(share, rate):
    module = nn.Sequential(nn.Linear(12, 4), nn.BatchNorm1d(4))
    nn.init.zeros_(module[0].weight)
    chosen = choose(module, new=["0.weight"], share=share)
    assert chosen.rates["0.weight"] == pytest.approx(rate)
    assert not chosen.centred


def test_layers_are_paired_with_norms_by_their_width_and_order():
    linears = [nn.Linear(8, 6), nn.Linear(6, 6), nn.Linear(6, 5), nn.Linear(5, 7)]
    norms = [nn.BatchNorm1d(width, affine=False) for width in (8, 6, 5)]
    module = nn.ModuleList([*linears, *norms, nn.Linear(7, 6)])
    assert set(choose(module).rates) == {"1.weight", "2.weight"}


def test_frozen_layers_and_scales_of_zero_keep_the_recorded_rates():
    module = nn.Sequential(nn.Linear(8, 4).requires_grad_(requires_grad=False), nn.BatchNorm1d(4))
    nn.init.zeros_(module[1].weight)
    assert not choose(module).rates


@pytest.mark.parametrize(("batch_size", "rate"), [(40, 0.03), (20, 0.03), (2, 0.012)])
def test_the_relative_rate_falls_with_the_steps(batch_size, rate):
    assert choose_relative_rate(study(batch_size)) == pytest.approx(rate)


@pytest.mark.parametrize(
    ("version", "batch_size", "shares"),
    [(3, 5, [0.2, 0.4, 0.6, 0.8, 1, 1, 1, 1]), (3, 20, [0.5, 1]), (3, 40, [1]), (2, 5, [1] * 8)],
)
def test_a_round_equals_adamw_with_its_rates_and_warm_up(version, batch_size, shares):
    rows = draw_rows()[0][:1].repeat(40, 1), torch.zeros(40, dtype=torch.long)  # equal, so their order does not matter
    settings = study(batch_size, fedavg_version=version)
    model, weights = train_round(build_pretrained, settings, 15, rows)

    reference = build_pretrained().eval()
    reference.load_state_dict({name: torch.tensor(array) for name, array in layout.load(model).items()})
    parameters = dict(reference.named_parameters())
    rates = read_tensor_rates(layout.layout_of(model).metadata).rates
    if version == 3:
        relative = 0.24 / max(64, 20 * len(shares)) ** 0.5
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
            if version == 3 and name == "0.0.weight":
                step -= step.mean(dim=1, keepdim=True)
            parameter.data = before[name] + share * rates[name] * step
    for name, expected in parameters.items():
        np.testing.assert_allclose(weights[name], expected.detach(), atol=1e-5)
