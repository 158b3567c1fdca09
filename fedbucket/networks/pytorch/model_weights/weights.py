"""Copy weights between a torch module and a weight file.

A model's *base* is its frozen weights. A weight file can omit the base and record only its digest, because each site
gets the base from the task's `model()`. A *tied* weight is one parameter with several names.
"""

import warnings
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch.nn import Module

from fedbucket.networks.pytorch.model_weights.frozen_weights import check_base_digest, list_frozen
from fedbucket.networks.pytorch.model_weights.tensor_digests import has_values
from fedbucket.networks.pytorch.privacy.batch_norm import apply_recorded_conversion
from fedbucket.networks.pytorch.privacy.derived_buffers import list_spectral_vectors, refresh_buffers
from fedbucket.networks.pytorch.scaling.layers import apply_recorded_scaling, fold_target_scaling, list_repeated_tensors
from fedbucket.protocol.added_scaling import drop_idle_layers
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.public import BASE
from fedbucket.protocol.scales import SCALES
from fedbucket.protocol.visible import escape_invisible
from fedbucket.protocol.weights import layout

_MAX_NAMED = 4  # the maximum number of tensor names in a message

with warnings.catch_warnings(action="ignore", category=UserWarning):
    # torch warns once per process about read-only arrays. This module never writes to such arrays, so trigger the
    # warning here, where it is suppressed.
    torch.from_numpy(np.frombuffer(b"\0", np.uint8))


def list_floating(module: Module) -> dict[str, torch.Tensor]:
    """Return the floating-point tensors of `state_dict()` that are not frozen, by name. This includes buffers."""
    base = list_frozen(module)
    return {
        name: tensor for name, tensor in module.state_dict().items() if tensor.is_floating_point() and name not in base
    }


def find_ties(module: Module) -> dict[str, str]:
    """Map each alias of a tied parameter to its first name in `named_parameters()`."""
    first_names = {id(parameter): name for name, parameter in module.named_parameters()}
    ties = {}
    for name, parameter in module.named_parameters(remove_duplicate=False):
        if name != first_names[id(parameter)]:
            ties[name] = first_names[id(parameter)]
    return ties


def load_given_weights(
    module: Module, given: Mapping[str, NDArray[Any]], task: Path, base: Mapping[str, torch.Tensor]
) -> dict[str, NDArray[Any]]:
    """Load `given` into `module`, and return the loaded weights. A tied weight needs only one of its names in `given`.

    Arrays that `numpy.savez` has numbered, arr_0 and so on, get the names of `module.state_dict()` in its order, which
    is also the order of Flower's weight lists.

    Args:
        base: the frozen weights of `module`. If `given` contains any of them, their values must be equal.

    Raises:
        TaskError: the names or shapes differ from the module's, or two names of a tied weight have different values.
    """
    numbered = {f"arr_{number}": name for number, name in enumerate(module.state_dict())}
    if given.keys() == numbered.keys():
        given = {name: given[numbered_name] for numbered_name, name in numbered.items()}
    apply_recorded_scaling(module, given)
    apply_recorded_conversion(module, given)  # converts batch norm layers to GroupNorm, if `given` records that
    given = _with_spectral_vectors(module, given)

    given_frozen_names = base.keys() & given.keys()
    changed_names = [name for name in given_frozen_names if not has_values(base[name], given[name])]
    require_unchanged_base(task, changed_names)
    given = {name: array for name, array in given.items() if name not in base}
    state = {name: tensor for name, tensor in _list_stored(module).items() if name not in base}
    arrays = _with_tied_names(given, state, find_ties(module), task)

    extra = sorted(arrays.keys() - state.keys())
    missing = sorted(state.keys() - arrays.keys())
    if extra or missing:
        differences = [f"only in the file: {extra}", f"only in the model: {missing}"]
    else:
        differences = _describe_differences(arrays, state)
    if differences:
        lines = "\n".join(f"  {line}" for line in differences)
        raise TaskError(
            f"the given weights do not match model() in {task}:\n{lines}\n"
            "expected a file with the names and shapes of model().state_dict()"
        )
    # Return the weights in the module's dtypes. If the file's float16 were kept, rounding would erase small updates.
    _copy_into(arrays, state)
    return arrays_of(state)


def _list_stored(module: Module) -> dict[str, torch.Tensor]:
    repeated = list_repeated_tensors(module)
    return {name: tensor for name, tensor in module.state_dict().items() if name not in repeated}


def _with_tied_names(
    arrays: Mapping[str, NDArray[Any]], names: Collection[str], ties: Mapping[str, str], task: Path
) -> dict[str, NDArray[Any]]:
    """Return the arrays with each tied weight under all of its `names`; raises TaskError if two copies differ."""
    by_first_name: dict[str, NDArray[Any]] = {}
    for name, array in arrays.items():
        first_name = ties.get(name, name)
        first_array = by_first_name.setdefault(first_name, array)
        if not np.array_equal(first_array, array):
            raise TaskError(f"the given weights have two values of one weight: {task} ties {name} and {first_name}")

    completed = dict(arrays)
    for name in names:
        first_name = ties.get(name, name)
        if first_name in by_first_name:
            completed.setdefault(name, by_first_name[first_name])
    return completed


def add_tied_names(module: Module, data: bytes) -> bytes:
    """Return a weight file with every name of the module's tied weights. Hugging Face saves only one of them."""
    stored = layout.layout_of(data)
    ties = find_ties(module)
    if all((name in stored.tensors) == (first_name in stored.tensors) for name, first_name in ties.items()):
        return data
    arrays = _with_tied_names(layout.load(data), [*ties, *ties.values()], ties, Path("the model"))
    return layout.dump(arrays, dict(stored.metadata))


