"""Detect a biased mean prediction at one site. The check reads exact rows, so its result stays at that site."""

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

_SIGNIFICANT_Z = 4.0  # standard errors
_NOTABLE_RATIO = 1.4  # the smallest ratio of odds or amounts that matters
_NOTABLE_DEVIATIONS = 0.2  # the smallest difference that matters, in standard deviations of the target
_MIN_ROWS = 30


class Miscalibration(NamedTuple):
    """A site's mean prediction and mean outcome.

    For a classification, both are risks of the class `level`. For a regression, `level` is None.
    """

    level: str | None
    predicted: float
    observed: float

    def describe(self, site: str, with_figures: bool) -> str:
        """Return the miscalibration as a phrase, such as "north (risk of 'yes' too high)"."""
        subject = "mean" if self.level is None else f"risk of {self.level!r}"
        if not with_figures:
            direction = "high" if self.predicted > self.observed else "low"
            return f"{site} ({subject} too {direction})"
        write = format_significant if self.level is None else format_percent
        return f"{site} ({subject}: {write(self.predicted)} predicted, {write(self.observed)} observed)"


def find_miscalibration(table: Table, parts: Iterable[tuple[Floats, Columns]]) -> Miscalibration | None:
    """Return the clearest gap between predictions and outcomes that is both large and statistically significant.

    Args:
        parts: a model's outputs with their rows. Every part has at least one row.
    """
    if not table.classes:
        return _check_mean((outputs[:, 0], rows.values[table.target], rows.weights) for outputs, rows in parts)

    expected_counts = np.zeros(len(table.classes))
    observed_counts = np.zeros(len(table.classes))
    for outputs, rows in parts:
        expected_counts += rows.weights @ outputs
        observed_counts += np.bincount(rows.values[table.target], rows.weights, len(table.classes))
    units = float(observed_counts.sum())
    if units < _MIN_ROWS:
        return None
    predicted = expected_counts / units
    observed = observed_counts / units

    # Anscombe's transformation: arcsin √((x + 3/8) / (n + 3/4)) has a variance of about 1/(4n), even for a rare class.
    smoothed_shares = (units * np.array([predicted, observed]) + 3 / 8) / (units + 3 / 4)
    predicted_angles, observed_angles = np.arcsin(np.sqrt(smoothed_shares))
    z_scores = 2 * math.sqrt(units) * np.abs(predicted_angles - observed_angles)
    log_odds_ratios = 2 * np.log(np.tan(predicted_angles) / np.tan(observed_angles))
    z_scores[np.abs(log_odds_ratios) <= math.log(_NOTABLE_RATIO)] = 0.0  # too small to matter

    index = 1 if len(table.classes) == 2 else int(z_scores.argmax())
    if z_scores[index] <= _SIGNIFICANT_Z:
        return None
    return Miscalibration(table.classes[index], float(predicted[index]), float(observed[index]))


def _pool_deviations(parts: list[tuple[int, float, float]]) -> float:
    """Return the standard deviation of all values, from each part's size, mean and variance."""
    sizes, means, variances = np.array(parts).T
    overall_mean = np.average(means, weights=sizes)
    return math.sqrt(np.average(variances + (means - overall_mean) ** 2, weights=sizes))


def _check_mean(parts: Iterable[tuple[Floats, Floats, Floats]]) -> Miscalibration | None:
    """Compare a regression's mean prediction with its mean outcome. Each part is (predictions, targets, weights)."""
    units = 0.0
    sums = np.zeros(2)
    lowest = math.inf
    error_moments = []
    target_moments = []
    for values, targets, weights in parts:
        units = units + weights.sum()
        lowest = min(lowest, targets.min())
        errors = values - targets
        sums += [weights @ values, weights @ targets]
        error_moments.append((len(errors), float(errors.mean()), float(errors.var())))
        target_moments.append((len(targets), float(targets.mean()), float(targets.var())))
    if units < _MIN_ROWS:
        return None

    predicted, observed = (sums / units).tolist()
    gap = abs(predicted - observed)
    error = _pool_deviations(error_moments) / math.sqrt(units)
    # A target that is never negative, such as costs, is also judged by the ratio of the means.
    is_ratio_near_one = observed / _NOTABLE_RATIO <= predicted <= observed * _NOTABLE_RATIO
    is_far_amount = lowest >= 0 and not is_ratio_near_one
    is_large = is_far_amount or gap > _NOTABLE_DEVIATIONS * _pool_deviations(target_moments)
    if is_large and gap > _SIGNIFICANT_Z * error:
        return Miscalibration(None, predicted, observed)
    return None


def warn_of_miscalibration(
    by_site: Mapping[str, Miscalibration | None], remedy: str, with_figures: bool = False
) -> list[Notice]:
    """Return one warning that names every miscalibrated site, or an empty list if no site is miscalibrated.

    Args:
        with_figures: whether to state the exact means. Only the site may see them, so this must be False for a run's
            warnings, which are exported.
    """
    sites = [bias.describe(site, with_figures) for site, bias in by_site.items() if bias]
    detail = "" if with_figures else "This was checked without noise."
    if sites:
        return [Notice("miscalibrated", f"The model is miscalibrated at {series(sites)}.", detail, remedy)]
    return []
