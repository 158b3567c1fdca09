"""Made-up rows, and the global models that a hostile parent could publish to a table learner."""

from collections.abc import Iterator

import numpy as np

from fedbucket.learners.sums.learner import State, SumLearner, Total
from fedbucket.protocol.settings import Category, Date, Table
from fedbucket.tables.rows.columns import Columns, Split
from fedbucket.tables.rows.encoding import Floats

_EXTREMES = np.array([0.0, -0.0, 5e-324, 1e-300, 1e-9, 1e9, -1e15, 1e300, -1e300, np.finfo(np.float64).max])
_UNSOUND = np.array([np.nan, np.inf, -np.inf, *_EXTREMES])
_SOME_DAY = 738_000.0


def made_up_rows(table: Table, count: int, generator: np.random.Generator, extreme: float = 0.0) -> Columns:
    """Return random rows of a schema.

    Args:
        extreme: the share of numeric cells with extreme values. As many inputs again are missing.
    """
    values = {}
    for name, column in table.columns.items():
        if isinstance(column, Category):
            values[name] = generator.integers(len(column.levels) + (name != table.target), size=count, dtype=np.int32)
            continue
        usual = generator.normal(50, 20, count) + _SOME_DAY * isinstance(column, Date)
        draws = generator.random(count)
        usual = np.where(draws < extreme, generator.choice(_EXTREMES, count), usual)
        values[name] = np.where((draws > 1 - extreme) & (name != table.target), np.nan, usual)
    if table.encoder is not None:
        shape = (count, table.encoder.width)
        is_extreme = generator.random((count, 1)) < extreme
        values[table.encoder.column] = np.where(
            is_extreme, generator.choice(_UNSOUND, shape), generator.normal(size=shape)
        )
    return Columns(values, np.ones(count))


def honest_states(learner: SumLearner, rows: Columns) -> Iterator[State]:
    """Yield the global model that each round starts from, in a run without noise on `rows`."""
    state = learner.initial_state()
    split = Split(rows, rows)
    for round_ in range(len(learner.plan)):
        yield state
        state = learner.advance(round_, state, Total(learner.row_sum(round_, state, split), 0.0))


def hostile_state(state: State, generator: np.random.Generator) -> State:
    """Return a global model in which some tensors are scaled, shuffled, random or not finite."""
    touched = generator.choice([0.15, 0.5, 1.0])
    return {
        name: _spoil(tensor, generator) if generator.random() < touched else tensor for name, tensor in state.items()
    }


def _spoil(tensor: Floats, generator: np.random.Generator) -> Floats:
    scale = generator.choice([-1.0, 1.0]) * 10.0 ** generator.choice([-300, -12, -2, 1, 2, 4, 8, 17, 150, 300])
    with np.errstate(over="ignore"):
        ways = [
            tensor * scale,
            generator.permutation(tensor.ravel()).reshape(tensor.shape),
            generator.normal(size=tensor.shape) * scale,
            np.full(tensor.shape, generator.choice(_UNSOUND)),
            np.where(generator.random(tensor.shape) < 0.3, generator.choice(_UNSOUND, tensor.shape), tensor),
        ]
    spoiled: Floats = ways[generator.integers(len(ways))]
    return spoiled
