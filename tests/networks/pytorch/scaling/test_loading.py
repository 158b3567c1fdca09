"""A loaded model is the function that the sites trained, and its plain weights fit the user's own class."""

import copy
import math
import subprocess
import sys

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn import functional

import fedbucket
from fedbucket.comparisons.baselines.networks.rival_steps import RivalModel, RivalSetup
from fedbucket.networks.pytorch.model_weights.model_building import build_global_model
from fedbucket.networks.pytorch.scaling.layers import find_added_layers
from fedbucket.networks.pytorch.user_task.task import task_of
from fedbucket.protocol.added_scaling import list_added_layers
from fedbucket.protocol.scales import StandardizeTensors, Status
from fedbucket.protocol.weights import layout
from tests.support.neural.raw_data import TARGET_SCALES, build_first_model, build_linear, draw_amounts


def build_global(build, status=Status.FITTED):
    """Return a global model whose added layers have the centre 10 and the scale 4."""
    weights = build_first_model(build(), functional.mse_loss)
    for names in map(StandardizeTensors.of, list_added_layers(weights)):
        weights |= {
            name: np.full_like(weights[name], value) for name, value in zip(names, (10, 4, status), strict=True)
        }
    return fedbucket.GlobalModel(1, layout.dump(weights, {}))


def make_task(build):
    return task_of({"model": build, "data": print, "loss": functional.mse_loss}, version="")


def test_the_loaded_model_cuts_fills_and_predicts_in_the_targets_unit():
    model = build_global(build_linear)
    weights = model.state_dict()
    inputs = torch.tensor([[14, math.nan, 1e9]])
    expected = 10 + 4 * functional.linear(torch.tensor([[1.0, 0, 6]]), weights["0.weight"], weights["0.bias"])
    loaded = model.load_into(model.load_into(build_linear()))
    trained, _ = build_global_model(make_task(build_linear), model.content)
    for module in (loaded, trained, copy.deepcopy(loaded)):
        torch.testing.assert_close(module(inputs), expected)


@pytest.mark.parametrize("status", [Status.UNUSED, Status.UNFITTED])
def test_idle_scaling_leaves_no_trace(status):
    model = build_global(build_linear, status)
    plain = build_linear()
    plain.load_state_dict(model.state_dict())
    loaded = model.load_into(build_global(build_linear).load_into(build_linear()))
    inputs = torch.tensor([[14.0, 20, 99]])
    assert loaded.state_dict().keys() == plain.state_dict().keys()
    assert torch.equal(loaded(inputs), plain(inputs))


class Series(nn.Module):
    def __init__(self):
        super().__init__()
        self.steps = nn.LSTM(3, 4, batch_first=True, bidirectional=True)
        self.head = nn.Linear(8, 1)

    def forward(self, inputs):
        return self.head(self.steps(inputs)[0][:, -1])


class Aliased(nn.Module):
    def __init__(self):
        super().__init__()
        self.first = nn.Linear(3, 3)
        self.last = nn.Linear(3, 3)
        self.layers = nn.Sequential(self.first, nn.ReLU(), self.last)

    def forward(self, inputs):
        return self.layers(inputs)


def build_tied():
    model = Aliased()
    model.last.weight = model.first.weight
    return model


@pytest.mark.parametrize("build", [Aliased, build_tied])
def test_shared_layers_and_weights_load_as_they_were_trained(build):
    model = build_global(build)
    trained, _ = build_global_model(make_task(build), model.content)
    inputs = 10 + 4 * torch.rand(7, 3)
    assert list_added_layers(model.weights) == ["first.input_scaling", "last.target_scaling"]
    torch.testing.assert_close(model.load_into(build())(inputs), trained(inputs))


def test_tied_weights_have_no_plain_form():
    with pytest.raises(fedbucket.TaskError, match="does not fold"):
        fedbucket.plain_weights(build_global(build_tied).load_into(build_tied()))


@pytest.mark.lengthy
def test_a_compiled_model_notices_the_scaling():
    model = build_global(Aliased)
    compiled = Aliased()
    compiled.compile(backend="eager")
    inputs = 10 + torch.rand(2, 3)
    compiled(inputs)
    torch.testing.assert_close(model.load_into(compiled)(inputs), model.load_into(Aliased())(inputs))


FOLDING = {
    "two names": (Aliased, (3,)),
    "dense": (build_linear, (3,)),
    "images": (lambda: nn.Sequential(nn.Conv2d(2, 2, 3), nn.Flatten(), nn.Linear(8, 2)), (2, 4, 4)),
    "padded": (lambda: nn.Sequential(nn.Conv2d(2, 2, 3, 2, (1, 2)), nn.Flatten(), nn.Linear(12, 2)), (2, 4, 4)),
    "same": (lambda: nn.Sequential(nn.Conv1d(2, 2, 4, padding="same", dilation=3), nn.Linear(9, 2)), (2, 9)),
    "groups": (lambda: nn.Sequential(nn.Conv1d(4, 6, 3, padding=1, groups=2), nn.Linear(5, 2)), (4, 5)),
    "series": (Series, (5, 3)),
    "batch norm": (lambda: nn.Sequential(nn.BatchNorm1d(3), nn.Linear(3, 1)), (3,)),
    "batch norm without weights": (lambda: nn.Sequential(nn.BatchNorm1d(3, affine=False), nn.Linear(3, 1)), (3,)),
}


