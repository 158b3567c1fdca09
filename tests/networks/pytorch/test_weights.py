"""Round trips between a torch module and a weight file."""

import numpy as np
import pytest
import safetensors.torch
import torch
from torch.nn import BatchNorm1d, Linear, Module, Sequential

from fedbucket.networks.pytorch.model_weights.weights import arrays_of, list_floating, load_into
from fedbucket.protocol.errors import InvalidTensorFile, TaskError
from fedbucket.protocol.weights import layout
from tests.support.neural.modules import module_file


class Everything(Module):
    """A module with tensors of every kind."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        generator = torch.Generator().manual_seed(seed)

        def draw(*shape: int, dtype: torch.dtype = torch.float32) -> torch.Tensor:
            return torch.randn(*shape, generator=generator).to(dtype)

        self.matrix = torch.nn.Parameter(draw(3, 4))
        self.double_precision = torch.nn.Parameter(draw(5, dtype=torch.float64))
        self.half_precision = torch.nn.Parameter(draw(5, dtype=torch.float16))
        self.bfloat16_precision = torch.nn.Parameter(draw(7, 2, dtype=torch.bfloat16))
        self.scalar = torch.nn.Parameter(draw(1)[0])
        self.transposed = torch.nn.Parameter(draw(4, 3).T)
        self.frozen = torch.nn.Parameter(draw(2), requires_grad=False)
        self.empty = torch.nn.Parameter(torch.zeros(0, 3))
        self.register_buffer("running", draw(3))
        self.register_buffer("count", torch.tensor(seed))
        self.register_buffer("mask", torch.tensor([seed % 2 == 1, True]))


def state(module: Module) -> dict[str, torch.Tensor]:
    return {name: tensor.clone() for name, tensor in module.state_dict().items()}


def assert_same(actual: dict[str, torch.Tensor], expected: dict[str, torch.Tensor]) -> None:
    assert actual.keys() == expected.keys()
    for name, tensor in expected.items():
        assert actual[name].dtype == tensor.dtype
        assert torch.equal(actual[name], tensor), name


def test_a_module_written_and_read_back_is_the_same():
    source = Everything(1)
    target = Everything(2)
    load_into(target, module_file(source, {"round": "0"}))
    assert_same(state(target), state(source))


def test_safetensors_reads_the_file():
    source = Everything(1)
    tensors = safetensors.torch.load(module_file(source, {"federation": "orchard"}))
    expected = state(source)
    expected["bfloat16_precision"] = expected["bfloat16_precision"].float()  # bfloat16 is stored as float32
    assert_same(tensors, expected)
    assert layout.layout_of(module_file(source, {"federation": "orchard"})).metadata == {"federation": "orchard"}


def test_bfloat16_round_trip_is_exact():
    # Reinterpret all 16-bit patterns, to get every bfloat16 value.
    values = torch.arange(2**16, dtype=torch.int32).to(torch.uint16).view(torch.bfloat16)
    source = Module()
    target = Module()
    source.weight = torch.nn.Parameter(values[torch.isfinite(values)])
    target.weight = torch.nn.Parameter(torch.zeros_like(source.weight))
    load_into(target, module_file(source, {}))
    assert torch.equal(target.weight.view(torch.int16), source.weight.view(torch.int16))
    assert arrays_of(list_floating(source))["weight"].dtype == np.float32


def test_loading_preserves_parameters_and_gradients():
    module = Linear(2, 1)
    parameters = list(module.parameters())
    load_into(module, module_file(Linear(2, 1), {}))
    for old, new in zip(parameters, module.parameters(), strict=True):
        assert old is new
    module(torch.ones(1, 2)).sum().backward()
    assert module.weight.grad is not None


def test_only_floating_tensors_are_listed_for_updates():
    module = Sequential(Linear(2, 3), BatchNorm1d(3))
    assert set(list_floating(module)) == {
        "0.weight",
        "0.bias",
        "1.weight",
        "1.bias",
        "1.running_mean",
        "1.running_var",
    }
    assert "1.num_batches_tracked" in layout.layout_of(module_file(module, {})).tensors


def test_extracted_arrays_are_copies():
    module = Linear(2, 3)
    arrays = arrays_of(list_floating(module))
    before = arrays["weight"].copy()
    with torch.no_grad():
        module.weight.add_(1)
    assert np.array_equal(arrays["weight"], before)


def test_tied_weights_are_written_under_both_names():
    module = Sequential(Linear(3, 3), Linear(3, 3))
    module[1].weight = module[0].weight
    other = Sequential(Linear(3, 3), Linear(3, 3))
    other[1].weight = other[0].weight
    load_into(other, module_file(module, {}))
    assert_same(state(other), state(module))


@pytest.mark.parametrize(
    ("module", "differences"),
    [
        (Sequential(Linear(2, 4)), ["0.bias: expected (3,), model() has (4,)", "0.weight: expected (3, 2), model()"]),
        (Sequential(Linear(2, 3, bias=False)), ["0.bias: expected (3,), model() has absent"]),
        (Sequential(Linear(2, 3), Linear(3, 1)), ["1.bias: expected absent, model() has (1,)", "1.weight: expected"]),
        (Linear(2, 3), ["0.weight: expected (3, 2), model() has absent", "  weight: expected absent, model() has (3"]),
    ],
    ids=["shape", "missing", "extra", "name"],
)
def test_mismatched_model_is_refused_and_unchanged(module: Module, differences: list[str]):
    before = state(module)
    with pytest.raises(TaskError, match="not the study's global model") as caught:
        load_into(module, module_file(Sequential(Linear(2, 3)), {}))
    assert all(line in str(caught.value) for line in differences)
    assert_same(state(module), before)


def test_float_for_an_integer_buffer_is_refused():
    """A cast to an integer would hide the file's NaN, which would later cause every update to be rejected."""
    module = Linear(2, 3)
    module.register_buffer("steps", torch.tensor(12))
    arrays = layout.load(module_file(module, {})) | {"steps": np.array(np.nan, np.float32)}
    with pytest.raises(TaskError, match=r"steps: expected float32, model\(\) has torch.int64"):
        load_into(module, layout.dump(arrays, {}))
    assert module.steps == 12


def test_invalid_file_is_refused():
    with pytest.raises(InvalidTensorFile):
        load_into(Linear(2, 3), b"garbage")


def test_a_dtype_that_no_weight_file_holds_is_refused_by_name():
    module = Module()
    module.register_buffer("spectrum", torch.zeros(2, dtype=torch.complex64))
    with pytest.raises(InvalidTensorFile, match="'spectrum': dtype complex64"):
        module_file(module, {})


def test_error_escapes_tensor_names():
    with pytest.raises(TaskError) as caught:
        load_into(Linear(2, 3), layout.dump({"weight\u202e": np.zeros(1, np.float32)}, {}))
    assert r"weight\u202e: expected (1,), model() has absent" in str(caught.value)
