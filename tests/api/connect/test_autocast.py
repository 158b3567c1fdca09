"""A script's own autocast changes no result, and is as it was afterwards."""

import math
import warnings
from contextlib import nullcontext

import pytest
import torch
from torch import nn

import fedbucket
from tests.support.neural.script_site import FEDAVG, PRIVATE, ScriptSite, build_network, collect_warnings, draw_classes
from tests.support.seeded import seed_noise

pytestmark = pytest.mark.lengthy

ROWS = 96
DATA = draw_classes(ROWS)


def use_bfloat16(text):
    return text.replace("[train]\n", '[train]\nprecision = "bfloat16"\n')


class OwnAutocast(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = build_network()

    @torch.autocast("cpu")
    def forward(self, inputs):
        return self.layers(inputs).float()


class InheritingAutocast(OwnAutocast):
    def forward(self, inputs):
        with torch.autocast("cpu"):
            return self.layers(inputs).float()


def observe(compute, context):
    """Return the result of compute() within the context, and the warnings about autocast."""
    with seed_noise("autocast"), collect_warnings() as texts, context:
        before = (torch.is_autocast_enabled("cpu"), torch.get_autocast_dtype("cpu"))
        result = compute()
        assert (torch.is_autocast_enabled("cpu"), torch.get_autocast_dtype("cpu")) == before
    assert not torch.is_autocast_enabled("cpu")
    return result, [text for text in texts if "autocast" in text]


def compare(compute, **autocast):
    """Assert that autocast does not change a result at all, and return the warnings about it."""
    expected, plain_texts = observe(compute, nullcontext())
    actual, texts = observe(compute, torch.autocast("cpu", **autocast))
    torch.testing.assert_close(actual, expected, rtol=0, atol=0)
    assert plain_texts == []
    return texts


def train(folder, model, **options):
    site = ScriptSite(folder, model, ROWS, share_metrics=True, **options)
    weights = site.train(model, DATA, held_out=DATA)
    return weights, site.federation.connect().final_model().load_into(model).state_dict()


def test_fedavg_learns_and_names_the_setting(tmp_path):
    (text,) = compare(lambda: train(tmp_path, build_network(), **FEDAVG))
    assert 'precision = "bfloat16"' in text


def test_a_private_round_is_not_refused(tmp_path):
    (text,) = compare(lambda: train(tmp_path, build_network(), **PRIVATE))
    assert "Privacy per example" in text


@pytest.mark.parametrize(
    ("autocast", "warnings"), [({}, 0), ({"enabled": False}, 0), ({"dtype": torch.float16}, 1)], ids=str
)
def test_the_studys_own_precision_sees_each_step(tmp_path, autocast, warnings):
    texts = compare(lambda: train(tmp_path, build_network(), edit=use_bfloat16, **FEDAVG), **autocast)
    assert len(texts) == warnings


@pytest.mark.parametrize("build", [OwnAutocast, InheritingAutocast])
def test_a_models_own_autocast_sees_each_step(tmp_path, build):
    compare(lambda: train(tmp_path, build(), **FEDAVG), dtype=torch.float16)


def test_evaluate(tmp_path):
    site = ScriptSite(tmp_path, build_network(), ROWS, **FEDAVG)
    site.train(build_network(), DATA)
    assert len(compare(lambda: site.client.evaluate(build_network(), DATA))) == 1


def test_personalize():
    assert len(compare(lambda: fedbucket.personalize(build_network(), DATA).state_dict())) == 1


def test_simulate():
    def rehearse():
        run = fedbucket.simulate(build_network(), DATA, sites=2, test=DATA, baselines=False, quiet=True, **FEDAVG)
        return run.model().state_dict(), [row.value for row in run.metrics if row.name.startswith("test/")]

    assert len(compare(rehearse)) == 1


def test_autocast_still_works_after_an_error():
    layer = nn.Linear(2, 2)
    with torch.autocast("cpu"):
        with collect_warnings(), pytest.raises(fedbucket.FedbucketError):
            fedbucket.personalize(layer, DATA)
        assert layer(torch.ones(1, 2)).dtype == torch.bfloat16
    nn.init.zeros_(layer.weight)
    with torch.autocast("cpu"):  # the end of the first block must have dropped the weight's cast
        assert torch.equal(layer(torch.ones(2)), layer.bias.bfloat16())


class HalfOutput(nn.Module):
    def __init__(self, is_widened):
        super().__init__()
        self.layer = nn.Linear(4, 1)
        self.is_widened = is_widened

    def forward(self, inputs):
        with torch.autocast("cpu", torch.bfloat16):
            output = self.layer(inputs)
        return output.float() if self.is_widened else output


def rehearse_half(model, data, loss):
    torch.manual_seed(0)
    options = {"epsilon": None, "local_epochs": 1, "rounds": 3, "baselines": False, "quiet": True}
    with warnings.catch_warnings(action="ignore", category=fedbucket.StudyWarning):
        return fedbucket.simulate(model, data, loss, sites=2, test=data, **options)


def test_the_loss_of_16_bit_outputs_is_measured_in_float32():
    inputs = torch.randn(500, 4, generator=torch.Generator().manual_seed(0))
    events = (torch.arange(500) < 5).float()[:, None]
    model = HalfOutput(is_widened=False)
    model.layer.bias.data.fill_(-4.6)
    run = rehearse_half(model, (inputs, events), nn.BCEWithLogitsLoss())
    measured = run.summary["metrics"]
    true_loss = nn.functional.binary_cross_entropy_with_logits(run.model()(inputs).float(), events).item()
    assert measured["federated"]["loss"] == pytest.approx(true_loss, rel=1e-3)
    assert measured["constant"]["loss"] == pytest.approx(-0.01 * math.log(0.01) - 0.99 * math.log(0.99), rel=1e-3)


@pytest.mark.parametrize("is_widened", [False, True])
def test_a_model_with_its_own_autocast_reaches_large_targets(is_widened):
    inputs = torch.randn(200, 4, generator=torch.Generator().manual_seed(0))

    def loss(output, targets):
        return nn.functional.mse_loss(output.float(), targets)

    run = rehearse_half(HalfOutput(is_widened), (inputs, 770 + 120 * inputs[:, :1]), loss)
    assert run.model().layer.bias.item() == pytest.approx(770, rel=0.1)
