"""Find the numbers that some sites seem to have in another unit, from a statistics study's released figures alone.

Another unit splits a column into two groups of values whose sizes differ eightfold. A long tail also reaches that far,
but in even steps.
"""

from collections.abc import Iterable
from itertools import pairwise

import numpy as np

from fedbucket.learners.results.intervals import Estimate
from fedbucket.table_models.statistics.counter import HistogramLearner
from fedbucket.table_models.statistics.summaries import QUANTILES, NumberSummary
from fedbucket.table_models.sums.learner import State
from fedbucket.table_models.sums.units import has_unit
from fedbucket.tables.checks.typical_sizes import OTHER_UNIT_FACTOR

TWO_SIZES = (
    "the values fall into two groups whose sizes differ eightfold, as when a site uses another unit, or a code for a "
    "missing value. That site declares a `factor`, or the code. Otherwise, set `same_unit = true` for the column"
)
# Limits on the ratio of two neighbouring quantiles. They were chosen on public tables.
_MIN_JUMP = 5.0  # less than eightfold, because these quantiles lie on the near sides of both groups
_MIN_CERTAIN_JUMP = 2.0  # between the near ends of their intervals
_MAX_OTHER_STEP = 2.2
# Many sound columns start near 0, so a jump above the lowest quantile must be eightfold, beside a narrow upper group.
_MAX_STEP_ABOVE_LOWEST = 1.4
_MIN_FAR_ROWS = 10
_NARROW_BULK = 4.0  # the largest ratio of the 95th percentile to the median at which the moments are used
_TIGHT_BULK = 2.0  # and that at which the standard deviation alone shows a far group


def find_other_units(learner: HistogramLearner, state: State, site_states: Iterable[State] = ()) -> set[str]:
    """Return the columns whose summary must be withheld, unless the study confirms their unit.

    Args:
        site_states: the sums of the sites with results of their own, which show a difference directly.
    """
    all_groups = list(range(len(learner.groups)))
    histograms = learner.histograms(state)
    by_site = [learner.summarise(site_state, all_groups) for site_state in site_states]
    names = set()
    for name, summary in learner.summarise(state, all_groups).items():
        if not has_unit(name, learner.study.table):
            continue
        rows = float(histograms[name].counts[:-1].sum())  # the last count is of missing values
        has_two_groups = _has_jump(summary) or _has_far_group(summary, rows)
        if has_two_groups or _sites_differ([summaries[name] for summaries in by_site]):
            names.add(name)
    return names


def _has_jump(summary: NumberSummary) -> bool:
    """Return whether positive quantiles span an eightfold range, most of it in a single step."""
    quantiles = {share: figure for share, figure in summary.quantiles.items() if isinstance(figure, Estimate)}
    values = np.array([figure.value for figure in quantiles.values()])
    if len(values) < 3 or values.min() <= 0 or values[-1] < OTHER_UNIT_FACTOR * values[0]:  # zeros have no unit
        return False
    lows, highs = np.transpose([figure.ends for figure in quantiles.values()])
    steps = values[1:] / values[:-1]
    certain_steps = lows[1:] / highs[:-1]
    jump = int(steps.argmax())
    other_step = np.delete(certain_steps, jump).max()
    if certain_steps[jump] < _MIN_CERTAIN_JUMP:
        return False
    if jump == 0 and QUANTILES[0] in quantiles:
        return bool(steps[jump] >= OTHER_UNIT_FACTOR and other_step <= _MAX_STEP_ABOVE_LOWEST)
    return bool(steps[jump] >= _MIN_JUMP and other_step <= _MAX_OTHER_STEP)


def _has_far_group(summary: NumberSummary, rows: float) -> bool:
    """Return whether an exact mean and standard deviation show a group that is too small to hold a quantile.

    If a share p of the rows lies at the distance d, the mean rises by p·d, and the variance by about p·d².
    """
    figures = (summary.mean, summary.sd, summary.quantiles[0.5], summary.quantiles[0.95])
    values = [figure.value for figure in figures if isinstance(figure, Estimate)]
    if len(values) < len(figures):
        return False
    mean, sd, median, top = values
    excess = mean - median
    if excess <= 0 or not 0 < top <= _NARROW_BULK * median:
        return False
    distance = (sd**2 + excess**2) / excess
    far_rows = rows * excess / distance
    is_distorted = mean > top or (sd > top and top <= _TIGHT_BULK * median)
    return distance >= OTHER_UNIT_FACTOR * median and far_rows >= _MIN_FAR_ROWS and is_distorted


def _sites_differ(summaries: list[NumberSummary]) -> bool:
    """Return whether the sites' medians clearly fall into two groups that differ eightfold."""
    medians = [summary.quantiles[0.5] for summary in summaries]
    intervals = sorted(median.ends for median in medians if isinstance(median, Estimate) and median.ends[0] > 0)
    return any(low >= OTHER_UNIT_FACTOR * high for (_, high), (low, _) in pairwise(intervals))
