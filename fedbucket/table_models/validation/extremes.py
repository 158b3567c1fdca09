"""Find the few extreme outcomes that a private validation would clip, and whose number its noise would hide."""

import numpy as np

from fedbucket.table_models.evaluation.error_sums import LARGEST_VALUE
from fedbucket.tables.rows.encoding import Floats

_KEPT = 30  # outcomes at each end; the study itself notices more clipped rows than that
_MAX_SHARE = 0.02  # of the rows, at each end
_MIN_ROWS = 20
_EXTREME_SDS = 8.0  # the distance from the other outcomes' mean, in their standard deviations
_MIN_VARIANCE_SHARE = 0.25


class ExtremeOutcomes:
    """Keeps the smallest and the largest outcomes, and the moments of the others."""

    def __init__(self) -> None:
        self._ends = np.empty(0)
        self._origin: float | None = None  # subtracted from each outcome, so that squares keep their digits
        self._moments = np.zeros(3)

    def add(self, outcomes: Floats) -> None:
        """Count more outcomes."""
        if not len(outcomes):
            return
        if self._origin is None:
            self._origin = float(np.median(outcomes))
        shifted = np.clip(outcomes - self._origin, -LARGEST_VALUE, LARGEST_VALUE)
        self._ends, middle = _split_ends(np.append(self._ends, shifted), _KEPT)
        self._moments += _sum_powers(middle)

    def count_dominant(self) -> int:
        """Return the number of extreme outcomes if they hold much of the variance, and otherwise 0."""
        rows = self._moments[0] + len(self._ends)
        if rows < _MIN_ROWS:
            return 0
        ends, middle = _split_ends(self._ends, max(int(_MAX_SHARE * rows), 3))
        inner_rows, total, squares = self._moments + _sum_powers(middle)
        mean = total / inner_rows
        inner_squares = squares - total * mean
        end_squares = (ends - mean) ** 2
        extreme = end_squares[end_squares > _EXTREME_SDS**2 * inner_squares / inner_rows]
        is_dominant = extreme.sum() > _MIN_VARIANCE_SHARE * (inner_squares + end_squares.sum())
        return len(extreme) if is_dominant else 0


def _split_ends(values: Floats, per_end: int) -> tuple[Floats, Floats]:
    ordered = np.sort(values)
    middle = slice(per_end, -per_end)
    return np.delete(ordered, middle), ordered[middle]


def _sum_powers(values: Floats) -> Floats:
    return np.array([len(values), values.sum(), values @ values])
