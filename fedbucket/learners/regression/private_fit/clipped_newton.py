"""The parent's steps in a private regression from version 2 on. They cost no further privacy budget.

The whitening W is learned so that the whitened information is about `rows` times the identity.
"""

import math
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np

from fedbucket.learners.regression.design import packed_size, unpack_symmetric
from fedbucket.learners.regression.private_fit.clipped_sums import EDGES, OUTLIER_SHARE, ClippedSums, Moments
from fedbucket.learners.regression.private_fit.long_tails import LongTail, estimate_unseen
from fedbucket.learners.regression.private_fit.state import Caps, ClippedState, FitScale, LateTally
from fedbucket.learners.regression.private_fit.tails import estimate_reach, estimate_spread
from fedbucket.learners.regression.state import FitCounts
from fedbucket.learners.sums.learner import State, Total
from fedbucket.tables.rows.encoding import Floats

# A margin is the clipping threshold divided by the largest score norm that a histogram clearly shows. The threshold
# starts at the early or late margin, and is raised until the noise is `_CHEAP_NOISE` times the sampling error. It stops
# at the largest margin, so that the noise still vanishes as ε grows.
_EARLY_MARGIN = 1.5
LATE_MARGIN = 2.5
_LARGEST_MARGIN = 8.0
_CHEAP_NOISE = 0.7

MEASUREMENTS_SHARE = 0.62  # the late rounds' share of the fit's budget
_MEAT_CAP = 0.35  # the cap on a unit's squared score, over the squared threshold
# Curvature that is added to steady the time intervals with few events, in events per standard deviation of noise.
_PIECE_DAMPING = 8.0
_LONGEST_PIECE_STEP = 1.5

# The steps before the late rounds.
_STEP_SIZE = 0.8
_MIN_SIGNAL_SHARE = 0.3  # a score that is mostly noise still gives this share of its step
_MIN_EIGENVALUE = 0.1  # limits how far one round stretches the whitening

# If the expected noise in the linear predictors exceeds `LARGEST_NOISE`, a logistic or survival fit gives no intervals.
# It then clips harder and shrinks its coefficients, so that it still predicts well.
LARGEST_NOISE = 0.55
_SHRUNK_THRESHOLD = 0.8  # the threshold of such a fit, over the norm of a row with an event
_SHRUNK_RIDGE = 0.5  # the penalty of such a fit, per parameter and standard deviation of noise

# A term's values up to this many standard deviations escape clipping without any squeeze. The limit is lower in a
# linear model, whose outliers have large residuals too.
_USUAL_REACH = 11.0
_USUAL_GAUSSIAN_REACH = 6.0
_LARGEST_BLUR = 0.2  # the most noise that squeezing may cause in a linear predictor; more would disturb other terms
_LARGEST_SQUEEZE = 30.0


class Solution(NamedTuple):
    """One Newton step from the mean of the late rounds' points.

    Attributes:
        point: the parameters after the step.
        step: the change in the parameters.
        bread: (parameters, parameters), which maps a whitened score to a step.
        unmeasured: (parameters, k), the whitened directions whose information is within the noise.
        meat: the whitened variance of the score over samples.
        noise: the covariance of the noise in the mean whitened score.
        unseen: the covariance of the score that a long tail may have lost to clipping.
        means: (slopes,), the mean of each term, weighted by the rows' variances.
        dispersion: the meat over the information.
    """

    point: Floats
    step: Floats
    bread: Floats
    unmeasured: Floats
    meat: Floats
    noise: Floats
    unseen: Floats
    means: Floats
    dispersion: float


