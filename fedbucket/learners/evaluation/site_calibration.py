"""Whether a model's mean prediction is clearly wrong at one site. It reads exact rows, so it stays at that site."""

import math
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import numpy as np

from fedbucket.learners.results.rounding import format_percent, format_significant
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Table
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats
from fedbucket.wording import series

_SIGNIFICANT = 4.0  # standard errors
_RATIO, _DEVIATIONS = 1.4, 0.2  # the least that matters: of odds or amounts, and in standard deviations of the target
_FEWEST_ROWS = 30


class Miscalibration(NamedTuple):
    """A site's mean prediction and mean outcome. `level` is the class whose risk they are, if any."""

    level: str | None
    predicted: float
    observed: float

    def describe(self, site: str, with_figures: bool) -> str:
        """Return it as a phrase, such as "north (risk of 'yes' too high)"."""
        subject = "mean" if self.level is None else f"risk of {self.level!r}"
        if not with_figures:
            return f"{site} ({subject} too {'high' if self.predicted > self.observed else 'low'})"
        predicted, observed = (
            format_significant(each) if self.level is None else format_percent(each)
            for each in (self.predicted, self.observed)
        )
        return f"{site} ({subject}: {predicted} predicted, {observed} observed)"


def find_miscalibration(table: Table, parts: Iterable[tuple[Floats, Columns]]) -> Miscalibration | None:
    """Return the clearest gap between predictions and outcomes that is both large and statistically significant.

    Args:
        parts: a model's outputs with their rows. None is empty.
    """
    if not table.classes:
        return _check_mean((outputs[:, 0], rows.values[table.target], rows.weights) for outputs, rows in parts)
    sums = np.zeros((2, len(table.classes)))
    for outputs, rows in parts:
        sums[0] += rows.weights @ outputs
        sums[1] += np.bincount(rows.values[table.target], rows.weights, len(table.classes))
    units = float(sums[1].sum())
    if units < _FEWEST_ROWS:
        return None
    predicted, observed = sums / units
    # The arcsine of a share's root has the variance 1/4n, also for a rare class.
    angles = np.arcsin(np.sqrt((units * np.array([predicted, observed]) + 3 / 8) / (units + 3 / 4)))
    is_large = 2 * np.abs(np.log(np.tan(angles[0]) / np.tan(angles[1]))) > math.log(_RATIO)
    scores = is_large * 2 * math.sqrt(units) * np.abs(angles[0] - angles[1])
    index = 1 if len(table.classes) == 2 else int(scores.argmax())
    if scores[index] <= _SIGNIFICANT:
        return None
    return Miscalibration(table.classes[index], float(predicted[index]), float(observed[index]))


def _pool_deviations(parts: list[tuple[int, float, float]]) -> float:
    """Return the standard deviation of all values, from each part's size, mean and variance."""
    sizes, means, variances = np.array(parts).T
    return math.sqrt(np.average(variances + (means - np.average(means, weights=sizes)) ** 2, weights=sizes))


def _check_mean(parts: Iterable[tuple[Floats, Floats, Floats]]) -> Miscalibration | None:
    units = 0.0
    sums = np.zeros(2)
    lowest = math.inf
    of_errors = []
    of_targets = []
    for values, targets, weights in parts:
        units = units + weights.sum()
        lowest = min(lowest, targets.min())
        errors = values - targets
        sums += [weights @ values, weights @ targets]
        of_errors.append((len(errors), float(errors.mean()), float(errors.var())))
        of_targets.append((len(targets), float(targets.mean()), float(targets.var())))
    if units < _FEWEST_ROWS:
        return None
    predicted, observed = (sums / units).tolist()
    gap = abs(predicted - observed)
    error = _pool_deviations(of_errors) / math.sqrt(units)
    is_far_amount = lowest >= 0 and not observed / _RATIO <= predicted <= observed * _RATIO  # such as costs
    is_large = is_far_amount or gap > _DEVIATIONS * _pool_deviations(of_targets)
    if is_large and gap > _SIGNIFICANT * error:
        return Miscalibration(None, predicted, observed)
    return None


def warn_of_miscalibration(
    by_site: Mapping[str, Miscalibration | None], remedy: str, with_figures: bool = False
) -> list[Notice]:
    """Return one warning that names every miscalibrated site; none if there is none.

    Args:
        with_figures: for the site's own people. A run's warnings are exported with its results, and so have none.
    """
    sites = [found.describe(site, with_figures) for site, found in by_site.items() if found]
    detail = "" if with_figures else "This was checked without noise."
    if sites:
        return [Notice("miscalibrated", f"The model is miscalibrated at {series(sites)}.", detail, remedy)]
    return []
