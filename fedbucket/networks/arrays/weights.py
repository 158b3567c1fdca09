"""Checks of the named arrays that a NumPy task returns or is given."""

from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.visible import escape_invisible

Weights = dict[str, NDArray[Any]]

_MAX_ITEM_SIZE = 8  # the most bytes per number that a weight file supports
_REAL_KINDS = "biuf"  # NumPy's codes for Boolean, signed integer, unsigned integer and floating-point dtypes


def as_weights(value: Any, call: str) -> Weights:
    """Return copies of the arrays in `value`; raises TaskError unless it maps names to arrays of real numbers.

    Args:
        call: the task's function that returned `value`, as error messages name it.
    """
    is_keyed_by_name = isinstance(value, Mapping) and all(isinstance(name, str) for name in value)
    if not is_keyed_by_name:
        raise TaskError(f'{call} returned {type(value).__name__}, expected arrays by name: {{"coef": array}}')
    weights = {name: np.array(array) for name, array in value.items()}
    invalid_names = [
        name
        for name, array in weights.items()
        if array.dtype.kind not in _REAL_KINDS or array.itemsize > _MAX_ITEM_SIZE
    ]
    if invalid_names:
        raise TaskError(f"{call} returned something other than real numbers of at most 64 bits in {invalid_names}")
    return weights


def conform_weights(weights: Weights, like: Weights, problem: str, remedy: str) -> Weights:
    """Return `weights` in the order and dtypes of `like`. A value that overflows its new dtype becomes infinite.

    Raises:
        TaskError: names, shapes or kinds of number differ. The message lists them between `problem` and `remedy`.
    """
    differences = list(_describe_differences(weights, like))
    if differences:
        raise TaskError("\n".join([f"{problem}:", *differences, remedy]))
    with np.errstate(all="ignore"):
        return {name: weights[name].astype(array.dtype, copy=False) for name, array in like.items()}


def select_floating(weights: Weights) -> Weights:
    """Return the arrays that are trained. Integer arrays stay as they are in the initial model."""
    return {name: array for name, array in weights.items() if _is_floating(array)}


def list_non_finite(weights: Weights) -> list[str]:
    """Return the names of the arrays that hold NaN or infinity."""
    return [name for name, array in weights.items() if not np.isfinite(array).all()]


def is_unchanged(weights: Weights, before: Weights) -> bool:
    """Return whether every floating-point array is the same in `weights` and `before`."""
    floating = select_floating(weights)
    return all(np.array_equal(array, before[name]) for name, array in floating.items())


def _is_floating(array: NDArray[Any]) -> bool:
    return array.dtype.kind == "f"


def _describe_differences(weights: Weights, like: Weights) -> Iterator[str]:
    for name in sorted(weights.keys() | like.keys()):
        got = weights[name].shape if name in weights else "absent"
        expected = like[name].shape if name in like else "absent"
        if got != expected:
            yield f"  {escape_invisible(name)}: expected {expected}, got {got}"
        elif _is_floating(weights[name]) != _is_floating(like[name]):
            yield f"  {escape_invisible(name)}: expected {like[name].dtype}, got {weights[name].dtype}"
