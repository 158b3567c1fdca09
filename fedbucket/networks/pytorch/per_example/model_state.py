"""Undo an example's side effects on a model and its loss: in attributes, containers, hooks, weights and buffers.

Training with example-level privacy does this after every example or micro-batch, so that no example can affect a later
one's gradient. Globals, class attributes, closures and the state of compiled code cannot be restored.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from itertools import chain
from operator import is_
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.modules.lazy import LazyModuleMixin
from torch.utils.data import DataLoader, Dataset

from fedbucket.networks.pytorch.data.object_graph import MISSING, PLAIN_TYPES, list_slots, walk_objects
from fedbucket.networks.pytorch.torch_internals import count_writes, find_tensor_hooks
from fedbucket.networks.pytorch.user_task.generators import GENERATORS

LoadBase = Callable[[], Mapping[str, Tensor]]
"""Returns a new copy of a model's frozen weights, by name."""

_CONTAINERS = (OrderedDict, dict, list, set, deque, bytearray)
# Frozen weights with more elements than this are not copied, but only watched for writes (see `_WatchedWeights`).
_LARGEST_COPIED = 2**14
_INTEGER_BY_BYTES = {2: torch.int16, 4: torch.int32, 8: torch.int64}
_SAMPLE_SIZE = 61  # the number of values of a watched weight that are compared to detect a write


class ModelState:
    """The state of a model at one moment.

    Args:
        load_base: reloads the frozen weights, and is called only if a large frozen weight was overwritten. Without it,
            a copy of all frozen weights is kept in memory.
        loss: the loss function. Its state is restored too, if it is a module, a callable object, a bound method or a
            partial function.
        originals: tensors that never change, by the names of the model's weights. A large weight that equals its
            original is restored from it, instead of from a further copy.

    Attributes:
        generators: the random number generators that the model and the loss hold. The caller seeds them.
    """

    def __init__(
        self,
        model: nn.Module,
        load_base: LoadBase | None = None,
        loss: object = None,
        originals: Mapping[str, Tensor] | None = None,
    ) -> None:
        objects = _list_objects(model, loss)
        self.generators = [value for value in objects if isinstance(value, GENERATORS)]
        self._containers = _Containers([value for value in objects if isinstance(value, _CONTAINERS)])

        large_weights = {name: weight for name, weight in model.named_parameters() if _is_large_and_frozen(weight)}
        watched_ids = {id(weight) for weight in large_weights.values()}
        tensors = [value for value in objects if isinstance(value, Tensor) and not value.is_meta]
        original_by_id = _match_originals(model, originals or {})
        self._tensors = []
        for tensor in tensors:
            is_copied = id(tensor) not in watched_ids
            self._tensors.append(_TensorState(tensor, is_copied, original_by_id.get(id(tensor))))
        self._watched_weights = _WatchedWeights(large_weights, load_base)

        self._arrays = [(value, value.copy()) for value in objects if _is_writable_array(value)]
        self._special_attributes = _read_special_attributes(objects)

    @contextmanager
    def isolate(self) -> Iterator[None]:
        """Restore this state after the block. Every per-example gradient is computed in such a block."""
        try:
            yield
        finally:
            self.restore()

    def restore(self) -> None:
        """Put the model back into this state, without gradients."""
        self._containers.restore()
        for owner, name, value in self._special_attributes:
            if getattr(owner, name, MISSING) is not value:
                _set_special_attribute(owner, name, value)
        for array, values in self._arrays:
            np.copyto(array, values)
        for tensor in self._tensors:
            tensor.restore()
        self._watched_weights.restore()


class _Containers:
    """The contents of a model's dicts, lists and sets.

    A model has thousands of containers that rarely change. So one quick pass compares them all, and they are examined
    one by one only if something differs.
    """

    def __init__(self, containers: list[Any]) -> None:
        self._empty = []
        self._filled = []
        self._views = []  # live views, which show later changes
        for container in containers:
            if not container:
                self._empty.append(container)
                continue
            views = _list_views(container)
            contents = [list(view) for view in views]
            self._filled.append((container, contents))
            self._views += views
        self._lengths = list(map(len, self._views))
        self._items = list(chain.from_iterable(self._views))

    def restore(self) -> None:
        for container in self._empty:
            if container:
                _find_base_class(container).clear(container)

        has_same_lengths = list(map(len, self._views)) == self._lengths
        current_items = chain.from_iterable(self._views)
        if has_same_lengths and all(map(is_, current_items, self._items, strict=True)):
            return
        for container, contents in self._filled:
            if not all(map(_holds_same_objects, _list_views(container), contents, strict=False)):
                _refill(container, contents)


