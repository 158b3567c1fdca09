"""Large weights are restored from tensors that exist anyway, and no trial ever sees the coordinator's weights."""

import pytest
import torch
from torch import nn

from fedbucket.networks.pytorch.per_example.model_state import ModelState
from fedbucket.networks.pytorch.per_example.path_choice import OwnModel, PathChooser

WIDTH = 200  # 40,000 weights are too many to be copied


def make_layer(value, kind=nn.Linear):
    layer = kind(WIDTH, WIDTH, bias=False)
    nn.init.constant_(layer.weight, value)
    return layer


def test_a_weight_is_restored_from_its_original():
    layer = make_layer(1)
    original = layer.weight.detach().clone()
    state = ModelState(layer, originals={"weight": original})
    original[0, 0] = 7  # only to show that the state has no copy of its own
    layer.weight.data.zero_()
    state.restore()
    assert torch.equal(layer.weight, original)


ORIGINALS = {
    "other values": lambda weight: torch.cat([weight[:-1], -weight[-1:]]),
    "other dtype": torch.Tensor.double,
    "other shape": lambda weight: weight[:1].clone(),
    "the weight itself": lambda weight: weight,
}


@pytest.mark.parametrize("original", ORIGINALS)
def test_an_unsuitable_original_is_not_used(original):
    layer = make_layer(1)
    state = ModelState(layer, originals={"weight": ORIGINALS[original](layer.weight.detach())})
    layer.weight.data.zero_()
    state.restore()
    assert (layer.weight == 1).all()


def test_restoring_keeps_the_sign_of_zero():
    layer = make_layer(0)
    ModelState(layer, originals={"weight": -layer.weight.detach()}).restore()
    assert not layer.weight.signbit().any()


@pytest.mark.parametrize("failing_call", range(1, 8))
def test_no_attempt_of_a_trial_sees_the_global_weights(failing_call):
    seen = []

    class FailsOnce(nn.Linear):
        def forward(self, inputs):
            seen.append(self.weight.detach()[0, 0].item())
            if len(seen) == failing_call:
                raise IndexError("so that the pass is retried")
            return super().forward(inputs)

    layer = make_layer(5, FailsOnce)
    loaded = {"weight": layer.weight.detach().clone()}
    own_model = OwnModel(make_layer(1).state_dict(), loaded=loaded)
    chooser = PathChooser(own_model.make_general_path(layer, nn.functional.mse_loss), own_model)
    chooser.is_vectorised((torch.ones(1, WIDTH), torch.ones(1, WIDTH)))
    assert set(seen) == {1}
    assert (layer.weight == 5).all()
    assert (loaded["weight"] == 5).all()
