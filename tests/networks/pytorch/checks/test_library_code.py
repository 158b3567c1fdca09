"""Only a model and a loss without any code of the user's count as library code."""

from functools import partial, wraps

import pytest
import torch
from torch import nn
from torch.nn import functional
from torch.nn.utils import parametrize
from torch.overrides import TorchFunctionMode

import fedbucket
from fedbucket.networks.pytorch.checks.library_code import is_library_code
from fedbucket.networks.pytorch.privacy.batch_norm import convert_batch_norms


def own_function(*arguments):
    return None


@wraps(functional.relu)
def disguised_function(inputs):
    return inputs


class OwnLayer(nn.ReLU):
    pass


class OwnLoss(nn.MSELoss):
    pass


class OwnTensor(torch.Tensor):
    pass


def build():
    trained_norm = nn.BatchNorm1d(4)
    trained_norm.running_mean += 1
    encoder = nn.TransformerEncoderLayer(4, 2, 8, activation="gelu")
    model = nn.Sequential(nn.Linear(3, 4), fedbucket.Standardize(3), nn.BatchNorm1d(4), trained_norm, encoder)
    model.append(nn.LSTM(4, 4))
    convert_batch_norms(model, "auto")
    return model


CHANGES = {
    "subclass": lambda model: model.append(OwnLayer()),
    "subclass under the library's name": lambda model: model.append(
        type("ReLU", (nn.ReLU,), {"__module__": nn.ReLU.__module__})()
    ),
    "forward hook": lambda model: model[0].register_forward_hook(own_function),
    "pre-hook from the library": lambda model: model[0].register_forward_pre_hook(torch.relu),
    "backward hook": lambda model: model[0].register_full_backward_hook(own_function),
    "hook on a weight": lambda model: model[0].weight.register_hook(own_function),
    "parametrisation": lambda model: parametrize.register_parametrization(model[0], "weight", OwnLayer()),
    "forward of one layer": lambda model: setattr(model[0], "forward", own_function),
    "activation": lambda model: setattr(model[4], "activation", own_function),
    "partial function": lambda model: setattr(model[4], "activation", partial(own_function, 1)),
    "wrapped function": lambda model: setattr(model[4], "activation", disguised_function),
    "decorated function": lambda model: setattr(model[4], "activation", torch.enable_grad()(own_function)),
    "method of a list": lambda model: setattr(model[4], "activation", [].append),
    "method of a library object": lambda model: setattr(model[0], "forward", own_function.__get__(model[0])),
    "generator": lambda model: setattr(model[0], "source", (number for number in range(3))),
    "tensor subclass": lambda model: model[0].register_buffer("extra", torch.ones(1).as_subclass(OwnTensor)),
    "class": lambda model: setattr(model[0], "kind", OwnLayer),
    "Python module": lambda model: setattr(model[0], "library", pytest),
}


@pytest.mark.parametrize(
    "loss", [None, nn.CrossEntropyLoss(torch.ones(4)), functional.mse_loss, partial(functional.huber_loss, delta=2)]
)
def test_layers_and_losses_of_libraries_are_recognised(loss):
    assert is_library_code(build(), loss)


@pytest.mark.parametrize("change", CHANGES)
def test_any_own_code_in_the_model_is_noticed(change):
    model = build()
    CHANGES[change](model)
    assert not is_library_code(model)


@pytest.mark.parametrize(
    "loss",
    [own_function, OwnLoss(), OwnLoss().forward, nn.TripletMarginWithDistanceLoss(distance_function=own_function)],
)
def test_any_own_code_in_the_loss_is_noticed(loss):
    assert not is_library_code(build(), loss)


@pytest.mark.parametrize("replacement", [own_function, disguised_function, torch.no_grad()(own_function)])
@pytest.mark.parametrize(("owner", "name"), [(nn.Linear, "forward"), (nn.Module, "half"), (functional, "relu")])
def test_a_patched_library_is_noticed(monkeypatch, owner, name, replacement):
    model = build()
    monkeypatch.setattr(owner, name, replacement)
    assert not is_library_code(model)


def test_a_global_hook_is_noticed():
    with nn.modules.module.register_module_forward_hook(own_function):
        assert not is_library_code(nn.ReLU())
    assert is_library_code(nn.ReLU())


def test_a_function_mode_is_noticed():
    class Watching(TorchFunctionMode):
        def __torch_function__(self, function, types, args=(), kwargs=None):
            return function(*args, **(kwargs or {}))

    with Watching():
        assert not is_library_code(nn.ReLU())


@pytest.mark.lengthy
def test_a_model_of_transformers_is_recognised():
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 8}
    model = transformers.BertForSequenceClassification(transformers.BertConfig(vocab_size=20, **sizes))
    assert is_library_code(model)
    model.bert.encoder.layer[0].intermediate.intermediate_act_fn = OwnLayer()
    assert not is_library_code(model)


@pytest.mark.lengthy
@pytest.mark.parametrize("function", [own_function, partial(own_function)])
def test_a_registered_attention_function_is_noticed(monkeypatch, function):
    modeling = pytest.importorskip("transformers.modeling_utils")
    monkeypatch.setitem(modeling.ALL_ATTENTION_FUNCTIONS, "own", function)
    assert not is_library_code(nn.ReLU())