class _TensorState:
    """A tensor's storage, its role in autograd and, if `is_copied`, its values, which an `original` may supply."""

    def __init__(self, tensor: Tensor, is_copied: bool, original: Tensor | None = None) -> None:
        self._tensor = tensor
        self._original_data = tensor.data  # not a copy: it restores the storage if `.data` is reassigned
        self._is_leaf = tensor.is_leaf
        self._requires_grad = tensor.requires_grad
        self._hook_ids = set(chain.from_iterable(find_tensor_hooks(tensor)))
        self._writable = _collapse_expanded_axes(self._original_data)
        self._values: Tensor | None = None
        if is_copied and not tensor.is_inference():  # a tensor made in inference mode is read-only outside that mode
            self._values = self._writable.clone() if original is None else original

    def restore(self) -> None:
        """Undo changes to the tensor's values, storage and role in autograd, and remove hooks that were added."""
        tensor = self._tensor
        if self._values is not None:
            self._writable.copy_(self._values)  # always copy, because `count_writes` misses a write through .data
        tensor.data = self._original_data
        if self._is_leaf:
            if not tensor.is_leaf:
                # If the tensor is a view, this raises and fails the round. That is intended: the next example must not
                # see this example's autograd graph.
                tensor.detach_()
            if tensor.requires_grad != self._requires_grad:
                tensor.requires_grad_(self._requires_grad)
            tensor.grad = None
        for hooks in find_tensor_hooks(tensor):
            for key in hooks.keys() - self._hook_ids:
                del hooks[key]


class _WatchedWeights:
    """Large frozen weights, which are copied back only after a write.

    torch counts all writes except those through `.data` or NumPy. Comparing a sample of the values detects most
    uncounted writes. If one is missed, `frozen_weights.watch_frozen` fails the round.
    """

    def __init__(self, weights: Mapping[str, Tensor], load: LoadBase | None) -> None:
        self._weights = weights
        self._load = load
        self._originals: dict[str, Tensor] = {}
        if load is None:
            self._originals = {name: weight.detach().clone() for name, weight in weights.items()}
        self._sampled_indices = {name: _evenly_spaced_indices(weight) for name, weight in weights.items()}
        self._fingerprints = self._read_fingerprints()

    def restore(self) -> None:
        changed = [name for name, current in self._read_fingerprints().items() if current != self._fingerprints[name]]
        lacks_originals = any(name not in self._originals for name in changed)
        if self._load is not None and lacks_originals:
            base = self._load()
            self._originals |= {name: base[name] for name in changed}
        for name in changed:
            self._weights[name].data.copy_(self._originals[name])
        if changed:  # the write counts stay raised, so record them, or the same write would be detected again
            self._fingerprints = self._read_fingerprints()

    def _read_fingerprints(self) -> dict[str, object]:
        """Return each weight's count of writes and its sampled values. A GPU is read only once."""
        samples = [weight.take(self._sampled_indices[name]) for name, weight in self._weights.items()]
        values = torch.stack([sample.to(samples[0].device) for sample in samples]).tolist() if samples else []
        counts = map(count_writes, self._weights.values())
        return dict(zip(self._weights, zip(counts, values, strict=True), strict=True))


def _list_objects(model: nn.Module, loss: object) -> list[Any]:
    """Return each object that a model or its loss holds, once."""
    roots = [model, *model.parameters(), *model.buffers()]  # TorchScript keeps its tensors outside Python
    objects = list(walk_objects(roots))
    for part in walk_objects(loss, skip=_must_not_restore):
        objects.append(part)
        if isinstance(part, torch.jit.ScriptModule):
            objects += [*part.parameters(), *part.buffers()]
    by_identity = {id(value): value for value in objects if type(value) not in PLAIN_TYPES}
    return list(by_identity.values())


def _match_originals(model: nn.Module, originals: Mapping[str, Tensor]) -> dict[int, Tensor]:
    """Return the original of each large trained weight that still has its values, by the weight's id()."""
    matches = {}
    for name, weight in model.named_parameters():
        is_large_and_trained = weight.requires_grad and weight.numel() > _LARGEST_COPIED
        if is_large_and_trained and name in originals and _is_separate_copy(originals[name], weight):
            matches[id(weight)] = originals[name]
    return matches