@pytest.mark.filterwarnings("ignore:Using padding='same' with even kernel")
@pytest.mark.parametrize(("build", "shape"), FOLDING.values(), ids=FOLDING)
def test_plain_weights_load_strictly_and_predict_the_same(build, shape):
    loaded = build_global(build).load_into(build()).eval()
    for layer in find_added_layers(loaded).values():
        layer.centre += torch.arange(layer.features)
        layer.scale += torch.arange(layer.features)
    plain = build().eval()
    plain.load_state_dict(fedbucket.plain_weights(loaded))
    inputs = 10 + 4 * torch.rand(7, *shape)
    torch.testing.assert_close(plain(inputs), loaded(inputs), atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize(
    "first", [nn.Conv1d(2, 2, 3, bias=False), nn.Linear(2, 2, bias=False), nn.LayerNorm(2)], ids=str
)
def test_scaling_that_does_not_fold_is_refused(first):
    def build():
        return nn.Sequential(copy.deepcopy(first), nn.Linear(2, 1))

    with pytest.raises(fedbucket.TaskError, match="does not fold into layer '0'"):
        fedbucket.plain_weights(build_global(build).load_into(build()))


def build_padded():
    return nn.Sequential(nn.Conv1d(2, 2, 3, padding=1), nn.Linear(5, 1))


def assert_pads_with_the_centre(loaded, centre):
    first, last = loaded
    inputs = centre + 4 * torch.rand(7, 2, 5)
    expected = last(functional.conv1d((inputs - centre) / 4, first.weight, first.bias, padding=1))
    torch.testing.assert_close(loaded(inputs), expected)
    with pytest.raises(fedbucket.TaskError, match=r"does not fold.*torch\.export"):
        fedbucket.plain_weights(loaded)


def test_a_stored_model_keeps_its_padding():
    weights = build_global(build_padded).weights
    stored = {name.replace("padded_scaling", "input_scaling"): array for name, array in weights.items()}
    assert_pads_with_the_centre(fedbucket.GlobalModel(1, layout.dump(stored, {})).load_into(build_padded()), 10)


def test_a_channel_far_from_zero_is_padded_with_its_centre():
    loaded = build_global(build_padded).load_into(build_padded())
    loaded[0].padded_scaling.centre.fill_(2000)
    assert_pads_with_the_centre(loaded, 2000)


def test_a_convolution_keeps_its_padding_without_the_layer_and_in_a_call_by_keyword():
    loaded = build_global(build_padded).load_into(build_padded())
    inputs = torch.rand(1, 2, 5)
    assert torch.equal(loaded[0](input=inputs), loaded[0](inputs))
    assert build_global(build_padded, Status.UNUSED).load_into(loaded)[0].padding == (1,)


SERVE = """
import sys, torch
sys.modules["fedbucket"] = None  # importing it fails
inputs, expected = torch.load("example.pt")
torch.testing.assert_close(torch.export.load("model.pt2").module()(inputs), expected)
"""


@pytest.mark.lengthy
def test_converted_batch_norm_is_exported_for_a_process_without_fedbucket(tmp_path):
    def build():
        return nn.Sequential(nn.Conv1d(2, 4, 3, padding=1), nn.BatchNorm1d(4), nn.Flatten(), nn.Linear(20, 1))

    trained = build_global(build).load_into(build()).eval()
    inputs = 100 * torch.rand(7, 2, 5)
    inputs[0, 0, 0] = math.nan
    program = torch.export.export(trained, (inputs[:2],), dynamic_shapes=({0: torch.export.Dim.DYNAMIC},))
    torch.export.save(program, tmp_path / "model.pt2")
    torch.save((inputs, trained(inputs).detach()), tmp_path / "example.pt")
    assert isinstance(trained[1], nn.GroupNorm)
    assert subprocess.run([sys.executable, "-c", SERVE], cwd=tmp_path, check=False).returncode == 0


def test_load_says_how_to_pass_a_models_function(tmp_path):
    build_global(build_linear).save(tmp_path / "model.safetensors")
    with pytest.raises(fedbucket.SettingsError, match="functions by name"):
        fedbucket.load(tmp_path / "model.safetensors", build_linear)


def test_a_wrong_width_gets_the_error_of_the_users_own_layer():
    with pytest.raises(RuntimeError, match="cannot be multiplied"):
        build_global(build_linear).load_into(build_linear())(torch.zeros(1, 4))


def test_trials_do_not_use_the_coordinators_scales():
    _, own_model = build_global_model(make_task(build_linear), build_global(build_linear).content, verdicts={})
    for layer in ("0.input_scaling", "0.target_scaling"):
        assert not own_model.tensors[f"{layer}.centre"].any()
        assert own_model.tensors[f"{layer}.scale"].unique().tolist() == [1]


def test_a_baseline_gets_exact_scales():
    inputs, targets = draw_amounts(200)
    setup = RivalSetup(initial=layout.dump(build_first_model(build_linear(), functional.mse_loss), {}))
    (layer,) = RivalModel(make_task(build_linear), torch.utils.data.TensorDataset(inputs, targets), setup).module
    assert layer.input_scaling.centre.tolist() == pytest.approx(inputs.nanmean(dim=0).tolist())
    assert layer.target_scaling.scale.tolist() == pytest.approx(TARGET_SCALES.tolist(), rel=0.2)
