"""Measure how far one row moves a learner's sums."""

import numpy as np

from fedbucket.studies.audit.hostile_tables import generate_rows, honest_states, hostile_state
from fedbucket.tables.rows.columns import Split, join_columns
from tests.support.data.tables import NUMERIC

# Numbers without a range, with an agreed range and with an indicator for missing values; then a date and a category.
INPUTS = {
    "free": NUMERIC,
    "agreed": {"kind": "numeric", "range": [0, 100], "missing": 20.0},
    "gaps": {"kind": "numeric", "missing": "column"},
    "day": {"kind": "date"},
    "ward": {"kind": "category", "levels": ["a", "b", "c"]},
}
_PROBE_ROWS = 37  # the size of the table into which one row is inserted


def measure_sensitivities(learner, probes, seed=0):
    """Return, for each round, the largest change of the sum from inserting one row at a random position.

    Each round is tried with an honest model state, and with `probes` states that a dishonest parent could send.
    """
    generator = np.random.default_rng(seed)
    table = learner.study.table
    moves = []
    for round_, honest in enumerate(honest_states(learner, generate_rows(table, 300, generator))):
        round_moves = []
        for state in (honest, *(hostile_state(honest, generator) for _ in range(probes))):
            rows = generate_rows(table, _PROBE_ROWS, generator, extreme=0.15)
            position = generator.integers(_PROBE_ROWS + 1)
            extra = generate_rows(table, 1, generator, extreme=0.25)
            extended = join_columns([rows.take(slice(position)), extra, rows.take(slice(position, None))])
            # A round sums either the training rows or the held-out rows, so both sets get the same rows.
            sum_before = learner.row_sum(round_, state, Split(training=rows, held_out=rows))
            sum_after = learner.row_sum(round_, state, Split(training=extended, held_out=extended))
            round_moves.append(np.linalg.norm(sum_after - sum_before))
        moves.append(np.max(round_moves))  # unlike max(), np.max() never hides a NaN
    return np.array(moves)
