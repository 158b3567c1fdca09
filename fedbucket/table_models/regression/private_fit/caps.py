"""Choose the caps of a private regression: the bounds on what one unit, a row or a person, adds to a sum.

The cap on a unit's *score*, the gradient of its log-likelihood, is the clipping threshold. A low threshold biases the
fit, and a high one needs more noise. The coordinator chooses it from a noised histogram of the scores' norms, so the
choice costs no further privacy budget. `clipped_newton` defines the whitening, the meat, and the early and late rounds.

Throughout, `rows` is the estimated number of units, and `variance` is the mean variance of their responses under the
model. `EDGES` has the upper edge of each bin of a histogram. Standard deviations of noise are for a cap of 1.

The constants are heuristics. They affect the fit's accuracy, but not its privacy.
"""

import math
from dataclasses import dataclass

import numpy as np

from fedbucket.table_models.regression.private_fit.clipped_sums import EDGES, ClippedSums
from fedbucket.table_models.regression.private_fit.long_tails import LongTail
from fedbucket.table_models.regression.private_fit.state import Caps, ClippedState
from fedbucket.table_models.sums.learner import State, Total
from fedbucket.tables.rows.encoding import Floats

# A margin is the clipping threshold divided by the largest score norm that a histogram clearly shows. The threshold
# starts at the early or late margin, and is raised until the noise is a tolerated share of the sampling error. It stops
# at the largest margin, so that the noise still vanishes as ε grows.
_EARLY_MARGIN = 1.5
LATE_MARGIN = 2.5
_LARGEST_MARGIN = 8.0
_LATE_TOLERATED_NOISE = 0.7
_EARLY_TOLERATED_NOISE = _LATE_TOLERATED_NOISE / 2

MEASUREMENTS_SHARE = 0.62  # the late rounds' share of the fit's budget
_MEAT_CAP_SHARE = 0.35  # the cap on a unit's squared score, as a share of the squared threshold
_RARE_EVENT_TAIL = 1.5  # a large score norm among rows with a rare event, as a multiple of their typical norm
_SMALLEST_FALL = 1e-9  # keeps a divisor above 0

# A histogram's bin is plausibly or clearly occupied if its count exceeds this many standard deviations of noise.
_PLAUSIBLE_SDS = 2
_CLEAR_SDS = 3

# If the expected noise in the linear predictors exceeds `LARGEST_NOISE`, a logistic or survival fit gives no intervals.
# It then clips harder and shrinks its coefficients, so that it still predicts well.
LARGEST_NOISE = 0.55
_SHRUNK_THRESHOLD = 0.8  # the threshold of such a fit, as a share of the score norm of a row with an event


@dataclass(frozen=True)
class CapChooser:
    """Chooses the caps for the clipped sums of one fit.

    Attributes:
        noise_sd: the standard deviation of the noise in a total that spent the whole budget of the fit.
    """

    sums: ClippedSums
    noise_sd: float

    def choose_caps(self, state: State, histogram: Total, next_sd: float, is_late: bool) -> dict[str, Floats]:
        """Return the caps for the rounds up to the next histogram.

        Args:
            next_sd: the standard deviation of the noise in the mean of those rounds' totals.
            is_late: whether those rounds are the late rounds.
        """
        if not (is_late and self.sums.may_have_tail):
            threshold = self._choose_threshold(state, histogram, next_sd, is_late)
            return {"fit.caps": self._complete_caps(state, threshold, next_sd)}

        # Raise the late rounds' threshold to allow for a long tail. This histogram's last bin counts all clipped units,
        # so read it separately from the bins of norms.
        with_empty_last_bin = np.append(histogram.values[:-1], 0)
        unclipped = Total(with_empty_last_bin, histogram.noise_sd)
        _, sum_of_squares = _read_histogram(unclipped)
        rows = ClippedState(state).scale.rows
        clipped_count = histogram.values[-1]
        tail = LongTail(self.sums, state, rows, sum_of_squares, clipped=clipped_count, noise_sd=histogram.noise_sd)
        threshold = max(self._choose_threshold(state, unclipped, next_sd, is_late), tail.least_threshold)
        # "fit.excess" records, for each slope, how much score the clipping may still remove from the tail.
        return {"fit.caps": self._complete_caps(state, threshold, next_sd), "fit.excess": tail.find_excess(threshold)}

    def is_too_noisy(self, state: State) -> bool:
        """Return whether there are too few rows or events for intervals at this noise level (see `LARGEST_NOISE`)."""
        rows, variance = ClippedState(state).scale
        parameters = self.sums.parameters
        if self.sums.design.table.family not in ("binomial", None):  # None is a survival model
            return False
        # A linear predictor adds up the independent errors of all coefficients.
        predictor_noise = expected_error(parameters, rows, variance, self.noise_sd) * np.sqrt(parameters)
        return bool(predictor_noise > LARGEST_NOISE)

    def _choose_threshold(self, state: State, histogram: Total, next_sd: float, is_late: bool) -> float:
        """Return the clipping threshold, given a histogram of the score norms."""
        rows, variance = ClippedState(state).scale
        parameters = self.sums.parameters
        family = self.sums.design.table.family
        if self.is_too_noisy(state):
            # A rare event has a residual near 1, and so a whitened score norm of about √(parameters / variance).
            return float(_SHRUNK_THRESHOLD * np.sqrt(parameters / variance))

        largest_norm, sum_of_squares = _read_histogram(histogram)
        # Estimate the dispersion from the scores. Only a Gaussian model may have a dispersion below 1.
        min_dispersion = 0.0 if family == "gaussian" else 1.0
        # At a dispersion of 1, a unit's whitened score has a mean square of about 1 per parameter.
        dispersion = max(sum_of_squares / rows / parameters, min_dispersion)
        # Rare events may not show in the histogram, so assume at least the norm that their scores should reach.
        if family in ("binomial", None):  # None is a survival model
            largest_norm = max(largest_norm, _expected_tail(parameters, rows, variance))

        margin = LATE_MARGIN if is_late else _EARLY_MARGIN
        tolerated_noise = _LATE_TOLERATED_NOISE if is_late else _EARLY_TOLERATED_NOISE
        # In each direction, the score has the sampling error √(dispersion × rows) and the noise threshold × next_sd.
        affordable_threshold = tolerated_noise * np.sqrt(dispersion * rows) / next_sd
        return float(np.clip(affordable_threshold, margin * largest_norm, _LARGEST_MARGIN * largest_norm))

    def _complete_caps(self, state: State, threshold: float, next_sd: float) -> Floats:
        """Return the `Caps` that go with a clipping threshold."""
        rows = ClippedState(state).scale.rows
        information_cap = _choose_information_cap(self.sums.parameters, rows, next_sd)

        # With little noise, the threshold is set far beyond most scores, so the meat gets a lower share of its square.
        meat_share = _MEAT_CAP_SHARE * min(1, next_sd)
        meat_cap = meat_share * np.square(threshold)
        return np.array(Caps(threshold, information_cap, meat_cap))