def _is_separate_copy(original: Tensor, weight: Tensor) -> bool:
    """Return whether two dense tensors have the same bits, and a write to the weight cannot change the original."""
    if (original.dtype, original.device, original.layout) != (weight.dtype, weight.device, weight.layout):
        return False
    if weight.layout != torch.strided or 0 in weight.stride():
        return False
    if original.untyped_storage().data_ptr() == weight.untyped_storage().data_ptr():
        return False
    # The coordinator could give tied weights zeros of different signs. Restoring one would then change the model.
    bits = _INTEGER_BY_BYTES.get(weight.element_size())
    return bits is not None and torch.equal(original.view(bits), weight.detach().view(bits))


def _read_special_attributes(objects: list[Any]) -> list[tuple[Any, str, Any]]:
    """Return (owner, name, value) for the attributes outside `__dict__`: those in `__slots__`, and a layer's class."""
    attributes: list[tuple[Any, str]] = []
    for owner in objects:
        attributes.extend((owner, name) for name in list_slots(owner.__class__))
    # Parametrising a layer changes its class.
    attributes += [(layer, "__class__") for layer in objects if isinstance(layer, nn.Module)]
    return [(owner, name, getattr(owner, name, MISSING)) for owner, name in attributes]


def _must_not_restore(value: Any) -> bool:
    """Return whether an object that the loss refers to must be left out of the restored state.

    The loss may be a method of a user's trainer object. That object may also hold the data and fedbucket's own
    connection, whose view of the privacy ledger must not be rolled back.
    """
    if isinstance(value, nn.Module):
        return isinstance(value, LazyModuleMixin)  # its initialisation cannot be undone
    if isinstance(value, Dataset | DataLoader):
        return True
    defining_module = str(type(value).__module__)
    return defining_module.startswith("fedbucket.")


def _evenly_spaced_indices(tensor: Tensor) -> Tensor:
    last_index = tensor.numel() - 1
    gaps = _SAMPLE_SIZE - 1
    return torch.arange(_SAMPLE_SIZE, device=tensor.device) * last_index // gaps


def _is_large_and_frozen(weight: Tensor) -> bool:
    return not weight.requires_grad and weight.numel() > _LARGEST_COPIED


def _is_writable_array(value: Any) -> bool:
    return isinstance(value, np.ndarray) and value.flags.writeable


def _collapse_expanded_axes(tensor: Tensor) -> Tensor:
    """Return a writable view of a tensor, in which each expanded axis (stride 0) has length 1.

    torch refuses to write to an expanded tensor, because many of its elements share one memory location.
    """
    if tensor.layout != torch.strided or 0 not in tensor.stride():
        return tensor
    first_element = slice(1)
    whole_axis = slice(None)
    index = tuple(first_element if stride == 0 else whole_axis for stride in tensor.stride())
    return tensor[index]


def _set_special_attribute(owner: Any, name: str, value: Any) -> None:
    if value is MISSING:
        object.__delattr__(owner, name)
    else:
        object.__setattr__(owner, name, value)


def _find_base_class(container: Any) -> Any:
    """Return the built-in class, whose methods also work on a subclass that forbids or tracks changes."""
    return next(kind for kind in _CONTAINERS if isinstance(container, kind))


def _list_views(container: Any) -> list[Any]:
    """Return live views of a container's contents: a dict's keys and values, or otherwise the container itself."""
    if isinstance(container, OrderedDict):  # the views of `dict` would not show a `move_to_end`
        return [OrderedDict.keys(container), OrderedDict.values(container)]
    if isinstance(container, dict):
        return [dict.keys(container), dict.values(container)]
    return [container]


def _holds_same_objects(view: Any, items: list[Any]) -> bool:
    if len(view) != len(items):
        return False
    return all(map(is_, view, items, strict=True))


def _refill(container: Any, contents: list[list[Any]]) -> None:
    """Replace a container's contents. `contents` is [keys, values] for a dict, and [items] otherwise."""
    base_class = _find_base_class(container)
    base_class.clear(container)
    if isinstance(container, dict):
        for key, value in zip(*contents, strict=True):
            base_class.__setitem__(container, key, value)
    elif base_class is set:
        base_class.update(container, contents[0])
    else:
        base_class.extend(container, contents[0])
