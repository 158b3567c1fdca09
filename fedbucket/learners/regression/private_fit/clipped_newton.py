"""The parent's steps in a private regression from version 2 on. All of it is post-processing of the totals.

The whitening W is learned so that the whitened information is about `rows` times the identity.
"""

import math
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np

from fedbucket.learners.regression.design import packed_size, unpack_symmetric
from fedbucket.learners.regression.private_fit.clipped_sums import EDGES, OUTLIER_SHARE, Caps, ClippedSums, Moments
from fedbucket.learners.regression.private_fit.long_tails import LongTail, estimate_unseen
from fedbucket.learners.regression.private_fit.tails import estimate_reach, estimate_spread
from fedbucket.learners.sums.learner import State, Total
from fedbucket.tables.rows.encoding import Floats

# The threshold lies between so many times the largest score norm that a histogram shows clearly. Within these limits
# it is raised until the noise is `_CHEAP_NOISE` of the sampling error. With the upper one, noise vanishes as ε grows.
_EARLY_MARGIN = 1.5
LATE_MARGIN = 2.5
_LARGEST_MARGIN = 8.0
_CHEAP_NOISE = 0.7
MEASUREMENTS = 0.62  # the late rounds' share of the fit's budget
_MEAT_CAP = 0.35  # of a unit's squared score, over the squared threshold
_PIECE_DAMPING = 8.0  # events per standard deviation of noise; steadies the pieces that have few events
_LONGEST_PIECE_STEP = 1.5
LARGEST_NOISE = 0.55  # expected in the linear predictors. Beyond it, a fit of events aims at predictions alone
_SHRUNK_THRESHOLD = 0.8  # of such a fit, over the norm of a row with an event
_SHRUNK_RIDGE = 0.5  # of such a fit, per parameter and standard deviation of noise
# Standard deviations of a term that fit below the threshold. In a linear model, outliers have large residuals too.
_USUAL_REACH = 11.0
_USUAL_GAUSSIAN_REACH = 6.0
_LARGEST_BLUR = 0.2  # noise in a squeezed term's linear predictor. More would disturb the other terms
_LARGEST_SQUEEZE = 30.0


class FitScale(NamedTuple):
    """The tensor `fit.scale`: the estimated number of units, and their mean variance."""

    rows: float
    variance: float


class LateTally(NamedTuple):
    """The tensor `late.tally`: the number of late rounds, their summed noise variance and their least coverage."""

    rounds: float
    noise_variance: float
    coverage: float


