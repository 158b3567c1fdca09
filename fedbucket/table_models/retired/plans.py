"""The plans of the retired methods whose rounds differ from today's.

`privacy restore` recomputes lost charges from a plan. A change to a share or a size could undercharge a stored study.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import NoReturn

from fedbucket.protocol.errors import RetiredStudy
from fedbucket.protocol.settings.retired import LAST_RELEASE
from fedbucket.protocol.settings.tables.rules import count_range_rounds
from fedbucket.protocol.sums import FIT, SumRound
from fedbucket.table_models.additive.nodes import count_outputs
from fedbucket.table_models.regression.design import Design, packed_size
from fedbucket.table_models.regression.life_table import LifeTable
from fedbucket.table_models.sums.learner import State, StudyParameters, SumLearner, Total
from fedbucket.table_models.sums.ranges import RangeFinder
from fedbucket.tables.rows.columns import Columns

_EVALUATION_BINS = 32

# Shares of a regression's budget (μ²). The first two are shares of the whole, and the others of the remainder.
_RANGES_SHARE = 0.1
_CURVES_SHARE = 0.1
_GRAM_SHARE = 0.06
_EARLY_SCORES_SHARE = 0.09
_EARLY_INFORMATION_SHARE = 0.06
_LATE_INFORMATION_SHARE = 0.17
_LATE_SCORES_SHARE = 0.57
_MEAT_SHARE = 0.05
_DISPERSION_SHARE = 0.02  # out of the late scores' share, for the Gaussian family
_GRAM_TOTALS = 3  # the Gram round also summed the rows, the responses and the exposures
_DISPERSION_SUMS = 2


class RetiredLearner(SumLearner):
    """A learner that has only its plan."""

    def __init__(self, study: StudyParameters, plan: Sequence[SumRound]) -> None:
        super().__init__(study)
        self._plan = tuple(plan)

    @property
    def plan(self) -> tuple[SumRound, ...]:
        return self._plan

    def initial_state(self) -> NoReturn:
        self._refuse()

    def sum_rows(self, round_: int, state: State, rows: Columns) -> NoReturn:
        self._refuse()

    def step(self, round_: int, state: State, total: Total | None) -> NoReturn:
        self._refuse()

    def _refuse(self) -> NoReturn:
        raise RetiredStudy(f"this {self.study.table.model} model has a retired method: use fedbucket {LAST_RELEASE}")


def plan_first_additive(current: SumLearner) -> RetiredLearner:
    """Return the plan of `table.method = 1`, which differs from the `current` learner's in its evaluation."""
    table = current.study.table
    histograms = 2 * count_outputs(table) if table.classes else 1
    size = histograms * _EVALUATION_BINS
    plan = [replace(planned, size=size) if planned.held_out else planned for planned in current.plan]
    return RetiredLearner(current.study, plan)


def plan_first_regression(study: StudyParameters) -> RetiredLearner:
    """Return the plan of a private regression of version 1: ranges, a Gram matrix, the fit, and any survival curves."""
    table = study.table
    design = Design(table)
    finder = RangeFinder(study, {name: design.numbers[name] for name in table.unscaled}, _RANGES_SHARE)
    ranges = [SumRound("ranges", finder.size, share) for share in finder.shares[: count_range_rounds(table)]]
    curves = [SumRound("curves", LifeTable(table).size, _CURVES_SHARE)] if table.survival else []
    remainder = 1 - sum(planned.share for planned in (*ranges, *curves))

    terms = len(design.terms)
    gram = SumRound("gram", packed_size(terms) + _GRAM_TOTALS, remainder * _GRAM_SHARE)
    parameters = terms + (len(table.survival.grid) if table.survival else 0)
    fits = [SumRound(FIT, size, remainder * share) for size, share in _list_fitting_rounds(study, parameters)]
    return RetiredLearner(study, (*ranges, gram, *fits, *curves))


def _list_fitting_rounds(study: StudyParameters, parameters: int) -> list[tuple[int, float]]:
    """Return each round's size and share. Every round summed the score, and some also a matrix."""
    with_matrix = parameters + packed_size(parameters)
    early_rounds = study.rounds // 2
    information_rounds = range(0, early_rounds, 2)
    rounds = [(parameters, _EARLY_SCORES_SHARE / early_rounds) for _ in range(early_rounds)]
    for index in information_rounds:
        rounds[index] = (with_matrix, rounds[index][1] + _EARLY_INFORMATION_SHARE / len(information_rounds))

    late_rounds = study.rounds - early_rounds
    dispersion = _DISPERSION_SHARE if study.table.family == "gaussian" else 0.0
    score = (_LATE_SCORES_SHARE - dispersion) / late_rounds
    rounds.append((with_matrix, score + _LATE_INFORMATION_SHARE))
    rounds += [(parameters, score)] * (late_rounds - 2)
    last_size = with_matrix + (_DISPERSION_SUMS if dispersion else 0)
    rounds.append((last_size, sum((score, _MEAT_SHARE, dispersion))))
    return rounds
