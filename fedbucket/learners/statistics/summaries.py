"""Means and quantiles from a noised histogram, with 95 % intervals for the exact value on the same rows.

The bins come from earlier rounds, and noise may have put them anywhere. Given the bins, the counts have fresh noise of
known size. So the intervals assume nothing about the bins, nor about where the rows lie within one: badly placed bins
make a figure wide or withheld, but not wrong. Sampling error is not included.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from fedbucket.learners.results.intervals import Estimate, Z, around, between, estimate_ratio
from fedbucket.learners.statistics.edges import NARROW
from fedbucket.tables.rows.encoding import Floats

Figure = Estimate | str
"""An estimate, or the reason why it is withheld."""

QUANTILES = (0.05, 0.25, 0.5, 0.75, 0.95)
TOO_FEW = "too few rows for this noise"
NO_ROWS = "no rows"
_UNBOUNDED = "the bins do not enclose it under this noise: agree on a range, or spend a larger ε"
_UNRESOLVED = "the learned bins are too wide for the values: agree on a range"
_OUTSIDE = "too many rows may lie outside the learned range: agree on a range"
_SURE = 4.0  # standard deviations of noise that the number of rows must exceed
_VAST = 20  # ratio of the edges of a bin that does not tell the magnitude of its values
_SEEN = 3.0  # standard deviations of noise from which bins hold rows
_REPEATED = 0.2  # share of the rows in a narrow bin from which they are taken to equal its round lower edge
_MOST_OUTSIDE = 0.25  # estimated share of the rows; twice as much for the end of its interval


class Clipped(NamedTuple):
    """The range to which the values of a mean were limited, and the share of the rows outside it."""

    low: float
    high: float
    outside: Estimate


@dataclass(frozen=True)
class NumberSummary:
    """What is known of a numeric or date column in one group of rows.

    Attributes:
        quantiles: by each share in `QUANTILES`.
        clipped: None if the mean is withheld, or is that of the values themselves.
        sd: the sample standard deviation; None if the study does not measure it.
    """

    mean: Figure
    quantiles: Mapping[float, Figure]
    clipped: Clipped | None = None
    sd: Figure | None = None


class MeasuredSum(NamedTuple):
    """The noised sum of (value − centre) / radius, limited to −1…1, with the group's rows and the missing values."""

    total: float
    centre: float
    radius: float
    rows: Estimate
    missing: float


def count_rows(histograms: Sequence[Floats], noise_sd: float) -> Estimate:
    """Return the number of rows: the totals of all columns' histograms, weighted by their inverse variances."""
    precision = sum(1 / len(counts) for counts in histograms)
    return around(sum(float(counts.mean()) for counts in histograms) / precision, noise_sd / math.sqrt(precision))


def is_clear(count: Estimate) -> bool:
    """Return whether a noised count shows that there are rows."""
    return count.value > max(_SURE * count.error, 0.5)


