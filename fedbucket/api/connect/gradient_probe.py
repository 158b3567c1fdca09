"""Test on synthetic examples that a script's function computes each gradient from its own example alone.

`Round.submit_gradients` runs this test, because clipping bounds an example's effect only if that example influences no
other gradient. The test catches batch statistics, state between calls, and randomness that does not come from the
seeds. It can miss a dependence that the synthetic values do not trigger.
"""

import math
import sys
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.api.connect.gradient_function import GradientFunction
from fedbucket.api.connect.trees import Arrays
from fedbucket.protocol.errors import TaskError

# Pairs of a value, and the share of a column's cells that get it. A batch statistic often takes effect only for such
# values, as in `x / 255 if x.max() > 1 else x`, or when it fills gaps.
_UNUSUAL_VALUES = (
    (100, 1.0),  # raises the column's minimum
    (1000, 0.3),
    (0, 0.3),  # this and the next two are common codes for a missing value
    (-1, 0.3),
    (-999, 0.3),
)
_UNUSUAL_FLOATS = ((1e9, 0.3), (math.inf, 0.3), (math.nan, 0.3))

_DEPENDS_ON_OTHERS = (
    "an example's gradient depends on other examples, on an earlier call, or on randomness besides `seeds`, so "
    "clipping cannot bound its effect. Compute each gradient from its own example and its own seed. Scale and fill "
    "gaps with public constants, and not with a batch's maximum or mean. Nothing was charged or sent"
)
_KEEPS_STATE = (
    "an example's gradient depends on an earlier call, so clipping cannot bound its effect. Remove the function's "
    "state, and restart Python to discard what it holds. Nothing was charged or sent"
)


class GradientProbe:
    """Tests a script's function in each round of one connection. Unusual values are tried once per function."""

    def __init__(self) -> None:
        self._accepted_call: object = None
        self._stateful_function: object = None

    @contextmanager
    def watch(self, function: GradientFunction, weights: Arrays, columns: Arrays) -> Iterator[None]:
        """Test the function before the `with` block, and check afterwards that it has kept no state; raises TaskError.

        The parent could choose global weights that hide a dependence, so synthetic weights are tried too.

        Args:
            columns: the real examples. Only their dtypes and the shape of one row are read.
        """
        if function.gradients == self._stateful_function:  # its state may no longer change, but hold real examples
            raise TaskError(_KEEPS_STATE)
        random = np.random.default_rng(0)
        batch = _draw_batch(columns, function.batch_size, random)
        other_batch = _draw_batch(columns, function.batch_size, random)
        _Trial(function, weights, batch, random).mix_with(other_batch)
        trial = _Trial(function, _draw_weights(function, weights, random), batch, random)
        trial.mix_with(other_batch)

        batch_layout = {name: (column.dtype, column.shape) for name, column in batch.items()}
        call = (function.gradients, batch_layout)
        if call != self._accepted_call and not _uses_pytorch_on_gpu():
            try:
                for unusual_batch in _vary_columns(other_batch, random):
                    trial.mix_with_unusual(unusual_batch)
            finally:  # if state is the cause of a refusal, report and remember that
                self._require_no_state(trial)
            self._accepted_call = call
        yield
        self._require_no_state(trial)

    def _require_no_state(self, trial: "_Trial") -> None:
        if not trial.is_repeatable():
            self._stateful_function = trial.function.gradients
            raise TaskError(_KEEPS_STATE)


