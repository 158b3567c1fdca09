"""A copy of a module computes with its own weights, even through a function that is bound to the original."""

import gc
import weakref
from functools import partial, wraps
from types import MethodType, SimpleNamespace

import pytest
import torch

from fedbucket.networks.pytorch.data.structures import call_model
from fedbucket.networks.pytorch.user_task.module_copies import copy_module
from fedbucket.protocol.errors import UnsupportedModel
from tests.support.neural.script_site import FEDAVG, PRIVATE, ScriptSite, build_network, draw_classes
from tests.support.seeded import seed_noise

ROWS = 64
DATA = draw_classes(ROWS)


def compiled(model):
    model.forward = torch.compile(model.forward, backend="eager")


def decorated(model):
    forward = model.forward
    model.forward = wraps(forward)(lambda inputs: forward(inputs))


def twice_decorated(model):
    model.forward = torch.enable_grad()(torch.enable_grad()(model.forward))


def in_a_layer(model):
    decorated(model[0])


def by_default_argument(model):
    model.forward = lambda inputs, forward=model.forward: forward(inputs)


def by_global(model):
    model.forward = eval("lambda inputs: forward(inputs)", {"forward": model.forward})


def as_method(model):
    forward = model.forward
    model.forward = MethodType(lambda _, inputs: forward(inputs), model)


def as_partial(model):
    layers = list(model)
    model.forward = partial(lambda scale, inputs: scale * layers[2](layers[1](layers[0](inputs))), 1)


def as_arguments_of_a_partial(model):
    first, middle, last = model
    model.forward = partial(
        lambda start, inputs, end: end(middle(start(inputs))), lambda inputs: first(inputs), end=lambda rows: last(rows)
    )


def in_containers(model):
    forward = model.forward
    model.steps = [(lambda inputs: forward(inputs),)]
    model.forward = MethodType(lambda self, inputs: self.steps[0][0](inputs), model)


def in_a_variable(model):
    forward = model.forward
    steps = {"all": lambda inputs: forward(inputs)}
    model.forward = lambda inputs: steps["all"](inputs)


def by_hook(model):
    bias = model[2].bias
    model.register_forward_hook(lambda _, __, output: output + bias)


LIGHT_BINDINGS = [
    decorated,
    twice_decorated,
    in_a_layer,
    by_default_argument,
    by_global,
    as_method,
    as_partial,
    as_arguments_of_a_partial,
    in_containers,
    in_a_variable,
    by_hook,
]


@pytest.mark.parametrize("bind", [*LIGHT_BINDINGS, pytest.param(compiled, marks=pytest.mark.lengthy)])
def test_a_copy_of_a_copy_uses_only_its_own_weights(bind):
    model = build_network()
    bind(model)
    inputs, _ = DATA
    expected = model(inputs)
    first = copy_module(model)
    second = copy_module(first)
    output = second(inputs)
    output.sum().backward()
    assert torch.equal(output, expected)
    assert all(weight.grad is not None for weight in second.parameters())
    assert all(weight.grad is None for weight in (*model.parameters(), *first.parameters()))


def test_other_variables_stay_shared():
    model = build_network()
    calls = []
    forward = model.forward
    model.forward = lambda inputs: calls.append(len(inputs)) or forward(inputs)
    model.activation = torch.nn.functional.relu
    copied = copy_module(model)
    copied(DATA[0])
    assert calls == [ROWS]
    assert copied.activation is model.activation


def test_a_called_copy_is_freed():
    model = build_network()
    forward = model.forward
    model.forward = lambda first, second: forward(first + second)
    copied = copy_module(model)
    call_model(copied, (DATA[0], DATA[0]))
    reference = weakref.ref(copied)
    del copied
    gc.collect()
    assert reference() is None


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor")  # the compiler hides it, unless it is an error
@pytest.mark.parametrize("options", [FEDAVG, PRIVATE], ids=["fedavg", "private"])
def test_a_compiled_forward_trains_and_is_measured_like_a_plain_one(tmp_path, options):
    torch.compiler.reset()  # a graph from an earlier test would skip the hooks that choose the optimizer's moments

    def train(bind):
        model = build_network()
        bind(model)
        with seed_noise("bound"):
            site = ScriptSite(tmp_path, model, ROWS, **options)
            return site.train(model, DATA), site.client.evaluate(model, DATA)

    torch.testing.assert_close(train(compiled), train(lambda _: None), rtol=1e-3, atol=1e-5)


@pytest.mark.lengthy
@pytest.mark.parametrize("options", [FEDAVG, PRIVATE], ids=["fedavg", "private"])
def test_a_forward_that_cannot_be_rebound_is_refused_before_any_charge(tmp_path, options):
    model = build_network()
    holder = SimpleNamespace(forward=model.forward)
    model.forward = lambda inputs: holder.forward(inputs)
    site = ScriptSite(tmp_path, model, ROWS, **options)
    with pytest.raises(UnsupportedModel, match="weights of another module"):
        site.train(model, DATA)
    assert options is FEDAVG or site.federation.count_charges() == 0
    assert site.federation.uploads() == []
