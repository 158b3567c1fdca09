"""The round that counts positive amounts by their order of magnitude, and the parent's estimates from those counts.

An *amount* is a value of a non-negative target, such as a cost. A *cap* limits each amount before it is summed.

Earlier rounds estimate each numeric column's range. They share their privacy budget among those columns, so their noise
can hide the few positive values of a target that is mostly 0. This round spends its budget on the target alone, so that
the target's scale and the later caps have the right size.
"""

import math
from statistics import NormalDist
from typing import NamedTuple

import numpy as np

from fedbucket.table_models.sums.learner import State, Total
from fedbucket.table_models.sums.link import measure_tweedie_loss
from fedbucket.tables.rows.encoding import Floats

MAGNITUDES = "magnitudes"  # the kind of this round in the plan
CENTRES = 2.0 ** np.arange(-40, 61)  # the geometric centre of each bin
_EDGES = math.sqrt(2) * CENTRES[:-1]  # the geometric mean of each two neighbouring centres
_WINDOW_BINS = 5  # bins that are added up to find the bulk of the amounts
_MAX_EXTENSION_BINS = 5  # how far a run of occupied bins may be extended on each side

# A count is significant if it exceeds this many standard deviations of noise.
_SIGNIFICANT_WINDOW_SDS = 4.0  # for a window of bins
_SIGNIFICANT_BIN_SDS = 5.0  # for a single bin anywhere
_SIGNIFICANT_NEIGHBOUR_SDS = 1.5  # for a bin beside an occupied one

_MIN_NOISE_SD = 1e-3  # in rows: a floor for the noise's standard deviation, which is 0 without DP
_MAX_LOG_MEAN = 200.0  # keeps `math.exp` from overflowing
_TINY = 1e-100  # keeps a divisor, or the argument of a logarithm, above 0

# `_fit_log_normal_tail` uses two quantiles of the positive amounts: the *top*, and the lower *shoulder*.
_ROWS_ABOVE_TOP_SDS = 3  # the number of rows above the top, in standard deviations of a count's noise
_SHARE_ABOVE_TOP_LIMITS = (0.001, 0.2)
_MAX_SHARE_ABOVE_SHOULDER = 0.6
_OUTLIER_CAP = 4  # for the mean and the variance, each amount is capped at this multiple of the top
_HIDDEN_TAIL_FACTOR = 1.5  # a tail is assumed to have this many times its counted rows, as noise hides its last bins
_MIN_LOG_SD = 0.2  # the standard deviation of the logarithms within one bin

_MIN_POSITIVE_SHARE = 0.02  # the fit divides by this share to get its first clipping threshold
_MAX_DISPERSION = 5.0
_CAP_STEPS = 20  # the number of candidates that `choose_cap` compares
_SMALLEST_CAP = 3.0  # as a multiple of the mean amount
# As a multiple of the mean amount. Exact sums are capped too, so that secure aggregation cannot overflow.
LARGEST_CAP = 1e4
_TAIL_CAUTION = 3.0  # real tails can hold several times as much of the total as a log-normal one
_NORMAL = NormalDist()


class Amounts(NamedTuple):
    """A rough description of the target, in its own unit.

    Attributes:
        deviation: the standard deviation.
        positive_share: the share of the rows whose target is above 0.
        top: a value that few rows exceed.
        log_median, log_sd: the parameters of a log-normal distribution that matches the amounts' upper tail.
        dispersion: the variance divided by the mean Tweedie deviance. A long tail raises it above 1.
    """

    mean: float
    deviation: float
    positive_share: float
    top: float
    log_median: float
    log_sd: float
    dispersion: float

    @classmethod
    def from_state(cls, state: State) -> "Amounts":
        """Return the description in a global model."""
        return cls(*state["amounts.description"].tolist())

    def estimate_lost_share(self, cap: float) -> float:
        """Return the share of the total that a cap on each amount removes, if the tail is log-normal."""
        log_sd = max(self.log_sd, _MIN_LOG_SD)
        cap_z_score = (math.log(max(cap, _TINY)) - self.log_median) / log_sd
        log_normal_mean = math.exp(min(self.log_median + log_sd**2 / 2, _MAX_LOG_MEAN))
        rows_share_above_cap = _NORMAL.cdf(-cap_z_score)
        amount_share_above_cap = _NORMAL.cdf(log_sd - cap_z_score)  # those rows' share of the total amount
        # E[max(amount − cap, 0)] of a log-normal amount.
        excess = log_normal_mean * amount_share_above_cap - cap * rows_share_above_cap
        lost_per_row = max(self.positive_share * excess, 0.0)
        # The total is what the cap keeps plus what it removes. The estimated mean stands in for the part that is kept.
        kept_per_row = max(self.mean, _TINY)
        return lost_per_row / (lost_per_row + kept_per_row)

    def choose_cap(self, mean: float, rows_per_noise: float, noise_limits: tuple[float, float]) -> float:
        """Return the cap on each amount that best balances a sum's noise against the bias from capping.

        Args:
            mean: the newest estimate of the mean amount.
            rows_per_noise: the number of summed rows, divided by the standard deviation that the noise would have at a
                cap of 1.
            noise_limits: the lowest and highest noise level to consider, as fractions of the total amount.
        """

        def find_cap(noise_share: float) -> float:
            # The noise's share of the total is cap / (mean × rows_per_noise). Solve that for the cap.
            return mean * min(max(noise_share * rows_per_noise, _SMALLEST_CAP), LARGEST_CAP)

        def estimate_error(noise_share: float) -> float:
            lost_share = self.estimate_lost_share(find_cap(noise_share))
            return math.hypot(noise_share, _TAIL_CAUTION * lost_share)

        noise_shares = np.linspace(*noise_limits, _CAP_STEPS).tolist()
        best_share = min(noise_shares, key=estimate_error)
        return find_cap(best_share)


