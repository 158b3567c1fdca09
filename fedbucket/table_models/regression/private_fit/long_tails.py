"""How version 3 of a private regression allows for a long tail in its response. This costs no further budget.

The sites clip the *score* of each *unit* (a row or a person): the gradient of its log-likelihood. `ClippedNewton`,
which calls this module, chooses the clipping threshold from a noised histogram of the score norms. The *whitening* is a
linear map that decorrelates the scores, and the *meat* is Σ score·scoreᵀ. *Early* rounds approach the solution, and
*late* rounds are averaged into the estimate. A *level* is one value of a categorical input.

A long tail spreads over histogram bins whose counts are each smaller than the noise. A threshold that follows only the
visible bins would clip the tail, which shifts the estimates and also narrows their intervals. So the tail's end is
predicted from the residuals' variance and the number of clipped units. The threshold is raised to nearly cover a
typical row at that end. Rows of a rare level have larger whitened scores and may still be clipped, so that level's
variance is increased.

A handful of outliers beyond the predicted end shows in no noised count, yet can dominate the pooled fit. Only the
agreed bounds limit them, so every term's variance allows for outliers up to those bounds.

The constants are calibrated on `benchmarks.tables.skewed_tables.SKEWED_DEVELOPMENT`, not derived.
"""

from dataclasses import dataclass
from functools import cached_property

import numpy as np

from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Table
from fedbucket.protocol.settings.tables.regression import TAIL_VERSION
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.private_fit.clipped_sums import ClippedSums
from fedbucket.table_models.regression.private_fit.state import ClippedState
from fedbucket.table_models.sums.learner import State
from fedbucket.tables.rows.encoding import Floats

IGNORED_TAIL = Notice(
    "biased-method",
    "This study uses the private method of version 2.",
    "If the outcome has a long tail, as lengths of stay and costs do, its intervals can miss the pooled estimate.",
    "Repeat it as a new study.",
)

_NOISE_MARGIN_SDS = 2.0  # this many standard deviations of noise are subtracted from the count of clipped units
_CLIPPED_NORM = 3.5  # the assumed score norm of a clipped unit, as a multiple of the threshold
# If the count of clipped units exceeds this many standard deviations of noise, the early rounds have probably fitted
# only the many responses of 0. The clipped norms are then assumed to be larger.
_MANY_CLIPPED_SDS = 5.0
_COLLAPSED_SHARE = 0.15  # if a larger share of the units is clipped, the histogram says nothing about the tail
_TINY_THRESHOLD = 0.005  # a threshold below this share of the score norm at the bound is uninformative too
_TAIL_SCALES = 20.0  # the tail reaches at most this multiple of a gamma distribution's scale; see `_largest_residual`
_TAIL_DEVIATIONS = 13.0  # the tail reaches at most this many standard deviations
_MIN_RANGE_SHARE = 0.3  # a Gaussian response's tail reaches at least this share of the distance to the bound
_THRESHOLD_SHARE = 0.75  # the smallest threshold, as a share of a typical row's score norm at the tail's end
_UNUSUAL_NORM_RATIO = 2.0  # an unusual row's score norm divided by a typical row's, with both responses at the bound
# A unit's score and its contribution to the meat have one joint norm bound. If the score exceeds this share of the
# threshold, the contribution to the meat is scaled down to fit.
_UNSCALED_SHARE = 0.5
_SURPLUS_FACTOR = 6.0  # multiplies the amount by which a level's meat exceeds the mean over all directions
_MODERATE_EXCESS = 3.0  # a moderate outlier is assumed to lose at most this multiple of the threshold

# The number of rows that noise is assumed to hide, per standard deviation of the noise.
_UNSEEN_ROWS = 1.25  # in a level, at the tail's end
_ROWS_AT_BOUND = 0.6  # extreme outliers, at the agreed bound
_MODERATE_OUTLIERS = 3.0  # moderate outliers, short of that bound


