"""Convert between a user's tensors and the weights of a round. PyTorch is needed only to return its tensors."""

import logging
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from zipfile import ZipFile

import numpy as np
from numpy.typing import NDArray

from fedbucket.client.assignment import Assignment
from fedbucket.client.update import Learned
from fedbucket.exchange.errors import InvalidTensorFile, TaskError
from fedbucket.exchange.weights import layout
from fedbucket.files import replacing
from fedbucket.learners.tasks.weight_file import WeightFile
from fedbucket.wording import some

log = logging.getLogger(__name__)

Arrays = dict[str, NDArray[Any]]

_MAX_LISTED = 8  # tensors in a message
_WRAPPERS = ("module.", "_orig_mod.")  # the prefixes of DistributedDataParallel and torch.compile


@dataclass(frozen=True)
class GlobalModel:
    """One global model of a federation.

    Attributes:
        number: from 0, the initial weights. Round `number` starts from it.
    """

    number: int
    content: bytes = field(repr=False)

    @property
    def weights(self) -> Arrays:
        """A new, writable copy of its NumPy arrays, by name. Look them up by name: the order is not the model's."""
        return {name: array.copy() for name, array in layout.load(self.content).items()}

    def state_dict(self) -> dict[str, Any]:
        """Return a new copy of its PyTorch tensors, on the CPU, for `load_state_dict`."""
        import torch

        return {name: torch.from_numpy(array) for name, array in self.weights.items()}

    def save(self, path: str | Path) -> None:
        """Write it as a NumPy archive if `path` ends in .npz, and otherwise as a safetensors file."""
        with replacing(Path(path)) as draft:
            if Path(path).suffix.lower() != ".npz":
                draft.write_bytes(self.content)
                return
            with ZipFile(draft, "w") as archive:  # numpy.savez reserves some names for its own arguments
                for name, array in layout.load(self.content).items():
                    with archive.open(f"{name}.npy", "w", force_zip64=True) as file:
                        np.save(file, array, allow_pickle=False)


def make_update(tensors: Mapping[str, Any], assignment: Assignment) -> Learned:
    """Return trained tensors as the update of a round, before clipping and noise.

    Under differential privacy only names, shapes and types can make this raise, and never a value.

    Raises:
        TaskError: the floating-point tensors are not those of the global model or, without privacy, are not finite.
    """
    before = {name: array for name, array in layout.load(assignment.model).items() if array.dtype.kind == "f"}
    if isinstance(tensors, WeightFile):
        tensors = _read_expected(tensors, before)
    after = _select_floating(tensors)
    _require_same_tensors(after, before)
    with np.errstate(all="ignore"):  # the mechanism replaces an update that is not finite by zero
        after = {name: after[name].astype(array.dtype, copy=False) for name, array in before.items()}
        _check_values(after, before, is_private=assignment.mechanism is not None)
        if assignment.mechanism is None and assignment.settings.secure_aggregation is None:
            return Learned({}, weights=after)
        return Learned({name: np.asarray(np.subtract(after[name], before[name], dtype=np.float64)) for name in before})


def _read_expected(file: WeightFile, expected: Arrays) -> Arrays:
    """Return the global model's tensors from a file, once its headers fit. A small archive can expand to any size."""
    _require_same_tensors(_select_floating(file.outline), expected)
    try:
        return {name: file[name] for name in expected}
    except InvalidTensorFile as error:
        raise TaskError(f"the weight file cannot be read: {error}. Nothing was charged or sent") from error


def _select_floating(tensors: Mapping[str, Any]) -> Arrays:
    """Return the floating-point tensors as NumPy arrays, without counters and other entries."""
    if not isinstance(tensors, Mapping):
        raise TaskError(
            f"expected tensors by name, such as model.state_dict(), got {type(tensors).__name__}; nothing was sent"
        )
    arrays = {}
    for name, tensor in tensors.items():
        try:
            array = _to_array(tensor)
        except (TypeError, ValueError, RuntimeError) as error:
            raise TaskError(f"tensor {name!r}: expected a dense array ({error}); nothing was sent") from error
        if array.dtype.kind == "f":
            arrays[str(name)] = array
    return arrays


def _to_array(tensor: Any) -> NDArray[Any]:
    is_bfloat16 = "bfloat16" in str(getattr(tensor, "dtype", ""))  # NumPy has no such type
    if hasattr(tensor, "detach"):  # PyTorch
        tensor = tensor.detach().cpu()
        return np.asarray((tensor.float() if is_bfloat16 else tensor).numpy())
    array = np.asarray(tensor)
    return array.astype(np.float32) if is_bfloat16 else array


def _require_same_tensors(submitted: Arrays, expected: Arrays) -> None:
    differences = list(_list_differences(submitted, expected))
    if not differences:
        return
    lines = differences[:_MAX_LISTED]
    if len(differences) > _MAX_LISTED:
        lines.append(f"and {len(differences) - _MAX_LISTED} more")
    remedy = "Submit exactly the global model's floating-point tensors, by name."
    if submitted and all(name.startswith(_WRAPPERS) for name in submitted):
        remedy = "Submit the state_dict() of the model itself, not of its DistributedDataParallel or compiled wrapper."
    listing = "\n  ".join(["the weights do not fit the global model:", *lines])
    raise TaskError(f"{listing}\n{remedy} Nothing was charged or sent.")


def _list_differences(submitted: Arrays, expected: Arrays) -> Iterator[str]:
    for name in sorted(submitted.keys() | expected.keys()):
        if name not in submitted:
            yield f"{name!r} is missing, or is not a floating-point tensor"
        elif name not in expected:
            yield f"{name!r} is not a floating-point tensor of the global model"
        elif submitted[name].shape != expected[name].shape:
            yield f"{name!r} has shape {submitted[name].shape}, expected {expected[name].shape}"


def _check_values(after: Arrays, before: Arrays, is_private: bool) -> None:
    not_finite = some([repr(name) for name, array in after.items() if not np.isfinite(array).all()])
    if not_finite and not is_private:
        raise TaskError(
            f"expected finite weights, got NaN or infinity in {not_finite}: check the data and the learning rate, and "
            "submit again. Nothing was sent"
        )
    if not_finite:
        log.warning("warning: NaN or infinity in %s. The round is charged, and only noise is uploaded", not_finite)
    elif all(np.array_equal(after[name], array) for name, array in before.items()):
        log.warning("warning: the submitted weights equal the global model, so they add no training")
