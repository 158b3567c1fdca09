"""Estimate means and quantiles from a noised histogram, with 95 % intervals for the exact value on the same rows.

The bins come from earlier rounds, and noise may have put them anywhere. Given the bins, the counts have fresh noise of
known size. So the intervals assume nothing about the bins, nor about where the rows lie within a bin. Badly placed bins
can widen an interval or cause an estimate to be withheld, but cannot make it wrong. The exception is a mean of
clipped values, whose interval must guess how far they reach (see `tails`). Sampling error is not included.

The range that the bins cover is *agreed* if the study's settings state it. Otherwise it is *learned* from the data.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

import numpy as np

from fedbucket.learners.prediction.hidden_ranges import ZERO_WIDTH, is_hidden
from fedbucket.learners.results.intervals import Estimate, Z, estimate_from_bounds, estimate_from_sd, estimate_ratio
from fedbucket.table_models.statistics.edges import NARROW
from fedbucket.table_models.statistics.tails import allow_for_tail
from fedbucket.table_models.statistics.whole_numbers import choose_whole_number
from fedbucket.tables.rows.encoding import Floats

Figure = Estimate | str
"""An estimate, or the reason why it is withheld."""

QUANTILES = (0.05, 0.25, 0.5, 0.75, 0.95)

# The reasons why a mean or a quantile is withheld.
TOO_FEW = "too few rows for this noise"
NO_ROWS = "no rows"
_UNBOUNDED = "the bins do not enclose it under this noise: agree on a range, or spend a larger ε"
_UNBOUNDED_IN_AGREED_RANGE = "the bins do not enclose it under this noise: widen the range, or spend a larger ε"
_UNRESOLVED = "the learned bins are too wide for the values: agree on a range"
_OUTSIDE = "too many rows may lie outside the learned range: agree on a range"
_ONLY_ZEROS = "the noise hides the size of any values other than 0: agree on a range"

_TOTAL_SDS = 4.0  # standard deviations of noise that the number of rows must exceed
_VAST_RATIO = 20  # a bin is "vast" if its edges differ by a larger factor: it hides the magnitude of its values
_BIN_SDS = 3.0  # bins count as occupied beyond this many standard deviations of noise
_SINGLE_BIN_FACTOR = 1.15  # raises that threshold for the fullest of several bins
_EMPTY_COUNT = 1e-3  # added to the threshold, so that without noise a rounding error does not count as rows
_NEAR_ZERO = 1e-9  # a bin that lies within this distance of 0 is never vast
# If a narrow bin holds more than this share of the rows, they are assumed to repeat one value: the bin's lower edge.
_REPEATED_SHARE = 0.2
# With a learned range, a mean is withheld if the share of clipped rows exceeds either limit.
_MAX_OUTSIDE_SHARE = 0.25  # for the share's estimate
_MAX_OUTSIDE_HIGH = 0.5  # for the upper end of its interval


class ClippedRange(NamedTuple):
    """The range to which the values of a mean were limited, and the share of the rows outside it."""

    low: float
    high: float
    outside: Estimate


@dataclass(frozen=True)
class NumberSummary:
    """The summary statistics of a numeric or date column in one group of rows.

    Attributes:
        quantiles: the quantile at each share in `QUANTILES`.
        clipped: how the values were clipped for the mean; None if they were not, or if the mean is withheld.
        sd: the sample standard deviation; None if the study does not measure it.
    """

    mean: Figure
    quantiles: Mapping[float, Figure]
    clipped: ClippedRange | None = None
    sd: Figure | None = None


class MeasuredSum(NamedTuple):
    """The noised sums from which a column's mean is computed.

    Attributes:
        total: the sum of (value − centre) / radius, with each term clipped to −1…1.
        rows: the number of rows in the group.
        missing: how many of those rows have no value in the column.
    """

    total: float
    centre: float
    radius: float
    rows: Estimate
    missing: float


def count_rows(histograms: Sequence[Floats], noise_sd: float) -> Estimate:
    """Return the number of rows: the totals of all columns' histograms, weighted by their inverse variances."""
    # Each histogram's total estimates the same number. With k bins, it has the variance k × noise_sd², and so gets the
    # weight 1/k. That weight times the total is `counts.mean()`.
    total_weight = sum(1 / len(counts) for counts in histograms)
    weighted_totals = sum(float(counts.mean()) for counts in histograms)
    rows = weighted_totals / total_weight
    return estimate_from_sd(rows, noise_sd / math.sqrt(total_weight))