@dataclass(frozen=True)
class _FittedResponse:
    """The fitted mean and variance of the response, and the mean's distance from the agreed bounds."""

    sums: ClippedSums
    state: State

    @property
    def norm_at_bound(self) -> float:
        """The whitened score norm of a typical row whose response is at the farther bound."""
        return self._distance_to_bound * self._norm_per_residual

    @property
    def _norm_per_residual(self) -> float:
        """The whitened score norm of a typical row whose residual is 1."""
        # After whitening, a residual of √variance gives a squared norm of about 1 per parameter.
        return float(np.sqrt(self.sums.parameters / self._variance))

    @cached_property
    def _intercept_information(self) -> Floats:
        """The intercept's row of the Fisher information matrix.

        That matrix is the mean of v·x·xᵀ, where x holds an observation's terms and v is its variance under the model.
        The intercept is the last parameter, and its term is always 1. So its row is the mean of v·x, and ends with the
        mean of v.

        The whitening W is learned so that W·information·Wᵀ is the identity, which gives information = (WᵀW)⁻¹.
        """
        whitening = ClippedState(self.state).whitening
        return np.asarray(np.linalg.inv(whitening.T @ whitening)[-1])

    @property
    def _variance(self) -> np.float64:
        """The response's mean variance at a dispersion of 1. For a Gaussian response, it is therefore about 1."""
        variance: np.float64 = np.float64(self._intercept_information[-1])
        return variance

    @property
    def _distance_from_middle(self) -> float:
        """How far a Gaussian response's mean is from the middle of its range, which is −1 to 1."""
        # Dividing by the variance leaves the terms' means, and the model's prediction at those is the mean response.
        mean = float(self._intercept_information @ ClippedState(self.state).point / self._variance)
        return min(abs(mean), 1 - 1e-6)  # below 1, because `_largest_residual` divides by 1 minus this distance

    @property
    def _distance_to_bound(self) -> float:
        if self.sums.design.table.family == "gaussian":
            return 1 + self._distance_from_middle
        return self.sums.largest_response  # a count's agreed upper bound


@dataclass(frozen=True)
class LongTail(_FittedResponse):
    """The tail of the residuals, as the last histogram shows it.

    Attributes:
        rows: the estimated number of units.
        squares: the sum of the squared score norms that the histogram shows below the early rounds' threshold.
        clipped: the noised count of the units beyond that threshold.
        noise_sd: the standard deviation of that count's noise.
    """

    rows: float
    squares: float
    clipped: float
    noise_sd: float

    @property
    def least_threshold(self) -> float:
        """The threshold below which clipping would bias every term.

        The clipped units are extrapolated as a Pareto tail of index 2. If k units exceed the early threshold t, then
        k·(t/x)² exceed x. That tail ends at t·√k, which only one unit is expected to exceed, or at the largest norm
        that the agreed bound allows.
        """
        extrapolated = self._early_threshold * np.sqrt(self._clearly_clipped)
        at_tail_end = _THRESHOLD_SHARE * self._largest_residual * self._norm_per_residual
        largest_norm = _UNUSUAL_NORM_RATIO * self.norm_at_bound
        return float(max(at_tail_end, min(extrapolated, largest_norm)))

    def find_excess(self, threshold: float) -> Floats:
        """Return, for each slope, how much score a row of that level loses to clipping at the tail's end.

        The result is in multiples of `threshold`. All of the norm beyond `_UNSCALED_SHARE` counts as lost, because the
        row's contribution to the meat is scaled down from there on. The result is 0 for a numeric term.
        """
        design = self.sums.design
        # A *balanced* indicator is standardised as if all levels were equally frequent (`Design.balanced_matrix`).
        # Its *jump* is the change in its value when the plain indicator goes from 0 to 1.
        term_jumps = np.where(design.has_number, 0.0, np.diag(design.from_balanced()))
        slope_jumps = term_jumps[1:]  # the intercept is the first term
        slope_whitening = ClippedState(self.state).whitening[:, :-1]  # but it is the last parameter
        whitened_jumps = slope_whitening * slope_jumps  # shape (parameters, slopes)
        squared_jumps = np.square(whitened_jumps).sum(axis=0)

        # A level's *leverage* is the squared whitened score that its indicator gives to a row whose residual is 1.
        # If the level has a share p of the rows, then in units of 1 / variance:
        #     squared jump = 1/p + 1/(1 − p)        leverage = 1/p − 1
        # The difference is 3 at p = ½, and falls to 2 for a rare level. As an approximation, use 3 for every level.
        leverages = squared_jumps - 3 / self._variance
        norms = self._largest_residual * np.sqrt(np.maximum(leverages, 0))
        return np.asarray(np.maximum(norms / threshold - _UNSCALED_SHARE, 0))

    @property
    def _early_threshold(self) -> float:
        return ClippedState(self.state).caps.score

    @property
    def _clearly_clipped(self) -> float:
        return max(self.clipped - _NOISE_MARGIN_SDS * self.noise_sd, 0.0)

    @property
    def _has_collapsed(self) -> bool:
        """Whether the early rounds may have fitted only one very frequent response, such as 0, and clipped the rest."""
        is_tiny = self._early_threshold < _TINY_THRESHOLD * self.norm_at_bound
        return is_tiny or self._clearly_clipped > _COLLAPSED_SHARE * self.rows

    @cached_property
    def _largest_residual(self) -> float:
        """The predicted residual at the tail's end.

        It is the smallest of three limits: the distance to the agreed bound, a multiple of the standard deviation, and
        a multiple of the scale of a gamma distribution (variance / mean). For a Gaussian response, that mean is
        measured from the nearer bound. For a count, only the variance in excess of the Poisson variance is used. The
        scale is therefore small if the response is not skewed.
        """
        if self._has_collapsed:
            return self._distance_to_bound
        # The clipped norms are unknown. Assume a multiple of the threshold, and a larger one if many units are clipped.
        clipped_ratio = max(self.clipped / (_MANY_CLIPPED_SDS * self.noise_sd), 1)
        clipped_norm = _CLIPPED_NORM * self._early_threshold * np.square(clipped_ratio)
        all_squares = float(self.squares + self._clearly_clipped * np.square(clipped_norm))
        # At a dispersion of 1, a unit's whitened score has a mean square of about 1 per parameter.
        dispersion = all_squares / self.rows / self.sums.parameters

        by_variance = float(_TAIL_DEVIATIONS * np.sqrt(dispersion * self._variance))
        if self.sums.design.table.family != "gaussian":
            by_scale = _TAIL_SCALES * max(dispersion - 1, 0)
            return min(self._distance_to_bound, by_scale, by_variance)
        # A Gaussian response's variance is its dispersion. The divisor is the mean's distance from the nearer bound.
        by_scale = _TAIL_SCALES * dispersion / (1 - self._distance_from_middle)
        predicted = min(self._distance_to_bound, by_scale, by_variance)
        return max(predicted, _MIN_RANGE_SHARE * self._distance_to_bound)


