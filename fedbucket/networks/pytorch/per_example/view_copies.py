"""Let a model call `view` on tensors whose memory layout the vectorised path has changed.

That path stores images with their channels last, so `images.view(-1, 512)` would fail. Such a view is taken of a
contiguous copy instead. A model may rely on a view to share memory with its base, so a write to either is repeated in
the other. Only strides and the sequence of calls decide any of this, and no example's values do.
"""

from contextlib import suppress
from typing import Any

from torch import Tensor

from fedbucket.networks.pytorch.torch_internals import count_writes
from fedbucket.protocol.errors import UnsupportedModel


class _Pair:
    """A tensor and its contiguous copy."""

    def __init__(self, original: Tensor, copy: Tensor) -> None:
        self._original = original
        self._copy = copy
        self._write_counts = self._count_writes()

    def synchronise(self) -> bool:
        """Copy the tensor that was written since the last call into the other. Return whether one was written."""
        original_writes, copy_writes = self._write_counts
        is_original_written = count_writes(self._original) != original_writes
        is_copy_written = count_writes(self._copy) != copy_writes
        if is_original_written and is_copy_written:
            raise UnsupportedModel("the model changes an image and its view() in one call: use reshape() instead")
        if is_original_written:
            self._copy.copy_(self._original)
        elif is_copy_written:
            self._original.copy_(self._copy)
        else:
            return False
        self._write_counts = self._count_writes()
        return True

    def _count_writes(self) -> tuple[int | None, int | None]:
        return count_writes(self._original), count_writes(self._copy)


class ViewCopies:
    """The copies of one forward pass. Under `vmap`, torch counts a tensor's writes only within `vjp`."""

    def __init__(self) -> None:
        self._pairs: list[_Pair] = []

    def view(self, tensor: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        """Compute `Tensor.view`, on a copy if the strides forbid it."""
        with suppress(RuntimeError):
            return tensor.view(*args, **kwargs)
        if count_writes(tensor) is None:
            raise UnsupportedModel("the model calls view() on an image: use reshape() instead")
        copy = tensor.contiguous()
        view: Tensor = copy.view(*args, **kwargs)
        self._pairs.append(_Pair(tensor, copy))
        return view

    def view_as(self, tensor: Tensor, other: Tensor) -> Tensor:
        """Compute `Tensor.view_as`, on a copy if the strides forbid it."""
        return self.view(tensor, other.shape)

    def synchronise(self) -> None:
        """Repeat the writes of the last torch call. One write can reach several copies of a tensor, through it."""
        while any(pair.synchronise() for pair in self._pairs):
            pass

    def clear(self) -> None:
        """Release the tensors."""
        self._pairs.clear()
