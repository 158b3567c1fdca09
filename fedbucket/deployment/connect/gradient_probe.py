"""Test on synthetic examples that a script's function computes each gradient from its own example alone.

`Round.submit_gradients` runs this test, because clipping bounds an example's effect only if that example influences no
other gradient. The test catches batch statistics, state between calls, and randomness that does not come from the
seeds. It can miss a dependence that the synthetic values do not trigger.
"""

import math
from collections.abc import Iterator
from contextlib import contextmanager

import numpy as np
from numpy.typing import NDArray

from fedbucket.deployment.connect.gradient_function import GradientFunction
from fedbucket.deployment.connect.trees import Arrays
from fedbucket.protocol.errors import TaskError


@contextmanager
def probing(function: GradientFunction, weights: Arrays, columns: Arrays) -> Iterator[None]:
    """Test the function before the `with` block, and check afterwards that it has kept no state; raises TaskError.

    The parent could choose global weights that hide a dependence between examples, so synthetic weights are tried too.

    Args:
        columns: the real examples. Only their dtypes and the shape of one row are read.
    """
    random = np.random.default_rng(0)
    seeds = np.arange(function.batch_size, dtype=np.uint32)  # one per example, for randomness such as dropout
    batch = _draw_batch(columns, function.batch_size, random)
    other_batch = _draw_batch(columns, function.batch_size, random)
    synthetic_weights = _draw_weights(function, weights, random)
    halves = np.array_split(random.permutation(function.batch_size), 2)

    def check_independence(trial_weights: Arrays) -> NDArray[np.float64]:
        """Run the test with these weights, and return the gradients of `batch`."""
        expected = function(trial_weights, batch, seeds)
        # Replace half of the batch by other examples. The gradients of the unchanged half must stay the same.
        for unchanged_rows in halves:
            mixed_batch = {name: column.copy() for name, column in other_batch.items()}
            for name, column in mixed_batch.items():
                column[unchanged_rows] = batch[name][unchanged_rows]
            actual = function(trial_weights, mixed_batch, seeds)
            _require_equal(actual[unchanged_rows], expected[unchanged_rows])
        return expected

    check_independence(weights)
    gradients_before = check_independence(synthetic_weights)
    yield
    gradients_after = function(synthetic_weights, batch, seeds)
    _require_equal(gradients_after, gradients_before)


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
        raise TaskError(
            "an example's gradient depends on other examples, on an earlier call, or on randomness besides `seeds`, so "
            "clipping cannot bound its effect. Compute each gradient from its own example and its own seed, without "
            "batch statistics. Nothing was charged or sent"
        )