def _choose_information_cap(parameters: int, rows: float, next_sd: float) -> float:
    """Return the cap on a unit's information. A higher cap scales down fewer units, but adds noise in proportion."""
    # The noise's largest eigenvalue is about cap × next_sd × √(2·parameters), and the information's is about `rows`.
    # At the affordable cap, the noise is half of the information.
    affordable_cap = rows / (2 * next_sd * np.sqrt(2 * parameters))

    typical_trace = parameters  # of one unit's whitened information
    smallest_cap = 2 * typical_trace
    generous_cap = 8 * typical_trace
    if affordable_cap > generous_cap:
        # Go only as far as the geometric mean of the two caps, so that the noise still vanishes as ε grows.
        return float(np.sqrt(generous_cap * affordable_cap))
    return float(max(smallest_cap, affordable_cap))


def expected_error(parameters: int, rows: float, variance: float, noise_sd: float) -> float:
    """Return the expected standard deviation of the privacy noise in a coefficient.

    This assumes rare events, and an input that is standardised, uncorrelated with the others and free of outliers.
    """
    threshold = LATE_MARGIN * _expected_tail(parameters, rows, variance)
    # The late rounds' mean score has the noise threshold × noise_sd / √MEASUREMENTS_SHARE. Dividing by `rows` gives a
    # whitened step, and dividing by √variance undoes the whitening.
    return threshold * noise_sd / math.sqrt(MEASUREMENTS_SHARE * variance) / rows


def typical_tail(parameters: int, variance: float) -> float:
    """Return a large whitened score norm for a row with a rare event. `variance` is the responses' mean variance."""
    return float(_RARE_EVENT_TAIL * np.sqrt(parameters / variance))


def _expected_tail(parameters: int, rows: float, variance: float) -> float:
    """Return `typical_tail`, limited for very rare events.

    The whitened information is about `rows` in each direction, so a single score of norm √rows would account for all
    of it. The limit is half of that norm.
    """
    return min(typical_tail(parameters, variance), float(np.sqrt(rows)) / 2)


def _read_histogram(histogram: Total) -> tuple[float, float]:
    """Return the largest score norm with a significant count, and the sum of the squared norms up to that norm."""
    counts = histogram.values
    sd = histogram.noise_sd
    is_plausible = counts > _PLAUSIBLE_SDS * sd
    # Among many empty bins, noise may make one look occupied. So a bin counts only if the bin below it is plausible.
    follows_plausible = np.append([True], is_plausible[:-1])
    is_clear = (counts > _CLEAR_SDS * sd) & follows_plausible
    if is_clear.any():
        top = np.flatnonzero(is_clear)[-1]
    else:
        top = counts.argmax()  # no bin stands out from the noise, so take the fullest

    # Interpolate between the centres of the top bin and the next bin, to where the counts stop being clear.
    next_bin = top + 1
    if next_bin < len(counts):
        next_count = max(counts[next_bin], 0)
    else:
        next_count = 0
    fall = max(counts[top] - next_count, _SMALLEST_FALL)
    fraction = np.clip((counts[top] - _CLEAR_SDS * sd) / fall, 0, 1)
    # A bin spans half a doubling, so its centre lies a quarter of a doubling below its upper edge.
    doublings_above_edge = fraction / 2 - 0.25
    largest_norm = EDGES[top] * 2**doublings_above_edge

    squares_at_edges = np.where(is_plausible, counts, 0.0) * EDGES**2
    squares = squares_at_edges[: top + 1].sum() / np.sqrt(2)  # a bin's centre² is its upper edge² / √2
    return float(largest_norm), float(squares)
