"""Estimate the memory that one example needs, so that a large example neither stops a site nor affects another one.

The estimate comes from a forward pass on a synthetic row, which keeps nothing for a backward pass, and ends as soon as
the example is known not to fit. It is compared with the machine's total memory. Free memory and failed allocations
depend on other examples, so they must not decide.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode

from fedbucket.networks.pytorch.data.object_graph import walk_objects
from fedbucket.networks.pytorch.data.structures import call_model, list_tensors, map_tensors
from fedbucket.networks.pytorch.devices import count_gpu_memory
from fedbucket.networks.pytorch.per_example.layer_hooks import Loss
from fedbucket.networks.pytorch.per_example.micro_batch import total_memory
from fedbucket.networks.pytorch.per_example.non_raising import ValueCheck
from fedbucket.networks.pytorch.torch_internals import run_eagerly

_USABLE_SHARE = 0.75  # of the total memory; the rest is for the weights and the program
_LARGE_SHARE = 2**-12  # of the usable memory; one operation on a smaller tensor is assumed to fit
_COPIES = 2  # of the largest tensor, which are alive at once: an operation's input and output, or their gradients


def count_usable_bytes(device: torch.device) -> int:
    """Return how much of a device's total memory the examples may take."""
    return int(_USABLE_SHARE * (total_memory() if device.type == "cpu" else count_gpu_memory(device)))


def is_large(size: int, usable_bytes: int) -> bool:
    """Return whether one operation on a tensor of `size` bytes might exhaust the memory."""
    return size > _LARGE_SHARE * usable_bytes


def count_bytes(row: Any) -> int:
    """Return the size of a row's dense tensors, also of those inside objects."""
    return sum(_size_of(part) for part in walk_objects(row) if isinstance(part, Tensor))


class MemoryMeter(TorchFunctionMode):
    """Measures one example's pass through a model. An error of the model leaves the estimate up to that point."""

    def __init__(self, model: nn.Module, usable_bytes: int, row_bytes: int) -> None:
        super().__init__()
        self._model = model
        self._usable_bytes = usable_bytes
        weights = filter(_is_dense, (*model.parameters(), *model.buffers()))
        self._weights = {weight.untyped_storage() for weight in weights}
        self._counted = WeakSet(self._weights)
        self._kept_bytes = row_bytes
        self._largest_bytes = row_bytes

    @property
    def needed_bytes(self) -> int:
        """The example itself, what a backward pass needs of it, and room to work on the largest tensor."""
        return self._kept_bytes + _COPIES * self._largest_bytes

    @contextmanager
    def measure(self) -> Iterator[None]:
        """Count the results of torch's operations, and raise MemoryError once they do not fit."""
        with run_eagerly(), self:  # the compiler cannot trace the meter
            yield

    def run(self, loss: Loss | None, inputs: Any, targets: Any) -> bool:
        """Run the forward pass of a gradient or, without a loss, that of a prediction. Return True, or raise."""
        saved_tensors = torch.autograd.graph.saved_tensors_hooks(self._count_saved, lambda nothing: nothing)
        with torch.set_grad_enabled(loss is not None), saved_tensors, self.measure(), ValueCheck():
            output = call_model(self._model, inputs)
            if loss is not None:
                loss(output, targets)
        return True

    def __torch_function__(
        self,
        function: Callable[..., Any],
        types: Any,
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        kwargs = kwargs or {}
        if any(is_large(self._count_new(tensor), self._usable_bytes) for tensor in list_tensors((args, kwargs))):
            self._count_result(_predict_result(function, args, kwargs))
        result = function(*args, **kwargs)
        self._count_result(result)
        return result

    def _count_new(self, tensor: Tensor) -> int:
        """Return the size of a tensor's storage; 0 for a weight."""
        if not _is_dense(tensor):
            return 0
        storage = tensor.untyped_storage()
        return 0 if storage in self._weights else storage.nbytes()

    def _count_result(self, result: Any) -> None:
        self._largest_bytes = max([self._largest_bytes, *map(self._count_new, list_tensors(result))])
        self._stop_if_full()

    def _count_saved(self, tensor: Tensor) -> None:
        """Count a tensor that autograd would keep, and let it go."""
        if _is_dense(tensor) and tensor.untyped_storage() not in self._counted:
            self._counted.add(tensor.untyped_storage())
            self._kept_bytes += tensor.untyped_storage().nbytes()
        self._stop_if_full()

    def _stop_if_full(self) -> None:
        if self.needed_bytes > self._usable_bytes:
            raise MemoryError("the example does not fit into memory")


def _predict_result(function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Return an operation's result on the meta device, which allocates nothing; None if it depends on values."""
    with suppress(Exception), torch.no_grad():
        meta_args, meta_kwargs = map_tensors(lambda tensor: tensor.to("meta"), (args, kwargs))
        return function(*meta_args, **meta_kwargs)
    return None


def _is_dense(tensor: Tensor) -> bool:
    return tensor.layout == torch.strided and not tensor.is_nested


def _size_of(tensor: Tensor) -> int:
    return tensor.nbytes if _is_dense(tensor) else 0