@dataclass(frozen=True)
class ClippedNewton:
    """Newton's method on clipped, noised scores.

    Attributes:
        noise_sd: the standard deviation of the noise in a total that spent the whole budget of the fit.
    """

    sums: ClippedSums
    noise_sd: float

    def initial_state(self, declared_rows: int) -> dict[str, Floats]:
        """Return the tensors from which a fit starts if its first round is void. `ClippedState` describes them."""
        size = self.sums.parameters
        tail_tensors = {}
        if self.sums.allows_for_tail:
            tail_tensors["fit.excess"] = np.zeros(self.sums.slopes)
        return tail_tensors | {
            "fit.point": np.zeros(size),
            "fit.anchor": np.zeros(size),
            "fit.whitening": np.eye(size),
            "fit.squeeze": np.eye(size),
            "fit.reach": np.zeros(self.sums.slopes),
            "fit.scale": np.array(FitScale(rows=max(declared_rows, 1.0), variance=1.0)),
            "fit.caps": np.array(Caps(score=4 * np.sqrt(size), information=4.0 * size, meat=16.0 * size)),
            "late.tally": np.array(LateTally(rounds=0.0, noise_variance=0.0, coverage=1.0)),
            "late.points": np.zeros(size),
            "late.score": np.zeros(size),
            "late.information": np.zeros((size, size)),
            "late.meat": np.zeros((size, size)),
        }

    def start(self, state: State, total: Total) -> dict[str, Floats]:
        """Return the model without inputs and a first whitening, from the totals."""
        sums = self.sums
        totals, outliers = np.split(total.values, [1 + 2 * sums.pieces])
        factor = np.sqrt(3 / sums.totals_share)  # undoes the weights of `sum_totals`
        sd = factor * total.noise_sd
        (counted_rows,), responses, exposures = np.split(factor * totals, [1, 1 + sums.pieces])
        rows = max(float(counted_rows), 10 * self.noise_sd, 1.0)  # noise can make the count tiny or negative

        if sums.design.table.family == "gaussian":
            intercepts = np.clip(responses / rows, -1, 1)
            variances = np.array([rows])
        elif sums.design.table.family == "binomial":
            min_mean = np.clip(sd / 2 / rows, 1e-9, 0.5)
            mean = np.clip(responses / rows, min_mean, 1 - min_mean)
            intercepts = np.log(mean / (1 - mean))
            variances = rows * mean * (1 - mean)
        else:
            variances = np.maximum(sums.largest_response * np.maximum(responses, sd / 2), 1e-9)
            intercepts = np.log(variances / np.maximum(exposures, sd))

        slope_information = np.full(sums.slopes, variances.sum())
        information = np.diag(np.append(slope_information, variances)) + self._damping
        point = np.append(np.zeros(sums.slopes), intercepts)
        return {
            "fit.point": point,
            "fit.anchor": point,
            **self._read_outliers(state, Total(outliers, total.noise_sd), rows),
            "fit.whitening": _inverse_square_root(information / rows),
            "fit.scale": np.array(FitScale(rows, variances.sum() / rows)),
            "model.counts": np.array(FitCounts(counted_rows, sums.largest_response * responses.sum())),
        }

    def choose_caps(self, state: State, histogram: Total, next_sd: float, is_late: bool) -> dict[str, Floats]:
        """Return the caps for the rounds up to the next histogram.

        Args:
            next_sd: the standard deviation of the noise in the mean of those rounds' totals.
            is_late: whether those rounds are the measurements.
        """
        if not (is_late and self.sums.allows_for_tail):
            threshold = self._choose_threshold(state, histogram, next_sd, is_late)
            return {"fit.caps": self._complete_caps(state, threshold, next_sd)}

        # The last bin of this histogram counts the clipped units.
        unclipped = Total(np.append(histogram.values[:-1], 0), histogram.noise_sd)
        _, squares = _read_histogram(unclipped)
        rows = ClippedState(state).scale.rows
        tail = LongTail(self.sums, state, rows, squares, clipped=histogram.values[-1], noise_sd=histogram.noise_sd)
        threshold = max(self._choose_threshold(state, unclipped, next_sd, is_late), tail.least_threshold)
        return {"fit.caps": self._complete_caps(state, threshold, next_sd), "fit.excess": tail.find_excess(threshold)}

    def is_too_noisy(self, state: State) -> bool:
        """Return whether the totals rule out intervals. The fit then clips and shrinks, to predict well."""
        rows, variance = ClippedState(state).scale
        size = self.sums.parameters
        if self.sums.design.table.family not in ("binomial", None):  # None is a survival model
            return False
        predictor_noise = expected_error(size, rows, variance, self.noise_sd) * np.sqrt(size)
        return bool(predictor_noise > LARGEST_NOISE)

    def approach(self, state: State, total: Total, index: int) -> dict[str, Floats]:
        """Take step number `index`: update the whitening and the point. A noisier total gives smaller updates."""
        fit = ClippedState(state)
        rows = fit.scale.rows
        moments = self._unpack(state, total)
        gain = min(1, 3 / (index + 2))  # later steps are shorter

        # Shrink the measured information towards the expected identity, and whiten by what remains.
        relative_noise = fit.caps.information * total.noise_sd * np.sqrt(2 * self.sums.parameters) / rows
        weight = gain / (1 + relative_noise**2)
        eigenvalues, eigenvectors = np.linalg.eigh(moments.information / rows)
        floor = max(relative_noise * weight / 2, _MIN_EIGENVALUE)
        eigenvalues = np.maximum(1 + weight * (eigenvalues - 1), floor)
        correction = eigenvectors / np.sqrt(eigenvalues) @ eigenvectors.T
        whitening = correction @ fit.whitening

        # In whitened coordinates, the Newton step is score / rows.
        score = correction @ moments.score
        noise_transform = correction @ np.linalg.inv(fit.squeeze)
        squared_noise = (fit.caps.score * total.noise_sd) ** 2 * np.square(noise_transform).sum()
        signal_share = max(_MIN_SIGNAL_SHARE, 1 - squared_noise / max(score @ score, 1e-300))
        whitened_step = _STEP_SIZE * gain * signal_share * score / rows
        point = fit.point + self._limit_step(fit, whitening, whitened_step)
        return {"fit.whitening": whitening, "fit.point": point, "fit.anchor": point}

    def squeeze(self, state: State) -> dict[str, Floats]:
        """Return the matrix that shortens whitened scores along each term, so that its outliers are not clipped."""
        fit = ClippedState(state)
        rows, variance = fit.scale
        if self.sums.design.table.family == "gaussian":
            usual_reach = _USUAL_GAUSSIAN_REACH
            max_factor = _LARGEST_SQUEEZE
        else:
            usual_reach = _USUAL_REACH
            blur = fit.caps.score * self.noise_sd / (rows * np.sqrt(variance))
            max_factor = np.clip(_LARGEST_BLUR / blur, 1, _LARGEST_SQUEEZE)

        directions = fit.whitening[:, : self.sums.slopes]
        lengths = np.linalg.norm(directions, axis=0)
        factors = np.clip(fit.reach * lengths * np.sqrt(variance) / usual_reach, 1, max_factor)
        stretched = directions / lengths * np.sqrt(np.square(factors) - 1)
        return {"fit.squeeze": _inverse_square_root(np.eye(len(directions)) + stretched @ stretched.T)}

    def measure(self, state: State, total: Total, coverage: float) -> dict[str, Floats]:
        """Add a late round to the running sums, and choose the next point.

        The first measurements are noisy, so the next point is pulled towards `anchor`, less so with each round.
        """
        fit = ClippedState(state)
        moments = self._unpack(state, total)
        tally = LateTally(
            rounds=fit.tally.rounds + 1,
            noise_variance=fit.tally.noise_variance + total.noise_sd**2,
            coverage=min(fit.tally.coverage, coverage),
        )
        updates = {
            "late.tally": np.array(tally),
            "late.points": fit.late_points + fit.point,
            "late.score": fit.late_score + moments.score,
            "late.information": fit.late_information + moments.information,
            "late.meat": fit.late_meat + moments.meat,
        }
        prior_weight = 2 / (fit.tally.rounds + 3)
        solution = self.solve({**state, **updates}, prior_weight)
        return updates | {"fit.point": (1 - prior_weight) * solution.point + prior_weight * fit.anchor}

    def solve(self, state: State, prior: float = 0.0) -> Solution:
        """Return the solution of the late rounds so far. `prior` is the weight of the expected information."""
        fit = ClippedState(state)
        rounds = fit.tally.rounds
        size = self.sums.parameters
        sd = np.sqrt(fit.tally.noise_variance) / rounds  # the noise in the mean of the late totals

        information = (1 - prior) * fit.late_information / rounds + prior * fit.scale.rows * np.eye(size)
        eigenvalues, eigenvectors = np.linalg.eigh(information)
        floor = fit.caps.information * sd * np.sqrt(size / 2)  # half of the noise's largest eigenvalue
        floored_eigenvalues = np.maximum(eigenvalues, floor)
        inverse = eigenvectors / floored_eigenvalues @ eigenvectors.T
        step = self._limit_step(fit, fit.whitening, inverse @ fit.late_score / rounds)

        # The intercepts' columns of the unwhitened information hold the terms' weighted sums.
        colouring = np.linalg.solve(fit.whitening, eigenvectors)
        slopes = self.sums.slopes
        term_sums = (colouring * floored_eigenvalues) @ colouring[slopes:].sum(axis=0)

        meat = fit.late_meat / rounds / fit.tally.coverage
        stretch = np.linalg.inv(fit.squeeze)
        if self.sums.allows_for_tail:
            unseen = estimate_unseen(self.sums, state, meat, sd)
        else:
            unseen = np.zeros((size, size))
        return Solution(
            point=fit.late_points / rounds + step,
            step=step,
            bread=fit.whitening.T @ inverse,
            unmeasured=eigenvectors[:, eigenvalues < floor],
            meat=meat,
            noise=(fit.caps.score * sd) ** 2 * stretch @ stretch.T,
            unseen=unseen,
            means=term_sums[:slopes] / term_sums[slopes:].sum(),
            dispersion=float(max(np.trace(meat), 0) / floored_eigenvalues.sum()),
        )

    def _choose_threshold(self, state: State, histogram: Total, next_sd: float, is_late: bool) -> float:
        """Return the threshold for the score norms that the histogram shows."""
        rows, variance = ClippedState(state).scale
        size = self.sums.parameters
        family = self.sums.design.table.family
        if self.is_too_noisy(state):
            return float(_SHRUNK_THRESHOLD * np.sqrt(size / variance))

        tail, squares = _read_histogram(histogram)
        min_dispersion = 0.0 if family == "gaussian" else 1.0
        dispersion = max(squares / rows / size, min_dispersion)
        if family in ("binomial", None):  # events may be too few for the histogram to show
            tail = max(tail, min(typical_tail(size, variance), np.sqrt(rows) / 2))

        margin = LATE_MARGIN if is_late else _EARLY_MARGIN
        tolerated_noise = _CHEAP_NOISE if is_late else _CHEAP_NOISE / 2
        affordable_threshold = tolerated_noise * np.sqrt(dispersion * rows) / next_sd
        return float(np.clip(affordable_threshold, margin * tail, _LARGEST_MARGIN * tail))

    def _complete_caps(self, state: State, threshold: float, next_sd: float) -> Floats:
        """Return the `Caps` that go with a clipping threshold."""
        rows = ClippedState(state).scale.rows
        size = self.sums.parameters
        affordable_cap = rows / (2 * next_sd * np.sqrt(2 * size))  # its noise would be half of the information
        information_cap = max(2 * size, min(affordable_cap, np.sqrt(8 * size * affordable_cap)))
        meat_cap = _MEAT_CAP * min(1, next_sd) * np.square(threshold)
        return np.array(Caps(threshold, information_cap, meat_cap))

    def _read_outliers(self, state: State, total: Total, rows: float) -> dict[str, Floats]:
        """Return each term's reach (see `estimate_reach`), and the corrected scales of the inputs.

        If most of an input's values are equal, its learned scale is too small. It is widened to match the outliers.
        """
        design = self.sums.design
        counts = total.values / math.sqrt(OUTLIER_SHARE)
        sd = total.noise_sd / math.sqrt(OUTLIER_SHARE)
        terms = [term for term, has_number in zip(design.terms, design.has_number, strict=True) if has_number]
        widenings = {}
        for term, spread in zip(terms, estimate_spread(counts, sd, rows), strict=True):
            if len(term) == 1 and spread > 1:
                widenings[term[0].column] = spread

        divisors = np.ones(len(terms))
        for index, term in enumerate(terms):
            divisors[index] = math.prod(widenings.get(factor.column, 1.0) for factor in term)
        reach = np.zeros(self.sums.slopes)
        reach[design.has_number[1:]] = estimate_reach(counts, sd, self.noise_sd) / divisors
        scales = ClippedState(state).scales * [widenings.get(name, 1.0) for name in design.numbers]
        return {"fit.reach": reach, "design.scales": scales}

    @cached_property
    def _damping(self) -> Floats:
        """The curvature that is added for differences between the pieces' intercepts."""
        centring = np.eye(self.sums.pieces) - 1 / self.sums.pieces
        return np.pad(_PIECE_DAMPING * self.noise_sd * centring, (self.sums.slopes, 0))

    @cached_property
    def _penalty(self) -> Floats:
        """The Hessian of the agreed ridge penalty. Intercepts and site effects are not penalised."""
        design = self.sums.design
        standard = design.from_balanced()[~design.is_intercept, 1:]
        return np.pad(design.table.regression.ridge * standard.T @ standard, (0, self.sums.pieces))

    def _unpack(self, state: State, total: Total) -> Moments:
        """Return the penalised score, the penalised and damped information, and the meat."""
        fit = ClippedState(state)
        size = self.sums.parameters
        score_sum, packed_information, packed_meat = np.split(total.values, [size, size + packed_size(size)])
        penalty = self._penalty
        if self.is_too_noisy(state):
            ridge = _SHRUNK_RIDGE * self.noise_sd * size
            is_slope = np.arange(size) < self.sums.slopes
            penalty = penalty + np.diag(np.where(is_slope, ridge, 0.0))

        stretch = np.linalg.inv(fit.squeeze)
        score = fit.caps.score * stretch @ score_sum - fit.whitening @ penalty @ fit.point
        regularisation = fit.whitening @ (self._damping + penalty) @ fit.whitening.T
        information = fit.caps.information * unpack_symmetric(packed_information, size) + regularisation
        meat = np.zeros((size, size))
        if len(packed_meat):
            meat = fit.caps.meat * stretch @ unpack_symmetric(packed_meat, size) @ stretch.T
        return Moments(score, information, meat)

    def _limit_step(self, fit: ClippedState, whitening: Floats, whitened_step: Floats) -> Floats:
        """Return a step in the parameters that changes the linear predictors by at most about 1."""
        length = float(np.linalg.norm(whitened_step) / np.sqrt(fit.scale.variance))
        step = whitening.T @ whitened_step / max(1.0, length)
        slopes, pieces = np.split(step, [self.sums.slopes])
        return np.append(slopes, np.clip(pieces, -_LONGEST_PIECE_STEP, _LONGEST_PIECE_STEP))