class Solution(NamedTuple):
    """One Newton step from the mean of the late rounds' points.

    Attributes:
        point: where the step leads.
        bread: (parameters, parameters), which maps a whitened score to a step.
        unmeasured: (parameters, k), the whitened directions whose information is within the noise.
        meat: the whitened variance of the score over samples.
        noise: the covariance of the noise in the mean whitened score.
        unseen: that of the score which a long tail may have lost to clipping.
        means: (slopes,), of the terms, weighted by the rows' variances.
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
        noise_sd: of a total that spent the whole budget of the fit.
    """

    sums: ClippedSums
    noise_sd: float

    def initial_state(self, declared_rows: int) -> dict[str, Floats]:
        """Return the tensors from which a fit starts if its first round is void.

        `fit.reach` has each slope's `estimate_reach`, and `fit.excess` its `LongTail.find_excess`. Apart from
        `late.tally`, the `late.*` tensors are sums over the late rounds.
        """
        size = self.sums.parameters
        if self.sums.allows_for_tail:
            for_tail = {"fit.excess": np.zeros(self.sums.slopes)}
        else:
            for_tail = {}
        return for_tail | {
            "fit.point": np.zeros(size),
            "fit.anchor": np.zeros(size),
            "fit.whitening": np.eye(size),
            "fit.squeeze": np.eye(size),
            "fit.reach": np.zeros(self.sums.slopes),
            "fit.scale": np.array(FitScale(rows=max(declared_rows, 1.0), variance=1.0)),
            "fit.caps": np.array([4 * np.sqrt(size), 4.0 * size, 16.0 * size]),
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
        factor = np.sqrt(3 / sums.totals_share)
        sd = factor * total.noise_sd
        count, responses, exposures = np.split(factor * totals, [1, 1 + sums.pieces])
        rows = max(float(count[0]), 10 * self.noise_sd, 1.0)
        if sums.design.table.family == "gaussian":
            intercepts = np.clip(responses / rows, -1, 1)
            variances = np.array([rows])
        elif sums.design.table.family == "binomial":
            least = np.clip(sd / 2 / rows, 1e-9, 0.5)
            mean = np.clip(responses / rows, least, 1 - least)
            intercepts = np.log(mean / (1 - mean))
            variances = rows * mean * (1 - mean)
        else:
            variances = np.maximum(sums.largest_response * np.maximum(responses, sd / 2), 1e-9)
            intercepts = np.log(variances / np.maximum(exposures, sd))
        information = np.diag(np.append(np.full(sums.slopes, variances.sum()), variances)) + self._damping
        values, vectors = np.linalg.eigh(information / rows)
        point = np.append(np.zeros(sums.slopes), intercepts)
        return {
            "fit.point": point,
            "fit.anchor": point,
            **self._read_outliers(state, Total(outliers, total.noise_sd), rows),
            "fit.whitening": vectors / np.sqrt(values) @ vectors.T,
            "fit.scale": np.array(FitScale(rows, variances.sum() / rows)),
            "model.counts": np.array([count[0], sums.largest_response * responses.sum(), 0.0, 0.0]),
        }

    def choose_caps(self, state: State, histogram: Total, next_sd: float, is_late: bool) -> dict[str, Floats]:
        """Return the caps of the rounds up to the next histogram, whose mean total has the noise `next_sd`."""
        if not (is_late and self.sums.allows_for_tail):
            threshold = self._choose_threshold(state, histogram, next_sd, is_late)
            return {"fit.caps": self._complete_caps(state, threshold, next_sd)}
        unclipped = Total(np.append(histogram.values[:-1], 0), histogram.noise_sd)
        _, squares = _read_histogram(unclipped)
        rows = FitScale(*state["fit.scale"]).rows
        tail = LongTail(self.sums, state, rows, squares, clipped=histogram.values[-1], noise_sd=histogram.noise_sd)
        threshold = max(self._choose_threshold(state, unclipped, next_sd, is_late), tail.least_threshold)
        return {"fit.caps": self._complete_caps(state, threshold, next_sd), "fit.excess": tail.find_excess(threshold)}

    def is_too_noisy(self, state: State) -> bool:
        """Return whether the totals rule out intervals. The fit then clips and shrinks, to predict well."""
        rows, variance = FitScale(*state["fit.scale"])
        size = self.sums.parameters
        is_binary = self.sums.design.table.family in ("binomial", None)
        return is_binary and expected_error(size, rows, variance, self.noise_sd) * np.sqrt(size) > LARGEST_NOISE

    def approach(self, state: State, total: Total, index: int) -> dict[str, Floats]:
        """Return a better whitening and point. Both changes are shortened by their share of noise."""
        caps = Caps(*state["fit.caps"])
        rows = FitScale(*state["fit.scale"]).rows
        measured = self._unpack(state, total)
        gain = min(1, 3 / (index + 2))
        relative_noise = caps.information * total.noise_sd * np.sqrt(2 * self.sums.parameters) / rows
        trust = gain / (1 + relative_noise**2)
        values, vectors = np.linalg.eigh(measured.information / rows)
        values = np.maximum(1 + trust * (values - 1), max(relative_noise * trust / 2, 0.1))
        change = vectors / np.sqrt(values) @ vectors.T
        whitening = change @ state["fit.whitening"]
        score = change @ measured.score
        noise = (caps.score * total.noise_sd) ** 2 * np.square(change @ np.linalg.inv(state["fit.squeeze"])).sum()
        signal = max(0.3, 1 - noise / max(score @ score, 1e-300))
        point = state["fit.point"] + self._limit(state, whitening, 0.8 * gain * signal * score / rows)
        return {"fit.whitening": whitening, "fit.point": point, "fit.anchor": point}

    def squeeze(self, state: State) -> dict[str, Floats]:
        """Return the matrix that shortens whitened scores along each term, so that its outliers are not clipped."""
        directions = state["fit.whitening"][:, : self.sums.slopes]
        lengths = np.linalg.norm(directions, axis=0)
        rows, variance = FitScale(*state["fit.scale"])
        family = self.sums.design.table.family
        usual = _USUAL_GAUSSIAN_REACH if family == "gaussian" else _USUAL_REACH
        blur = Caps(*state["fit.caps"]).score * self.noise_sd / (rows * np.sqrt(variance))
        if family == "gaussian":
            largest = _LARGEST_SQUEEZE
        else:
            largest = np.clip(_LARGEST_BLUR / blur, 1, _LARGEST_SQUEEZE)
        factors = np.clip(state["fit.reach"] * lengths * np.sqrt(variance) / usual, 1, largest)
        stretched = directions / lengths * np.sqrt(np.square(factors) - 1)
        values, vectors = np.linalg.eigh(np.eye(len(directions)) + stretched @ stretched.T)
        return {"fit.squeeze": vectors / np.sqrt(values) @ vectors.T}

    def measure(self, state: State, total: Total, coverage: float) -> dict[str, Floats]:
        """Return the sums with one more late round, and the next point. The anchor steadies the first points."""
        measured = self._unpack(state, total)
        before = LateTally(*state["late.tally"])
        tally = LateTally(before.rounds + 1, before.noise_variance + total.noise_sd**2, min(before.coverage, coverage))
        added = {
            "late.tally": np.array(tally),
            "late.points": state["late.points"] + state["fit.point"],
            "late.score": state["late.score"] + measured.score,
            "late.information": state["late.information"] + measured.information,
            "late.meat": state["late.meat"] + measured.meat,
        }
        prior = 2 / (before.rounds + 3)
        aim = self.solve({**state, **added}, prior).point
        return added | {"fit.point": (1 - prior) * aim + prior * state["fit.anchor"]}

    def solve(self, state: State, prior: float = 0.0) -> Solution:
        """Return the solution of the late rounds so far. `prior` is the weight of the expected information."""
        count, noise_variance, coverage = LateTally(*state["late.tally"])
        caps = Caps(*state["fit.caps"])
        rows = FitScale(*state["fit.scale"]).rows
        size = self.sums.parameters
        whitening = state["fit.whitening"]
        sd = np.sqrt(noise_variance) / count
        information = (1 - prior) * state["late.information"] / count + prior * rows * np.eye(size)
        values, vectors = np.linalg.eigh(information)
        floor = caps.information * sd * np.sqrt(size / 2)  # half of the noise's largest eigenvalue
        inverse = vectors / np.maximum(values, floor) @ vectors.T
        step = self._limit(state, whitening, inverse @ state["late.score"] / count)
        colouring = np.linalg.solve(whitening, vectors)
        slopes = self.sums.slopes
        with_intercept = (colouring * np.maximum(values, floor)) @ colouring[slopes:].sum(axis=0)
        meat = state["late.meat"] / count / coverage
        stretch = np.linalg.inv(state["fit.squeeze"])
        if self.sums.allows_for_tail:
            unseen = estimate_unseen(self.sums, state, meat, sd)
        else:
            unseen = np.zeros((size, size))
        return Solution(
            point=state["late.points"] / count + step,
            step=step,
            bread=whitening.T @ inverse,
            unmeasured=vectors[:, values < floor],
            meat=meat,
            noise=(caps.score * sd) ** 2 * stretch @ stretch.T,
            unseen=unseen,
            means=with_intercept[:slopes] / with_intercept[slopes:].sum(),
            dispersion=float(max(np.trace(meat), 0) / np.maximum(values, floor).sum()),
        )

    def _choose_threshold(self, state: State, histogram: Total, next_sd: float, is_late: bool) -> float:
        """Return the threshold for the score norms that the histogram shows."""
        rows, variance = FitScale(*state["fit.scale"])
        size = self.sums.parameters
        family = self.sums.design.table.family
        if self.is_too_noisy(state):
            return float(_SHRUNK_THRESHOLD * np.sqrt(size / variance))
        tail, squares = _read_histogram(histogram)
        dispersion = max(squares / rows / size, 0.0 if family == "gaussian" else 1.0)
        if family in ("binomial", None):  # events may be too few for the histogram to show
            tail = max(tail, min(typical_tail(size, variance), np.sqrt(rows) / 2))
        margin, cheap = (LATE_MARGIN, _CHEAP_NOISE) if is_late else (_EARLY_MARGIN, _CHEAP_NOISE / 2)
        return float(np.clip(cheap * np.sqrt(dispersion * rows) / next_sd, margin * tail, _LARGEST_MARGIN * tail))

    def _complete_caps(self, state: State, threshold: float, next_sd: float) -> Floats:
        rows = FitScale(*state["fit.scale"]).rows
        size = self.sums.parameters
        affordable = rows / (2 * next_sd * np.sqrt(2 * size))
        information = max(2 * size, min(affordable, np.sqrt(8 * size * affordable)))
        return np.array([threshold, information, _MEAT_CAP * min(1, next_sd) * np.square(threshold)])

    def _read_outliers(self, state: State, total: Total, rows: float) -> dict[str, Floats]:
        """Return each term's reach, and wider scales for the inputs that are mostly one value, such as 0."""
        design = self.sums.design
        counts = total.values / math.sqrt(OUTLIER_SHARE)
        sd = total.noise_sd / math.sqrt(OUTLIER_SHARE)
        terms = [term for term, has_number in zip(design.terms, design.has_number, strict=True) if has_number]
        spreads = zip(terms, estimate_spread(counts, sd, rows), strict=True)
        widenings = {term[0].column: spread for term, spread in spreads if len(term) == 1 and spread > 1}
        divisors = [math.prod(widenings.get(factor.column, 1.0) for factor in term) for term in terms]
        reach = np.zeros(self.sums.slopes)
        reach[design.has_number[1:]] = estimate_reach(counts, sd, self.noise_sd) / divisors
        scales = state["design.scales"] * [widenings.get(name, 1.0) for name in design.numbers]
        return {"fit.reach": reach, "design.scales": scales}

    @cached_property
    def _damping(self) -> Floats:
        pieces = self.sums.pieces
        return np.pad(_PIECE_DAMPING * self.noise_sd * (np.eye(pieces) - 1 / pieces), (self.sums.slopes, 0))

    @cached_property
    def _penalty(self) -> Floats:
        """The agreed ridge penalty's Hessian. It spares intercepts and site effects."""
        design = self.sums.design
        standard = design.from_balanced()[~design.is_intercept, 1:]
        return np.pad(design.table.regression.ridge * standard.T @ standard, (0, self.sums.pieces))

    def _unpack(self, state: State, total: Total) -> Moments:
        """Return the penalised score, the penalised and damped information, and the meat."""
        caps = Caps(*state["fit.caps"])
        whitening = state["fit.whitening"]
        size = self.sums.parameters
        score, information, meat = np.split(total.values, [size, size + packed_size(size)])
        penalty = self._penalty
        if self.is_too_noisy(state):
            ridge = _SHRUNK_RIDGE * self.noise_sd * size
            is_slope = np.arange(size) < self.sums.slopes
            penalty = penalty + np.diag(np.where(is_slope, ridge, 0.0))
        added = whitening @ (self._damping + penalty) @ whitening.T
        stretch = np.linalg.inv(state["fit.squeeze"])
        return Moments(
            caps.score * stretch @ score - whitening @ penalty @ state["fit.point"],
            caps.information * unpack_symmetric(information, size) + added,
            caps.meat * stretch @ unpack_symmetric(meat, size) @ stretch.T if len(meat) else np.zeros((size, size)),
        )

    def _limit(self, state: State, whitening: Floats, whitened: Floats) -> Floats:
        """Return a step in the parameters that changes the linear predictors by at most about 1."""
        length = float(np.linalg.norm(whitened) / np.sqrt(FitScale(*state["fit.scale"]).variance))
        slopes, pieces = np.split(whitening.T @ whitened / max(1.0, length), [self.sums.slopes])
        return np.append(slopes, np.clip(pieces, -_LONGEST_PIECE_STEP, _LONGEST_PIECE_STEP))


def expected_error(parameters: int, rows: float, variance: float, noise_sd: float) -> float:
    """Return the noise in the coefficient of an uncorrelated, standardised input without outliers, for rare events."""
    threshold = LATE_MARGIN * min(typical_tail(parameters, variance), math.sqrt(rows) / 2)
    return threshold * noise_sd / math.sqrt(MEASUREMENTS * variance) / rows


def typical_tail(parameters: int, variance: float) -> float:
    """Return a large whitened score norm of a row with a rare event, if rows have this mean variance."""
    return float(1.5 * np.sqrt(parameters / variance))


def _read_histogram(histogram: Total) -> tuple[float, float]:
    """Return the largest norm that is clear of the noise, and the sum of the squared norms up to it."""
    counts = histogram.values
    sd = histogram.noise_sd
    is_clear = (counts > 3 * sd) & np.append(True, counts[:-1] > 2 * sd)
    if is_clear.any():
        top = np.flatnonzero(is_clear)[-1]
    else:
        top = counts.argmax()
    fall = max(counts[top] - max(np.append(counts, 0)[top + 1], 0), 1e-9)
    tail = EDGES[top] * 2 ** (np.clip((counts[top] - 3 * sd) / fall, 0, 1) / 2 - 0.25)
    significant = np.where(counts > 2 * sd, counts, 0.0)
    squares = (significant * EDGES**2)[: top + 1].sum() / np.sqrt(2)
    return float(tail), float(squares)
