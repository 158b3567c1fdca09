"""Copy a user's modules, so that training never changes them."""

import copy
from collections.abc import Callable, Iterable
from typing import Any

from torch import Tensor, strided
from torch.nn import Module
from torch.nn.parameter import is_lazy

from fedbucket.networks.pytorch.user_task.bound_functions import rebinding_functions
from fedbucket.networks.pytorch.user_task.generators import keep_generators
from fedbucket.networks.pytorch.user_task.keras_models import has_keras_layers
from fedbucket.protocol.errors import TaskError

_BUILD_ALL_LAYERS = "pass the function that builds it, and build or load all layers within that function"


def copy_module(module: Module, kept: Iterable[Tensor] = ()) -> Module:
    """Return a deep copy that shares only the `kept` tensors; raises TaskError."""
    copies: dict[int, Any] = {id(tensor): tensor for tensor in kept}
    # deepcopy refuses a computed tensor in an attribute, such as the weight that torch.nn.utils.weight_norm keeps. So
    # copy such tensors here, and pass them to deepcopy as already copied.
    for layer in module.modules():
        for value in vars(layer).values():
            if isinstance(value, Tensor) and not value.is_leaf:
                copies[id(value)] = value.detach().clone()
    try:
        with rebinding_functions(module, copies):
            return copy.deepcopy(module, memo=copies)
    except (TypeError, RuntimeError) as error:
        raise TaskError(f"the model cannot be copied ({error}): {_BUILD_ALL_LAYERS}") from error


class UnsharedBuilder:
    """Calls a user's function, and copies its model if that is built around existing layers, such as an encoder.

    The first call builds the model twice to find that out. Frozen weights stay shared, because they can be large.

    Args:
        must_copy: whether to refuse a model that cannot be copied, instead of using it as it is.
    """

    def __init__(self, build: Callable[[], Any], *, must_copy: bool = False) -> None:
        self._build = build
        self._must_copy = must_copy
        self._shares_tensors: bool | None = None

    def __call__(self) -> Any:
        if self._shares_tensors is None:
            with keep_generators():
                earlier = _locate_changing_tensors(self._build())
            model = self._build()
            self._shares_tensors = bool(earlier.keys() & _locate_changing_tensors(model).keys())
        else:
            model = self._build()
        if not self._shares_tensors:
            return model
        try:
            return _copy_without_base(model)
        except TaskError:
            if self._must_copy:
                raise
            return model


def _copy_without_base(model: Module) -> Module:
    if has_keras_layers(model):
        raise TaskError(f"training would change Keras layers that exist outside the function: {_BUILD_ALL_LAYERS}")
    return copy_module(model, kept=[weight for weight in model.parameters() if not weight.requires_grad])


def _locate_changing_tensors(model: Any) -> dict[int, Tensor]:
    """Return the trained weights and the buffers by their addresses, which stay taken while the result exists."""
    if not isinstance(model, Module):
        return {}
    trained = [weight for weight in model.parameters() if weight.requires_grad]
    dense = [tensor for tensor in (*trained, *model.buffers()) if not is_lazy(tensor) and tensor.layout == strided]
    return {tensor.data_ptr(): tensor for tensor in dense if tensor.numel()}