def _inverse_square_root(matrix: Floats) -> Floats:
    eigenvalues, eigenvectors = np.linalg.eigh(matrix)
    return np.asarray(eigenvectors / np.sqrt(eigenvalues) @ eigenvectors.T)


def expected_error(parameters: int, rows: float, variance: float, noise_sd: float) -> float:
    """Return the noise in the coefficient of an uncorrelated, standardised input without outliers, for rare events."""
    threshold = LATE_MARGIN * min(typical_tail(parameters, variance), math.sqrt(rows) / 2)
    return threshold * noise_sd / math.sqrt(MEASUREMENTS_SHARE * variance) / rows


def typical_tail(parameters: int, variance: float) -> float:
    """Return a large whitened score norm of a row with a rare event, if rows have this mean variance."""
    return float(1.5 * np.sqrt(parameters / variance))


def _read_histogram(histogram: Total) -> tuple[float, float]:
    """Return the largest score norm with a significant count, and the sum of the squared norms up to that norm."""
    counts = histogram.values
    sd = histogram.noise_sd
    is_plausible = counts > 2 * sd
    follows_plausible = np.append([True], is_plausible[:-1])
    is_clear = (counts > 3 * sd) & follows_plausible
    if is_clear.any():
        top = np.flatnonzero(is_clear)[-1]
    else:
        top = counts.argmax()

    # Interpolate to where the counts fall to three standard deviations. Each bin spans a factor of √2.
    next_count = max(counts[top + 1], 0) if top + 1 < len(counts) else 0
    fall = max(counts[top] - next_count, 1e-9)
    fraction = np.clip((counts[top] - 3 * sd) / fall, 0, 1)
    tail = EDGES[top] * 2 ** (fraction / 2 - 0.25)

    squares_at_edges = np.where(is_plausible, counts, 0.0) * EDGES**2
    squares = squares_at_edges[: top + 1].sum() / np.sqrt(2)  # at the bins' geometric centres
    return float(tail), float(squares)
