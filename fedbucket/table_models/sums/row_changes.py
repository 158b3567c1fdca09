"""Detect whether the sites' tables changed during a fit.

Each global model publishes how many rows were used, and how many were left out for each reason (see `row_flow`).
Comparing these counts between models costs no privacy budget.
"""

from collections.abc import Sequence
from contextlib import suppress

import numpy as np

from fedbucket.protocol.absences import purpose_of
from fedbucket.protocol.errors import NotFound
from fedbucket.protocol.public import open_model
from fedbucket.protocol.stores import Store
from fedbucket.protocol.sums import State, SumRound
from fedbucket.protocol.weights.file import Piece, read_all
from fedbucket.table_models.sums.row_flow import FATES, FLOW, FLOW_COVERAGE, FlowState

_SIGNIFICANT_SDS = 6.0  # standard deviations of noise
_ROUNDING_TOLERANCE = 0.5  # rows


def have_rows_changed(store: Store, study: str, plan: Sequence[SumRound], round_: int, state: State) -> bool:
    """Return whether the row counts of an earlier fitting round differ significantly from the latest counts.

    `state` holds the tensors of global model `round_`. Every site must have answered every completed fitting round.
    """
    if FLOW not in state:
        return False
    for model in list_compared_models(plan, round_):
        with suppress(NotFound):  # a result needs only its own model, so an archive may lack the others
            if counts_differ(_read_counts(store, study, model), state):
                return True
    return False


def list_compared_models(plan: Sequence[SumRound], round_: int) -> list[int]:
    """Return the numbers of up to three earlier models, whose counts are compared with model `round_`.

    They are the models after the first, the middle and the second to last fitting round.
    """
    # In a study that fits nothing, the last round counts as "fitting", because it determines the result.
    fitting_rounds = [number for number in range(round_) if purpose_of(plan, number) == "fitting"]
    earlier_rounds = fitting_rounds[:-1]  # model `round_` itself has the counts after the last fitting round
    models = [number + 1 for number in earlier_rounds]  # round n produces model n + 1
    if not models:
        return []
    return sorted({models[0], models[len(models) // 2], models[-1]})


def counts_differ(earlier: State, later: State) -> bool:
    """Return whether any row count differs between two models by more than its noise explains."""
    before = FlowState(earlier)
    after = FlowState(later)
    # `coverage` is the counted sites' share of all declared rows.
    if before.coverage != 1 or after.coverage != 1:
        return False  # counts are comparable only if both include all sites
    # A model's counts are the inverse-variance mean of all rounds so far, so the two models share noise. Their
    # covariance equals Var(later), which gives Var(later − earlier) = Var(earlier) − Var(later).
    sds = np.sqrt(np.abs(np.square(before.noise_sds) - np.square(after.noise_sds)))
    differences = np.abs(after.counts - before.counts)
    return bool((differences > _SIGNIFICANT_SDS * sds + _ROUNDING_TOLERANCE).any())


def _read_counts(store: Store, study: str, model: int) -> State:
    """Read only the row counts and their coverage from global model number `model`."""
    # The tensor FLOW has two rows, the counts and their noise, and a column for each fate, such as "used".
    counts_and_noise_sds = Piece(FLOW, start=0, count=2 * len(FATES))
    coverage = Piece(FLOW_COVERAGE, start=0, count=1)
    values = read_all(open_model(store, study, model), [counts_and_noise_sds, coverage])
    flow_values, coverage_values = np.split(values, [counts_and_noise_sds.count])
    return {FLOW: flow_values.reshape(2, len(FATES)), FLOW_COVERAGE: coverage_values}