def require_unchanged_base(task: Path, changed: Collection[str]) -> None:
    """Raise TaskError if `changed` is not empty. It names the given weights that differ from the task's base."""
    if changed:
        raise TaskError(
            f"the given weights are for another base: {task} freezes different values for "
            f"{', '.join(sorted(changed)[:_MAX_NAMED])}"
        )


def load_into(module: Module, data: bytes, checks_base: bool = True, *, is_for_round: bool = False) -> None:
    """Copy the weight file `data` into `module`, name by name.

    The module keeps the frozen weights that the file lacks. If the file records that batch norm layers were replaced
    by GroupNorm, the module is converted in the same way. It also gets the scaling that the study has added.
    Buffers that depend only on the weights are recomputed.

    Args:
        checks_base: whether to compare the module's base with the digest in the file. Pass False if the caller checks
            another module of the same task.
        is_for_round: whether to keep the scaling of the targets as a layer. Otherwise, it is folded into the last one.

    Raises:
        TaskError: the task's model has changed. Its frozen weights, or its tensors' names, shapes or types
            (floating-point or not), do not match the file.
        InvalidTensorFile: the file is damaged.
    """
    metadata = layout.layout_of(data).metadata
    base_digest = metadata.get(BASE)
    arrays = drop_idle_layers(layout.load(data), is_fitting=SCALES in metadata)
    if not is_for_round:
        arrays = fold_target_scaling(module, arrays)
    apply_recorded_scaling(module, arrays)
    apply_recorded_conversion(module, arrays)
    arrays = _with_spectral_vectors(module, arrays)
    state = _list_stored(module)
    if base_digest is not None:  # the file omits some or all frozen weights
        local_base = {name: tensor for name, tensor in list_frozen(module).items() if name not in arrays}
        if checks_base:
            check_base_digest(local_base, base_digest, "the task's model()")
        state = {name: tensor for name, tensor in state.items() if name not in local_base}
    differences = _describe_differences(arrays, state)
    if differences:
        lines = "\n".join(f"  {line}" for line in differences)
        raise TaskError(
            f"the task's model() is not the study's global model:\n{lines}\na study's architecture cannot "
            "change: use the original task, or start a new study (`fedbucket run`: in another folder, --out)"
        )
    _copy_into(arrays, state)
    refresh_buffers(module)


def view_floating(data: bytes) -> dict[str, torch.Tensor]:
    """Return the float32 and float64 tensors of a weight file, without a copy. They must never be written to."""
    tensors = layout.layout_of(data).tensors
    arrays = layout.load(data)
    return {name: torch.from_numpy(arrays[name]) for name in arrays if tensors[name].dtype in {"F32", "F64"}}


def arrays_of(state: Mapping[str, torch.Tensor]) -> dict[str, NDArray[Any]]:
    """Return copies of tensors as arrays. NumPy lacks bfloat16, so that dtype becomes float32, without loss."""
    return {name: array.copy() for name, array in views_of(state).items()}


def keep_values(state: Mapping[str, torch.Tensor], data: bytes) -> dict[str, NDArray[Any]]:
    """Return the tensors' present values, for reading. Only those that differ from the weight file are copied."""
    stored = layout.load(data)
    values = {}
    for name, array in views_of(state).items():
        if name in stored and np.array_equal(stored[name], array):
            values[name] = stored[name]
        else:  # such as a weight that the module has rounded to 16 bits
            values[name] = array.copy()
    return values


def views_of(state: Mapping[str, torch.Tensor]) -> dict[str, NDArray[Any]]:
    """Return tensors as arrays, sharing memory where possible. The tensors must not change afterwards."""
    arrays = {}
    for name, tensor in state.items():
        value = tensor.detach().cpu()
        if value.dtype == torch.bfloat16:
            value = value.float()
        arrays[name] = value.numpy()
    return arrays


def _with_spectral_vectors(module: Module, arrays: Mapping[str, NDArray[Any]]) -> dict[str, NDArray[Any]]:
    """Add fixed starting vectors for the power iterations of spectral normalisation, where the file has none.

    A file may omit these vectors, because `refresh_buffers` recomputes them from the weights.
    """
    starts = {}
    for name in list_spectral_vectors(module) - arrays.keys():
        generator = torch.Generator().manual_seed(0)
        starts[name] = torch.randn(module.get_buffer(name).shape, generator=generator)
    return {**arrays, **views_of(starts)}


def _copy_into(arrays: Mapping[str, NDArray[Any]], state: Mapping[str, torch.Tensor]) -> None:
    with torch.no_grad():
        for name, tensor in state.items():
            tensor.copy_(torch.from_numpy(np.asarray(arrays[name], order="C")))


def _describe_differences(arrays: Mapping[str, NDArray[Any]], state: Mapping[str, torch.Tensor]) -> list[str]:
    """Return a line for each tensor that one side lacks, that differs in shape, or that only one side has as floats."""
    lines = []
    for name in sorted(arrays.keys() | state.keys()):
        escaped_name = escape_invisible(name)  # the name comes from the parent, and is not trusted
        expected = tuple(arrays[name].shape) if name in arrays else "absent"
        actual = tuple(state[name].shape) if name in state else "absent"
        if expected != actual:
            lines.append(f"{escaped_name}: expected {expected}, model() has {actual}")
        elif np.issubdtype(arrays[name].dtype, np.floating) != state[name].is_floating_point():
            lines.append(f"{escaped_name}: expected {arrays[name].dtype}, model() has {state[name].dtype}")
    return lines
