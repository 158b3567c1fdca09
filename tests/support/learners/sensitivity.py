"""Measure how far one row moves a learner's sums."""

import numpy as np

from fedbucket.studies.audit.hostile_tables import honest_states, hostile_state, made_up_rows
from fedbucket.tables.rows.columns import Split, join_columns
from tests.support.data.tables import NUMERIC

INPUTS = {
    "free": NUMERIC,
    "agreed": {"kind": "numeric", "range": [0, 100], "missing": 20.0},
    "gaps": {"kind": "numeric", "missing": "column"},
    "day": {"kind": "date"},
    "ward": {"kind": "category", "levels": ["a", "b", "c"]},
}


def largest_moves(learner, probes, seed=0):
    """Return by round the most that one more row, put in any place, moved the sum."""
    generator = np.random.default_rng(seed)
    table = learner.study.table
    moves = []
    for round_, honest in enumerate(honest_states(learner, made_up_rows(table, 300, generator))):
        found = []
        for state in (honest, *(hostile_state(honest, generator) for _ in range(probes))):
            rows = made_up_rows(table, 37, generator, extreme=0.15)
            place = generator.integers(38)
            extra = made_up_rows(table, 1, generator, extreme=0.25)
            more = join_columns([rows.take(slice(place)), extra, rows.take(slice(place, None))])
            without, with_ = (learner.row_sum(round_, state, Split(each, each)) for each in (rows, more))
            found.append(np.linalg.norm(with_ - without))
        moves.append(np.max(found))  # NaN stays NaN
    return np.array(moves)