def count_magnitudes(amounts: Floats, weights: Floats) -> Floats:
    """Return a client's histogram. A row adds its weight to one bin, or nothing if its amount is 0."""
    bins = np.searchsorted(_EDGES, amounts)
    positive_weights = np.where(amounts > 0, weights, 0.0)
    return np.asarray(np.bincount(bins, positive_weights, minlength=len(CENTRES)), np.float64)


def denoise_magnitudes(total: Total) -> Floats:
    """Return the counts of the bins that hold rows, and 0 for the others. All are 0 if noise hides the amounts."""
    counts = total.values
    noise_sd = max(total.noise_sd, _MIN_NOISE_SD)
    windows = np.convolve(counts, np.ones(_WINDOW_BINS), "same")  # the sum of the window around each bin
    is_occupied = counts > _SIGNIFICANT_BIN_SDS * noise_sd
    is_plausible = counts > _SIGNIFICANT_NEIGHBOUR_SDS * noise_sd
    # A window adds up independent bins, so its noise is √bins times that of one bin.
    if windows.max() > _SIGNIFICANT_WINDOW_SDS * math.sqrt(_WINDOW_BINS) * noise_sd:
        distances = np.abs(np.arange(len(counts)) - windows.argmax())
        in_fullest_window = distances <= _WINDOW_BINS // 2
        is_occupied |= is_plausible & in_fullest_window
    # Extend the occupied bins to their plausible neighbours, by one bin per iteration.
    for _ in range(_MAX_EXTENSION_BINS):
        has_occupied_neighbour = np.convolve(is_occupied, np.ones(3), "same") > 0
        is_occupied |= is_plausible & has_occupied_neighbour
    return np.where(is_occupied, counts, 0.0)


def describe_amounts(counts: Floats, rows: float, noise_sd: float) -> Amounts:
    """Describe the target of `rows` rows, from a histogram of its positive values with at least one occupied bin."""
    log_top, log_median, log_sd = _fit_log_normal_tail(counts, noise_sd)

    # Compute the moments. Element 0 stands for the rows whose target is 0.
    positives = float(counts.sum())
    values = np.append(0.0, np.minimum(CENTRES, _OUTLIER_CAP * math.exp(log_top)))
    zero_rows = max(rows - positives, 0.0)  # noise can make `positives` exceed `rows`
    shares = np.append(zero_rows, counts) / max(rows, positives)
    mean = float(shares @ values)
    # The variance and the deviance are those of value / mean. `_MIN_LOG_SD` adds the spread within a bin.
    relative_deviations = values / mean - 1
    variance = float(shares @ relative_deviations**2) + _MIN_LOG_SD**2
    log_predictions = np.zeros(len(values))  # predict the mean, which is 1 in these units
    losses, _, _ = measure_tweedie_loss(log_predictions, values / mean)
    deviance = 2 * float(shares @ losses) + _MIN_LOG_SD**2  # Tweedie's loss is half the deviance
    return Amounts(
        mean=mean,
        deviation=mean * math.sqrt(variance),
        positive_share=max(1 - float(shares[0]), _MIN_POSITIVE_SHARE),
        top=math.exp(log_top),
        log_median=log_median,
        log_sd=log_sd,
        dispersion=float(np.clip(variance / deviance, 1.0, _MAX_DISPERSION)),
    )


def _fit_log_normal_tail(counts: Floats, noise_sd: float) -> tuple[float, float, float]:
    """Fit a log-normal distribution to the histogram's upper tail, and return (log_top, log_median, log_sd).

    The fit solves log(quantile) = log_median + z·log_sd at two quantiles. The *top* is a high quantile with enough rows
    above it to stand out from the noise. The *shoulder* is a lower one.
    """
    rows_above_top = _ROWS_ABOVE_TOP_SDS * noise_sd
    share_above_top = float(np.clip(rows_above_top / float(counts.sum()), *_SHARE_ABOVE_TOP_LIMITS))
    # A heuristic that keeps the two quantiles well apart: with 1 % above the top, 20 % lie above the shoulder.
    share_above_shoulder = min(2 * math.sqrt(share_above_top), _MAX_SHARE_ABOVE_SHOULDER)
    log_top = _find_log_quantile(counts, 1 - share_above_top)
    log_shoulder = _find_log_quantile(counts, 1 - share_above_shoulder)

    assumed_share_above_top = _HIDDEN_TAIL_FACTOR * share_above_top
    top_z_score = _NORMAL.inv_cdf(1 - assumed_share_above_top)
    shoulder_z_score = _NORMAL.inv_cdf(1 - share_above_shoulder)
    log_sd = max((log_top - log_shoulder) / (top_z_score - shoulder_z_score), _MIN_LOG_SD)
    log_median = log_top - top_z_score * log_sd
    return log_top, log_median, log_sd


def _find_log_quantile(counts: Floats, share: float) -> float:
    """Return the logarithm of a quantile, with the logarithms spread evenly within each bin."""
    cumulative = np.cumsum(counts)
    rank = share * cumulative[-1]
    index = int(np.searchsorted(cumulative, rank))
    share_above = (cumulative[index] - rank) / counts[index]  # the share of this bin's rows above the quantile
    log_bin_width = math.log(2)
    widths_from_centre = 0.5 - share_above  # half a width up to the bin's edge, and `share_above` of a width back
    log_centre = math.log(CENTRES[index])
    return float(log_centre + log_bin_width * widths_from_centre)