def exceeds_noise(count: Estimate) -> bool:
    """Return whether a noised count is significantly above 0."""
    return count.value > max(_TOTAL_SDS * count.error, 0.5)  # it must also round to at least one row


@dataclass(frozen=True)
class BinnedColumn:
    """The histogram of the values that are not missing.

    Attributes:
        edges: shape (k,), increasing.
        counts: shape (k + 1,): below the first edge, between the edges, and from the last one on.
        noise_sd: the standard deviation of each count's noise.
        is_whole: whether all values seem to be whole numbers.
    """

    edges: Floats
    counts: Floats
    noise_sd: float
    is_whole: bool = False

    def summarise(self, measured: MeasuredSum | None = None, is_agreed: bool = False) -> NumberSummary:
        """Return the quantiles, and the mean of the values clipped to the outer edges, with an allowance for that.

        Args:
            measured: the sums for the mean, if the study has released them. Otherwise the mean comes from the bins.
            is_agreed: whether the edges come from an agreed range. The mean is then reported even if many rows lie
                outside that range.
        """
        outer_indicator = np.zeros(len(self.counts))
        outer_indicator[[0, -1]] = 1.0
        outside = self._average(outer_indicator)  # the share of the rows beyond the outer edges
        total_noise_sd = self.noise_sd * len(self.counts) ** 0.5
        rows = estimate_from_sd(float(self.counts.sum()), total_noise_sd)
        if outside is None or not exceeds_noise(rows):
            reason = TOO_FEW if self.noise_sd else NO_ROWS
            return NumberSummary(reason, dict.fromkeys(QUANTILES, reason))

        quantiles = {share: self._quantile(share, is_agreed) for share in QUANTILES}
        vast_bins = [] if is_agreed else list(self._list_vast_bins())
        quantiles = {share: _withhold_within(vast_bins, figure) for share, figure in quantiles.items()}
        if vast_bins and self._may_dominate_mean(vast_bins):
            return NumberSummary(_UNRESOLVED, quantiles)
        if self.noise_sd and not is_agreed and self._shows_only_zeros():
            return NumberSummary(_ONLY_ZEROS, quantiles)

        clipped = ClippedRange(float(self.edges[0]), float(self.edges[-1]), outside.within(0, 1))
        _, outside_high = outside.ends
        has_many_outside = outside.value > _MAX_OUTSIDE_SHARE or outside_high > _MAX_OUTSIDE_HIGH
        if measured and _is_range_widened(measured, clipped):
            # Rows outside the bins may well lie inside this wider range, so they are no reason to withhold the mean.
            clipped = _widen_range(measured, clipped)
        elif not is_agreed and has_many_outside:
            return NumberSummary(_OUTSIDE, quantiles)

        mean = self._measured_mean(measured) if measured else self._binned_mean(vast_bins)
        if mean is None:
            return NumberSummary(TOO_FEW, quantiles)
        mean = mean.within(clipped.low, clipped.high)
        # An agreed range is taken to hold all values, unless the counts show otherwise. Many rows are not a tail.
        shows_tail = self._has_rows(self.counts[[0, -1]]) and not has_many_outside
        if self.noise_sd and (shows_tail or not is_agreed):
            mean = allow_for_tail(mean, self.edges, self.counts, self.noise_sd)
        return NumberSummary(mean, quantiles, clipped)

    def _shows_only_zeros(self) -> bool:
        """Return whether only zeros stand out between the outer edges, so that a mean may clip all other values."""
        is_zero = np.array([is_hidden(low, high) for low, high in pairwise(self.edges.tolist())])
        if is_zero.all():
            return True
        inner = self.counts[1:-1]
        return bool(is_zero.any()) and not self._has_rows(inner[~is_zero])

    def _list_vast_bins(self) -> Iterator[tuple[float, float]]:
        """Yield the edges of each outermost occupied bin that spans over an order of magnitude, such as 0 to 10⁶.

        The values in such a bin could all be tiny. An interval would still cover the true value, but a point estimate
        inside the bin would mislead.
        """
        # Start at bin 1, because bin 0 lies below the first edge.
        for index, (low, high) in enumerate(pairwise(self.edges.tolist()), start=1):
            near, far = sorted([abs(low), abs(high)])
            if high > 0:
                farther_from_zero = self.counts[index + 1 :]
            else:
                farther_from_zero = self.counts[:index]
            is_vast = far > max(_VAST_RATIO * near, _NEAR_ZERO)
            this_bin = self.counts[index : index + 1]
            if is_vast and self._has_rows(this_bin) and not self._has_rows(farther_from_zero):
                yield low, high

    def _may_dominate_mean(self, bins: list[tuple[float, float]]) -> bool:
        """Return whether the values in these bins may add up to as much, in magnitude, as all others surely do.

        Otherwise the others set the scale of the mean, as balances do beside a few overdrafts.
        """
        most_within = 0.0
        least_elsewhere = 0.0
        for (low, high), rows in zip(pairwise(self.edges.tolist()), self.counts[1:-1].tolist(), strict=True):
            if (low, high) in bins:
                most_within += rows * max(-low, high)
            elif rows > _BIN_SDS * self.noise_sd:
                least_elsewhere += rows * max(low, -high, 0.0)
        return most_within >= least_elsewhere

    def _has_rows(self, counts: Floats) -> bool:
        """Return whether the bins' total is significant, or a single bin passes a stricter threshold."""
        threshold = _BIN_SDS * self.noise_sd + _EMPTY_COUNT
        is_total_significant = counts.sum() > threshold * math.sqrt(len(counts))
        return bool(is_total_significant or counts.max() > _SINGLE_BIN_FACTOR * threshold)

    def _average(self, by_bin: Floats) -> Estimate | None:
        """Return the mean over the rows of a quantity that has one value per bin; None if noise hides the rows."""
        ones = np.ones(len(self.counts))
        return estimate_ratio(by_bin, ones, self.counts, self.noise_sd**2 * ones)

    def _binned_mean(self, vast_bins: list[tuple[float, float]]) -> Estimate | None:
        """Return the mean of the bins' middles. Its interval allows every row to lie at either end of its bin."""
        # The values in the two outer bins are clipped to the outer edges, so those bins have no width.
        starts = np.append(self.edges[0], self.edges)
        ends = np.append(self.edges, self.edges[-1])
        low = self._average(starts)
        high = self._average(ends)
        if low is None or high is None:
            return None
        middle = (low.value + high.value) / 2
        interval_ends = (*low.ends, *high.ends)
        if vast_bins:  # the middles of such coarse bins lie far from their rows
            located = self._locate_rows(starts, ends, vast_bins) @ self.counts / self.counts.sum()
            middle = float(np.clip(located, min(interval_ends), max(interval_ends)))
        return estimate_from_bounds(middle, min(interval_ends), max(interval_ends))

    def _locate_rows(self, starts: Floats, ends: Floats, vast_bins: list[tuple[float, float]]) -> Floats:
        """Return a likely mean of each bin's values, if they thin out away from 0.

        The harmonic mean of the edges is exact for a Pareto tail of index 2, and near the middle of a narrow bin.
        """
        locations = (starts + ends) / 2
        for index, (low, high) in enumerate(zip(starts.tolist(), ends.tolist(), strict=True)):
            if low * high > 0:
                locations[index] = 2 * low * high / (low + high)
            elif (low, high) in vast_bins:
                locations[index] = 0.0
        # Noise in the empty bins far out must not move the mean.
        first, last = np.flatnonzero(self.counts > _BIN_SDS * self.noise_sd)[[0, -1]]
        return np.asarray(np.clip(locations, starts[first], ends[last]))

    def _measured_mean(self, measured: MeasuredSum) -> Estimate | None:
        """Return the mean from the sum of the scaled values; None if noise hides the number of values."""
        sums = np.array([measured.total, measured.rows.value, measured.missing])
        variances = np.square([self.noise_sd, measured.rows.error, self.noise_sd])
        numerator_weights = np.array([1.0, 0, 0])  # total
        denominator_weights = np.array([0.0, 1, -1])  # rows − missing
        scaled = estimate_ratio(numerator_weights, denominator_weights, sums, variances)
        if scaled is None:
            return None
        mean, low, high = (measured.centre + measured.radius * value for value in (scaled.value, *scaled.ends))
        return estimate_from_bounds(mean, low, high)

    def _quantile(self, share: float, is_agreed: bool) -> Figure:
        """Return a quantile, or why it is withheld.

        Its interval runs between the nearest edges that have significantly less, and significantly more, than `share`
        of the rows below them.
        """
        below = np.cumsum(self.counts[:-1])
        total = float(self.counts.sum())
        bins_below = np.arange(1, len(self.counts))
        bins_above = len(self.counts) - bins_below
        # An edge's `excess` is how many more rows lie below it than below the quantile. It equals (1 − share) × rows
        # below − share × rows above. Every bin has independent noise, which gives the excess these standard deviations.
        variance_factors = (1 - share) ** 2 * bins_below + share**2 * bins_above
        sds = self.noise_sd * np.sqrt(variance_factors)
        excess = below - share * total
        margin = Z * sds + 1  # add one row, by which definitions of a quantile can differ

        # The quantile is where the excess crosses 0. Noise can cause several crossings, so make the excess monotone
        # first, by averaging its upper and lower monotone envelopes.
        upper_envelope = np.maximum.accumulate(excess)
        lower_envelope = np.minimum.accumulate(excess[::-1])[::-1]
        rising = (upper_envelope + lower_envelope) / 2
        value = float(np.interp(0.0, rising, self.edges))

        lows = self.edges[(excess < -margin) & (self.edges <= value)]
        highs = self.edges[(excess > margin) & (self.edges >= value)]
        if not len(lows) or not len(highs):
            return _UNBOUNDED_IN_AGREED_RANGE if is_agreed else _UNBOUNDED
        low = float(lows[-1])
        high = float(highs[0])

        # Find the inner bin that holds the value. Bin i lies between the edges i − 1 and i.
        bin_index = int(np.clip(np.searchsorted(self.edges, value, "right"), 1, len(self.edges) - 1))
        widths = np.diff(self.edges)
        is_narrow = widths[bin_index - 1] <= NARROW * widths.max()
        whole = choose_whole_number(value, self.edges[bin_index - 1], self.edges[bin_index])
        if not is_agreed and abs(value) < ZERO_WIDTH and low <= 0 <= high:
            value = 0.0
        elif self.is_whole and low <= whole <= high:
            value = whole
        elif is_narrow and self.counts[bin_index] > _REPEATED_SHARE * total:
            # A narrow bin with many rows probably holds one repeated value, so report its lower edge.
            value = max(low, float(self.edges[bin_index - 1]))  # stay within the interval
        return estimate_from_bounds(value, low, high)


def _is_range_widened(measured: MeasuredSum, bin_range: ClippedRange) -> bool:
    """Return whether the mean's values were clipped to a range over twice as wide as the range of the bins.

    The two ranges are normally equal, but a study without noise widens a learned range for the mean.
    """
    clipping_width = 2 * measured.radius
    bins_width = bin_range.high - bin_range.low
    return clipping_width > 2 * bins_width


def _widen_range(measured: MeasuredSum, bin_range: ClippedRange) -> ClippedRange:
    """Return the mean's wider range. The share of the rows outside it is at most the share outside the bins."""
    _, most_outside = bin_range.outside.ends
    return ClippedRange(
        low=measured.centre - measured.radius,
        high=measured.centre + measured.radius,
        outside=estimate_from_bounds(0.0, 0.0, most_outside),
    )


def _withhold_within(bins: list[tuple[float, float]], figure: Figure) -> Figure:
    """Withhold an estimate that lies inside one of these bins. Any other figure is returned unchanged."""
    if not isinstance(figure, Estimate):
        return figure
    is_inside = any(low < figure.value < high for low, high in bins)
    return _UNRESOLVED if is_inside else figure
