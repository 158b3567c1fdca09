"""Whether the sites' tables changed during a fit, judged by the counts that the global models already publish."""

from collections.abc import Sequence
from contextlib import suppress

import numpy as np

from fedbucket.learners.sums.row_flow import FATES, FLOW, FLOW_COVERAGE
from fedbucket.protocol.absences import purpose_of
from fedbucket.protocol.errors import NotFound
from fedbucket.protocol.public import open_model
from fedbucket.protocol.stores import Store
from fedbucket.protocol.sums import State, SumRound
from fedbucket.protocol.weights.file import Piece, read_all

_CLEAR = 6.0  # standard deviations of noise
_ROUNDING = 0.5  # rows


def have_rows_changed(store: Store, study: str, plan: Sequence[SumRound], round_: int, state: State) -> bool:
    """Return whether an earlier fitting round counted clearly other rows than `state`, the tensors of model `round_`.

    Every site must have answered every completed fitting round.
    """
    if FLOW not in state:
        return False
    for model in list_compared_models(plan, round_):
        with suppress(NotFound):  # a result needs only its own model, so an archive may lack the others
            if counts_differ(_read_counts(store, study, model), state):
                return True
    return False


def list_compared_models(plan: Sequence[SumRound], round_: int) -> list[int]:
    """Return the models after the first, the middle and the second to last fitting round before model `round_`."""
    models = [each + 1 for each in range(round_) if purpose_of(plan, each) == "fitting"][:-1]
    if models:
        return sorted({models[0], models[len(models) // 2], models[-1]})
    return []


def counts_differ(earlier: State, later: State) -> bool:
    """Return whether a count of the flow of rows differs between two models by more than its noise explains."""
    if not earlier[FLOW_COVERAGE][0] == later[FLOW_COVERAGE][0] == 1:
        return False
    (earlier_counts, earlier_sds) = earlier[FLOW]
    (later_counts, later_sds) = later[FLOW]
    # The later counts are an inverse-variance mean that includes the earlier ones, so the variances subtract.
    sds = np.sqrt(np.abs(np.square(earlier_sds) - np.square(later_sds)))
    return bool((np.abs(later_counts - earlier_counts) > _CLEAR * sds + _ROUNDING).any())


def _read_counts(store: Store, study: str, model: int) -> State:
    values = read_all(open_model(store, study, model), [Piece(FLOW, 0, 2 * len(FATES)), Piece(FLOW_COVERAGE, 0, 1)])
    return {FLOW: values[:-1].reshape(2, -1), FLOW_COVERAGE: values[-1:]}
