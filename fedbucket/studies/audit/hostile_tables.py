"""Synthetic rows, and the global models that a hostile parent could publish to a table learner.

The audit in `sum_rounds` uses them to test that no row or person can change a sum by more than the claimed bound.
"""

from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.settings import Category, Date, Table
from fedbucket.table_models.sums.learner import State, SumLearner, Total
from fedbucket.tables.rows.columns import Columns, Split
from fedbucket.tables.rows.encoding import Floats

_EXTREMES = np.array([0.0, -0.0, 5e-324, 1e-300, 1e-9, 1e9, -1e15, 1e300, -1e300, np.finfo(np.float64).max])
_HOSTILE_VALUES = np.array([np.nan, np.inf, -np.inf, *_EXTREMES])
_RECENT_DAY = 738_000.0  # the ordinal of a date in 2021
_EXPONENTS = [-300, -12, -2, 1, 2, 4, 8, 17, 150, 300]  # a hostile tensor is scaled by 10 to one of these powers
_REPLACED_SHARE = 0.3  # the share of a tensor's elements that `_replace_some` replaces; a heuristic


def generate_rows(table: Table, count: int, generator: np.random.Generator, extreme: float = 0.0) -> Columns:
    """Return random rows of a schema.

    Args:
        extreme: the share of numeric cells with extreme values, and also the share of missing numeric inputs.
    """
    values: dict[str, NDArray[Any]] = {}
    for name, column in table.columns.items():
        is_input = name != table.target
        if isinstance(column, Category):
            num_codes = len(column.levels)
            if is_input:
                num_codes += 1  # for a value that is not a listed level
            values[name] = generator.integers(num_codes, size=count, dtype=np.int32)
            continue
        numbers = generator.normal(loc=50, scale=20, size=count)  # an arbitrary distribution of ordinary values
        if isinstance(column, Date):
            numbers += _RECENT_DAY
        draws = generator.random(count)  # one per cell: the lowest draws make it extreme, and the highest missing
        numbers = np.where(draws < extreme, generator.choice(_EXTREMES, count), numbers)
        if is_input:
            numbers[draws > 1 - extreme] = np.nan
        values[name] = numbers

    if table.encoder is not None:
        shape = (count, table.encoder.width)
        is_extreme = generator.random((count, 1)) < extreme
        hostile_embeddings = generator.choice(_HOSTILE_VALUES, shape)
        values[table.encoder.column] = np.where(is_extreme, hostile_embeddings, generator.normal(size=shape))
    row_weights = np.ones(count)
    return Columns(values, row_weights)


def honest_states(learner: SumLearner, rows: Columns) -> Iterator[State]:
    """Yield the global model that each round starts from, in a run without noise on `rows`."""
    state = learner.initial_state()
    split = Split(rows, rows)  # the same rows serve for training and evaluation
    for round_ in range(len(learner.plan)):
        yield state
        exact_sum = learner.row_sum(round_, state, split)
        state = learner.advance(round_, state, Total(exact_sum, noise_sd=0.0))


def hostile_state(state: State, generator: np.random.Generator) -> State:
    """Return a global model in which some tensors are scaled, shuffled, random or not finite."""
    corrupted_share = generator.choice([0.15, 0.5, 1.0])
    hostile = dict(state)
    for name, tensor in state.items():
        if generator.random() < corrupted_share:
            hostile[name] = _corrupt_tensor(tensor, generator)
    return hostile


def _corrupt_tensor(tensor: Floats, generator: np.random.Generator) -> Floats:
    """Return a random one of five variants: scaled, shuffled, random, all hostile values, or some hostile values."""
    sign = generator.choice([-1.0, 1.0])
    scale = sign * 10.0 ** generator.choice(_EXPONENTS)
    with np.errstate(over="ignore"):
        variants = [
            tensor * scale,
            generator.permutation(tensor.ravel()).reshape(tensor.shape),
            generator.normal(size=tensor.shape) * scale,
            np.full(tensor.shape, generator.choice(_HOSTILE_VALUES)),
            _replace_some(tensor, generator),
        ]
    corrupted: Floats = variants[generator.integers(len(variants))]
    return corrupted


def _replace_some(tensor: Floats, generator: np.random.Generator) -> Floats:
    is_replaced = generator.random(tensor.shape) < _REPLACED_SHARE
    return np.where(is_replaced, generator.choice(_HOSTILE_VALUES, tensor.shape), tensor)
