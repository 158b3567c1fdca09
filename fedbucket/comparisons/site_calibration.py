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
_NOTABLE_RATIO = 1.4  # the smallest ratio that matters, between two odds or two means of a non-negative target
_NOTABLE_DEVIATIONS = 0.2  # the smallest difference that matters, in standard deviations of the target
_MIN_ROWS = 30  # a site is checked only if its rows' weights add up to at least this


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
        format_mean = format_significant if self.level is None else format_percent
        return f"{site} ({subject}: {format_mean(self.predicted)} predicted, {format_mean(self.observed)} observed)"


def find_miscalibration(table: Table, parts: Iterable[tuple[Floats, Columns]]) -> Miscalibration | None:
    """Return the clearest gap between predictions and outcomes that is both large and statistically significant.

    Args:
        parts: the site's rows in non-empty chunks, each as a pair of the model's outputs and the rows. The outputs are
            probabilities, shape (n, classes), or for a regression predictions, shape (n, 1).
    """
    if not table.classes:
        return _check_mean((outputs[:, 0], rows.values[table.target], rows.weights) for outputs, rows in parts)

    expected_counts = np.zeros(len(table.classes))
    observed_counts = np.zeros(len(table.classes))
    for outputs, rows in parts:
        expected_counts += rows.weights @ outputs
        observed_counts += np.bincount(rows.values[table.target], rows.weights, len(table.classes))
    total_weight = float(observed_counts.sum())
    if total_weight < _MIN_ROWS:
        return None
    predicted = expected_counts / total_weight
    observed = observed_counts / total_weight

    # Anscombe's transformation: arcsin √((x + 3/8) / (n + 3/4)) has a variance of about 1/(4n), even for a rare class.
    counts = total_weight * np.array([predicted, observed])
    smoothed_shares = (counts + 3 / 8) / (total_weight + 3 / 4)
    predicted_angles, observed_angles = np.arcsin(np.sqrt(smoothed_shares))
    z_scores = 2 * math.sqrt(total_weight) * np.abs(predicted_angles - observed_angles)
    log_odds_ratios = 2 * np.log(np.tan(predicted_angles) / np.tan(observed_angles))  # the odds are tan²(angle)
    z_scores[np.abs(log_odds_ratios) <= math.log(_NOTABLE_RATIO)] = 0.0  # too small to matter

    if len(table.classes) == 2:
        index = 1  # the positive class
    else:
        index = int(z_scores.argmax())  # the class with the clearest gap
    if z_scores[index] <= _SIGNIFICANT_Z:
        return None
    return Miscalibration(table.classes[index], float(predicted[index]), float(observed[index]))


def _measure_moments(values: Floats) -> tuple[int, float, float]:
    """Return the size, mean and variance of `values`."""
    return len(values), float(values.mean()), float(values.var())


def _pool_deviations(parts: list[tuple[int, float, float]]) -> float:
    """Return the standard deviation of all values, from each part's size, mean and variance."""
    sizes, means, variances = np.array(parts).T
    overall_mean = np.average(means, weights=sizes)
    return math.sqrt(np.average(variances + (means - overall_mean) ** 2, weights=sizes))


def _check_mean(parts: Iterable[tuple[Floats, Floats, Floats]]) -> Miscalibration | None:
    """Compare a regression's mean prediction with its mean outcome. Each part is (predictions, targets, weights)."""
    total_weight = 0.0
    prediction_sum = 0.0
    target_sum = 0.0
    lowest_target = math.inf
    error_moments = []
    target_moments = []
    for predictions, targets, weights in parts:
        total_weight = total_weight + weights.sum()
        lowest_target = min(lowest_target, targets.min())
        errors = predictions - targets
        prediction_sum += float(weights @ predictions)
        target_sum += float(weights @ targets)
        error_moments.append(_measure_moments(errors))
        target_moments.append(_measure_moments(targets))
    if total_weight < _MIN_ROWS:
        return None

    predicted = prediction_sum / float(total_weight)
    observed = target_sum / float(total_weight)
    gap = abs(predicted - observed)
    standard_error = _pool_deviations(error_moments) / math.sqrt(total_weight)
    # A target that is never negative, such as costs, is also judged by the ratio of the means.
    is_ratio_near_one = observed / _NOTABLE_RATIO <= predicted <= observed * _NOTABLE_RATIO
    is_ratio_large = lowest_target >= 0 and not is_ratio_near_one
    is_large = is_ratio_large or gap > _NOTABLE_DEVIATIONS * _pool_deviations(target_moments)
    if is_large and gap > _SIGNIFICANT_Z * standard_error:
        return Miscalibration(level=None, predicted=predicted, observed=observed)
    return None


def warn_of_miscalibration(
    by_site: Mapping[str, Miscalibration | None], remedy: str, with_figures: bool = False
) -> list[Notice]:
    """Return one warning that names every miscalibrated site, or an empty list if no site is miscalibrated.

    Args:
        with_figures: whether to state the exact means. Only the site itself may see them. A local run must pass False,
            because its warnings are exported with the results.
    """
    sites = [gap.describe(site, with_figures) for site, gap in by_site.items() if gap is not None]
    detail = "" if with_figures else "This was checked without noise."
    if sites:
        return [Notice("miscalibrated", f"The model is miscalibrated at {series(sites)}.", detail, remedy)]
    return []