def estimate_clipped_covariance(sums: ClippedSums, state: State, meat: Floats, noise_sd: float) -> Floats:
    """Return the covariance of the whitened score that clipping may have removed.

    Args:
        noise_sd: the noise in the mean of the late rounds' totals, to which one row or person adds at most 1.
    """
    return _estimate_level_tails(state, meat, noise_sd) + _estimate_outliers(sums, state, noise_sd)


def _estimate_outliers(sums: ClippedSums, state: State, noise_sd: float) -> Floats:
    """Return the meat that clipping removes from outliers too few to show in the noise, spread over all directions."""
    threshold = ClippedState(state).caps.score
    # An outlier loses the part of its score norm that the meat does not count in full.
    at_bound = np.maximum(_FittedResponse(sums, state).norm_at_bound - _UNSCALED_SHARE * threshold, 0)
    moderate = np.minimum(at_bound, _MODERATE_EXCESS * threshold)
    # For both kinds of outlier, multiply the number of hidden rows, which grows with the noise, by the squared loss.
    squares_at_bound = _ROWS_AT_BOUND * np.square(at_bound)
    moderate_squares = _MODERATE_OUTLIERS * np.square(moderate)
    squares = noise_sd * (squares_at_bound + moderate_squares)
    return np.asarray(squares / sums.parameters * np.eye(sums.parameters))


def _estimate_level_tails(state: State, meat: Floats, noise_sd: float) -> Floats:
    """Return the covariance of the score that the levels may have lost at the tail's end.

    A level whose measured scores vary more than the average has a longer tail of its own, and loses more.
    """
    fit = ClippedState(state)
    excess = fit.excess  # the stored result of `LongTail.find_excess`
    directions = fit.whitening[:, : len(excess)]  # shape (parameters, slopes)
    directions = directions / np.linalg.norm(directions, axis=0)
    # Noise may hide `_UNSEEN_ROWS` × noise_sd rows of a level, each of which loses `excess` times the threshold.
    threshold = fit.caps.score
    below_noise = np.square(_UNSEEN_ROWS * threshold * noise_sd * excess)
    level_meats = np.diag(directions.T @ meat @ directions)
    mean_meat = np.trace(meat) / len(meat)
    surplus = np.maximum(level_meats - mean_meat, 0)
    # The surplus counts only as far as the level is clipped: not at all without an excess, and fully from 1 on.
    variances = below_noise + _SURPLUS_FACTOR * np.minimum(excess, 1) * surplus
    return np.asarray((directions * variances) @ directions.T)


def ignores_tail(table: Table) -> bool:
    """Return whether a private fit's response may have a long tail for which its version does not allow."""
    return ClippedSums(Design(table)).may_have_tail and table.regression.version < TAIL_VERSION
