"""95 % intervals of figures that are computed from noised counts. All of it is post-processing."""

import math

import numpy as np

from fedbucket.protocol.documents import Document
from fedbucket.tables.rows.encoding import Floats

Z = 1.96  # standard deviations on each side of a 95 % interval
LEAST_CLARITY = 3.5  # standard deviations of a divisor, from which a ratio has a bounded interval


class Estimate(Document):
    """A figure with its 95 % interval.

    Attributes:
        error: a standard error such that `value ± 1.96 × error` contains the interval.
        low, high: the interval's ends; None only in a summary that an earlier version wrote.
    """

    value: float
    error: float
    low: float | None = None
    high: float | None = None

    @property
    def ends(self) -> tuple[float, float]:
        """The interval's lower and upper end."""
        if self.low is None or self.high is None:
            return self.value - Z * self.error, self.value + Z * self.error
        return self.low, self.high

    def within(self, least: float = -math.inf, most: float = math.inf) -> "Estimate":
        """Return the estimate limited to the values that the figure can have. Its error stays.

        An interval that noise has pushed beyond a limit keeps the width of one error, so that it does not look exact.
        """
        low = min(self.ends[0], most - self.error)
        high = max(self.ends[1], least + self.error)
        value, low, high = (min(max(each, least), most) for each in (self.value, low, high))
        return Estimate(value=value, error=self.error, low=low, high=high)


def around(value: float, error: float) -> Estimate:
    """Return the estimate of a figure whose error is normal with this standard deviation."""
    return Estimate(value=value, error=error, low=value - Z * error, high=value + Z * error)


def between(value: float, low: float, high: float) -> Estimate:
    """Return the estimate of a figure whose interval need not be symmetric."""
    return Estimate(value=value, error=max(value - low, high - value) / Z, low=low, high=high)


def guard_selection(clarity: float) -> float:
    """Return the factor that widens an interval whose divisor is so many standard deviations from 0.

    A figure with a barely visible divisor is given mainly in runs whose noise raised it. Without the factor, the
    intervals of just these runs would miss too often.
    """
    return 1 + 8 / clarity**2


def estimate_ratio(
    above: Floats,
    below: Floats,
    counts: Floats,
    variances: Floats,
    added: Estimate | None = None,
    sampled: bool = False,
) -> Estimate | None:
    """Return Σ above·counts / Σ below·counts, with the interval of Fieller (1954); None if noise hides the divisor.

    Args:
        counts, variances: of independent normal variables, of any shape that `above` and `below` broadcast to.
        added: an independent term of the dividend.
        sampled: also allow for the sampling of the counted rows.
    """
    dividend = float((above * counts).sum()) + (added.value if added else 0.0)
    divisor = float((below * counts).sum())
    variance_below = float((below**2 * variances).sum())
    clarity = divisor / max(math.sqrt(variance_below), 1e-9)
    if divisor <= 1e-6 or clarity <= LEAST_CLARITY:
        return None
    # The interval has the shifts s for which Σ (above − (value + s)·below)·counts is within Z deviations of 0.
    value = dividend / divisor
    centred = above - value * below
    variance = float((centred**2 * variances).sum()) + (added.error**2 if added else 0.0)
    variance += sampled * float((centred**2 * np.maximum(counts, 0)).sum())
    covariance = float(np.sum(centred * below * variances))
    leading = (divisor / (Z * guard_selection(clarity))) ** 2 - variance_below
    reach = math.sqrt(covariance**2 + leading * variance)
    return between(value, value - (covariance + reach) / leading, value - (covariance - reach) / leading)