class _Trial:
    """A synthetic batch, whose gradients at fixed weights must not change when half of its rows are replaced."""

    def __init__(self, function: GradientFunction, weights: Arrays, batch: Arrays, random: np.random.Generator) -> None:
        self.function = function
        self._weights = weights
        self._batch = batch
        self._seeds = np.arange(function.batch_size, dtype=np.uint32)  # one per example, for randomness such as dropout
        is_in_half = random.permutation(function.batch_size) % 2 == 0
        self._halves = (is_in_half, ~is_in_half)
        self._expected = self._compute(batch)

    def is_repeatable(self) -> bool:
        return np.array_equal(self._compute(self._batch), self._expected, equal_nan=True)

    def mix_with(self, other_batch: Arrays) -> None:
        """Raise TaskError if the rows of `other_batch` change the gradients of the trial's rows."""
        for is_kept in self._halves:
            actual = self._compute(self._mix(other_batch, is_kept))
            _require_equal(actual[is_kept], self._expected[is_kept])

    def mix_with_unusual(self, unusual_batch: Arrays) -> None:
        """Raise TaskError if the rows of either batch change the gradients of the other's."""
        unusual_gradients = self._compute_if_valid(unusual_batch)
        for is_kept in self._halves:
            actual = self._compute_if_valid(self._mix(unusual_batch, is_kept))
            if actual is None:
                continue
            _require_equal(actual[is_kept], self._expected[is_kept])
            if unusual_gradients is not None:
                _require_equal(actual[~is_kept], unusual_gradients[~is_kept])

    def _mix(self, other_batch: Arrays, is_kept: NDArray[np.bool_]) -> Arrays:
        mixed_batch = {name: column.copy() for name, column in other_batch.items()}
        for name, column in mixed_batch.items():
            column[is_kept] = self._batch[name][is_kept]
        return mixed_batch

    def _compute(self, batch: Arrays) -> NDArray[np.float64]:
        return self.function(self._weights, batch, self._seeds)

    def _compute_if_valid(self, batch: Arrays) -> NDArray[np.float64] | None:
        try:
            with warnings.catch_warnings(action="ignore"):
                return self._compute(batch)
        except Exception:  # noqa: BLE001 - a correct function may reject a value, such as a label of 1000
            return None


def _vary_columns(batch: Arrays, random: np.random.Generator) -> Iterator[Arrays]:
    """Yield the batch with unusual values in one column at a time, so that an invalid label hides no other fault."""
    for name, column in batch.items():
        for value, share in _list_unusual_values(column.dtype):
            varied = column.copy()
            cells = random.choice(column.size, math.ceil(share * column.size), replace=False)
            with np.errstate(over="ignore"):  # in float16, a large value becomes infinite
                varied.flat[cells] = value
            yield batch | {name: varied}


def _list_unusual_values(dtype: np.dtype[Any]) -> list[tuple[float, float]]:
    if dtype.kind == "f":
        return [*_UNUSUAL_VALUES, *_UNUSUAL_FLOATS]
    if dtype.kind == "b":
        return [(False, 1.0), (True, 1.0)]
    limits = np.iinfo(dtype)
    return [(min(max(value, limits.min), limits.max), share) for value, share in _UNUSUAL_VALUES]


def _uses_pytorch_on_gpu() -> bool:
    """Return whether PyTorch has used CUDA. There, one invalid index makes all later calls of the process fail."""
    torch = sys.modules.get("torch")
    return torch is not None and bool(torch.cuda.is_initialized())


def _draw_batch(columns: Arrays, size: int, random: np.random.Generator) -> Arrays:
    """Return a synthetic batch. Floats lie between 0 and 1, and other types are 0 or 1, so they are valid as labels."""
    batch: Arrays = {}
    for name, column in columns.items():
        values = random.random((size, *column.shape[1:]))
        if column.dtype.kind != "f":
            values = values.round()
        batch[name] = values.astype(column.dtype)
    return batch


def _draw_weights(function: GradientFunction, weights: Arrays, random: np.random.Generator) -> Arrays:
    synthetic = dict(weights)
    for name, array in weights.items():
        if array.dtype.kind != "f":
            continue
        # Scale as a usual initialisation does, so that wide layers do not saturate.
        longest_axis = max([1, *array.shape])  # a scalar has no axes
        values = random.normal(size=array.shape) / math.sqrt(longest_axis)
        if name not in function.trained and array.ndim <= 1:
            # An untrained vector may be a running variance, which must be positive.
            values = 1 + np.abs(values)
        synthetic[name] = np.asarray(values, array.dtype)
    return synthetic


def _require_equal(gradients: NDArray[np.float64], expected: NDArray[np.float64]) -> None:
    if not np.array_equal(gradients, expected, equal_nan=True):
        raise TaskError(_DEPENDS_ON_OTHERS)