@dataclass(frozen=True)
class BinnedColumn:
    """The histogram of the values that are not missing.

    Attributes:
        edges: shape (k,), increasing.
        counts: shape (k + 1,): below the first edge, between the edges, and from the last one on.
        noise_sd: of each count.
    """

    edges: Floats
    counts: Floats
    noise_sd: float

    def summarise(self, measured: MeasuredSum | None = None, is_agreed: bool = False) -> NumberSummary:
        """Return the quantiles, and the mean of the values clipped to the outer edges.

        Args:
            is_agreed: whether the parties chose these edges. The mean is then given however many rows lie outside.
        """
        is_outer = np.isin(np.arange(len(self.counts)), [0, len(self.edges)])
        outside = self._average(is_outer.astype(np.float64))
        if outside is None or not is_clear(around(float(self.counts.sum()), self.noise_sd * len(self.counts) ** 0.5)):
            reason = TOO_FEW if self.noise_sd else NO_ROWS
            return NumberSummary(reason, dict.fromkeys(QUANTILES, reason))
        quantiles = {share: self._quantile(share) for share in QUANTILES}
        if not is_agreed and (vast := list(self._list_vast_bins())):
            return NumberSummary(_UNRESOLVED, {share: _unless_in(vast, each) for share, each in quantiles.items()})
        clipped = Clipped(float(self.edges[0]), float(self.edges[-1]), outside.within(0, 1))
        if measured and measured.radius > clipped.high - clipped.low:  # it reaches beyond the bins
            limits = measured.centre - measured.radius, measured.centre + measured.radius
            clipped = Clipped(*limits, between(0.0, 0.0, clipped.outside.ends[1]))
        elif not is_agreed and (outside.value > _MOST_OUTSIDE or outside.ends[1] > 2 * _MOST_OUTSIDE):
            return NumberSummary(_OUTSIDE, quantiles)
        mean = self._measured_mean(measured) if measured else self._binned_mean()
        if mean is None:
            return NumberSummary(TOO_FEW, quantiles)
        return NumberSummary(mean.within(clipped.low, clipped.high), quantiles, clipped)

    def _list_vast_bins(self) -> Iterator[tuple[float, float]]:
        """Yield the edges of bins that hold rows, reach from near 0 far out, and have no rows beyond them.

        Such a bin may be any factor too wide. An interval would cover, but the value within it would mislead.
        """
        for index, (low, high) in enumerate(pairwise(self.edges.tolist()), start=1):
            near, far = sorted([abs(low), abs(high)])
            beyond = self.counts[index + 1 :] if high > 0 else self.counts[:index]
            if far > max(_VAST * near, 1e-9) and self._has_rows(self.counts[[index]]) and not self._has_rows(beyond):
                yield low, high

    def _has_rows(self, counts: Floats) -> bool:
        least = _SEEN * self.noise_sd + 1e-3
        return bool(counts.sum() > least * math.sqrt(len(counts)) or counts.max() > 1.15 * least)

    def _average(self, by_bin: Floats) -> Estimate | None:
        ones = np.ones(len(self.counts))
        return estimate_ratio(by_bin, ones, self.counts, self.noise_sd**2 * ones)

    def _binned_mean(self) -> Estimate | None:
        """Return the mean of the bins' middles. Its interval allows every row to lie at either end of its bin."""
        starts = np.append(self.edges[0], self.edges)
        ends = np.append(self.edges, self.edges[-1])
        low = self._average(starts)
        high = self._average(ends)
        if low is None or high is None:
            return None
        return between((low.value + high.value) / 2, min(*low.ends, *high.ends), max(*low.ends, *high.ends))

    def _measured_mean(self, measured: MeasuredSum) -> Estimate | None:
        sums = np.array([measured.total, measured.rows.value, measured.missing])
        variances = np.square([self.noise_sd, measured.rows.error, self.noise_sd])
        scaled = estimate_ratio(np.array([1.0, 0, 0]), np.array([0.0, 1, -1]), sums, variances)
        if scaled is None:
            return None
        return between(*(measured.centre + measured.radius * each for each in (scaled.value, *scaled.ends)))

    def _quantile(self, share: float) -> Figure:
        """Return a quantile, between the nearest edges that have significantly fewer and more rows below them."""
        below = np.cumsum(self.counts[:-1])
        total = float(self.counts.sum())
        bins_below = np.arange(1, len(self.counts))
        sds = self.noise_sd * np.sqrt((1 - share) ** 2 * bins_below + share**2 * (len(self.counts) - bins_below))
        excess, margin = below - share * total, Z * sds + 1  # definitions of a quantile differ by up to one row
        rising = (np.maximum.accumulate(excess) + np.minimum.accumulate(excess[::-1])[::-1]) / 2
        value = float(np.interp(0.0, rising, self.edges))
        lows = self.edges[(excess < -margin) & (self.edges <= value)]
        highs = self.edges[(excess > margin) & (self.edges >= value)]
        if not len(lows) or not len(highs):
            return _UNBOUNDED
        low = float(lows[-1])
        high = float(highs[0])
        own = int(np.clip(np.searchsorted(self.edges, value, "right"), 1, len(self.edges) - 1))
        widths = np.diff(self.edges)
        is_repeated = widths[own - 1] <= NARROW * widths.max() and self.counts[own] > _REPEATED * total
        return between(max(low, float(self.edges[own - 1])) if is_repeated else value, low, high)


def _unless_in(bins: list[tuple[float, float]], figure: Figure) -> Figure:
    is_inside = isinstance(figure, Estimate) and any(low < figure.value < high for low, high in bins)
    return _UNRESOLVED if is_inside else figure
