"""The coordinator's steps in a private regression, from `regression.version` 2 on. They cost no privacy budget.

`ClippedLearner` passes each round's noised total to a method of `ClippedNewton`. A fit has four kinds of rounds:

- The first round gives the totals of rows and responses (`start`).
- *Histogram* rounds count the norms of the scores, to choose the clipping threshold (`CapChooser.choose_caps`).
- *Early* rounds take damped Newton steps (`approach`).
- *Late* rounds (`measure`) are averaged into the estimate and its covariance (`solve`).

A *unit* is a row, or all rows of a person. Its *score* is the gradient of its log-likelihood. The *meat* is
Σ score·scoreᵀ, the middle of the sandwich estimator. The *caps* bound a unit's score, information and meat; the cap on
the score is the clipping threshold. A *piece* is a time interval with its own intercept, and a GLM has a single piece.
A *point* is a vector of parameters: the slopes, followed by the pieces' intercepts.

The *whitening* is a linear map, learned so that the whitened information is about `rows` times the identity.
*Squeezing* scales the whitened scores down along heavy-tailed terms before clipping, and is undone after summing.

The information is sent with its off-diagonal elements multiplied by √2 (`pack_symmetric`). Noise of standard deviation
sd therefore adds a random symmetric matrix with sd/√2 off its diagonal. By Wigner's semicircle law, that matrix's
largest eigenvalue is about sd·√(2·parameters). Several limits below are derived from this.

`total.noise_sd` is the noise in one round's total. The smaller `self.noise_sd` is the noise in a total that would spend
the fit's whole budget. `fit.scale` holds the estimated number of units, `rows`, and their responses' mean `variance`.

The constants are heuristics. They affect the fit's accuracy, but not its privacy.
"""

import math
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import numpy as np

from fedbucket.table_models.regression.design import packed_size, unpack_symmetric
from fedbucket.table_models.regression.outsiders import Outsiders, find_pinned
from fedbucket.table_models.regression.private_fit.caps import CapChooser
from fedbucket.table_models.regression.private_fit.clipped_sums import OUTLIER_SHARE, Moments
from fedbucket.table_models.regression.private_fit.long_tails import estimate_clipped_covariance
from fedbucket.table_models.regression.private_fit.site_penalty import SitePenalty
from fedbucket.table_models.regression.private_fit.state import Caps, ClippedState, FitScale, LateTally
from fedbucket.table_models.regression.private_fit.tails import estimate_reach, estimate_spread
from fedbucket.table_models.regression.state import FitCounts
from fedbucket.table_models.sums.learner import State, Total
from fedbucket.tables.rows.encoding import Floats

_INITIAL_CAP_FACTOR = 4.0  # the caps before any histogram, as a multiple of a typical unit's whitened contribution
_MIN_ROWS_IN_SDS = 10  # the floor of the noised row count, in standard deviations of noise
_TINY = 1e-9  # keeps a divisor, or the argument of a logarithm, above 0
# Curvature that is added to steady the time intervals with few events, in events per standard deviation of noise.
_PIECE_DAMPING = 8.0
_LONGEST_PIECE_STEP = 1.5  # the largest change of an intercept in one step

# The steps of the early rounds.
_STEP_SIZE = 0.8
_MIN_SIGNAL_SHARE = 0.3  # a score that is mostly noise still gives this share of its step
_MIN_EIGENVALUE = 0.1  # limits how far one round stretches the whitening

# The penalty of a fit that is too noisy for intervals, per parameter and standard deviation of noise.
_SHRUNK_RIDGE = 0.5

# A term's values up to this many standard deviations escape clipping without any squeeze. The limit is lower in a
# linear model, whose outliers have large residuals too.
_USUAL_REACH = 11.0
_USUAL_GAUSSIAN_REACH = 6.0
# The most noise that squeezing may cause in a linear predictor. More would disturb the other terms.
_LARGEST_SQUEEZE_NOISE = 0.2
_LARGEST_SQUEEZE = 30.0  # the largest factor by which the scores are scaled down along a term


class Solution(NamedTuple):
    """One Newton step from the mean of the late rounds' points.

    Attributes:
        point: the parameters after the step.
        step: the change in the parameters.
        bread: (parameters, parameters), which maps a whitened score to a step.
        unmeasured: (parameters, k), the k whitened directions in which the noise exceeds the information.
        meat: the sampling covariance of the whitened score.
        noise: the covariance of the noise in the mean whitened score.
        unseen: the covariance of the score that a long tail may have lost to clipping.
        means: (slopes,), the mean of each term, weighted by the rows' variances.
        dispersion: the trace of the meat divided by the trace of the information.
        site_shrinkage: (parameters, parameters), the matrix S of `site_penalty`; None without that penalty.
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
    site_shrinkage: Floats | None = None


@dataclass(frozen=True)
class ClippedNewton(CapChooser):
    """Newton's method on clipped, noised scores."""

    def initial_state(self, declared_rows: int) -> dict[str, Floats]:
        """Return the tensors from which a fit starts if its first round is void. `ClippedState` describes them."""
        size = self.sums.parameters
        # A typical whitened unit has a score of norm √size, and an information of trace `size`.
        caps = Caps(
            score=_INITIAL_CAP_FACTOR * np.sqrt(size),
            information=_INITIAL_CAP_FACTOR * size,
            meat=_INITIAL_CAP_FACTOR**2 * size,  # the square of the cap on the score
        )
        tail_tensors = {}
        if self.sums.may_have_tail:
            # For each slope, the score that clipping may remove from a long tail of the response.
            tail_tensors["fit.excess"] = np.zeros(self.sums.slopes)
        return tail_tensors | {
            "fit.point": np.zeros(size),
            "fit.anchor": np.zeros(size),
            "fit.whitening": np.eye(size),
            "fit.squeeze": np.eye(size),
            "fit.reach": np.zeros(self.sums.slopes),
            "fit.scale": np.array(FitScale(rows=max(declared_rows, 1.0), variance=1.0)),
            "fit.caps": np.array(caps),
            "late.tally": np.array(LateTally(rounds=0.0, noise_variance=0.0, coverage=1.0)),
            "late.points": np.zeros(size),
            "late.score": np.zeros(size),
            "late.information": np.zeros((size, size)),
            "late.meat": np.zeros((size, size)),
        }

    def start(self, state: State, total: Total) -> dict[str, Floats]:
        """Return the intercept-only model and a first whitening, from the totals."""
        sums = self.sums
        # The layout is the row count, each piece's responses, each piece's exposures, and then the counts of outliers.
        totals, outliers = np.split(total.values, [1 + 2 * sums.pieces])
        factor = np.sqrt(3 / sums.totals_share)  # `sum_totals` divided each of its three totals by this factor
        sd = factor * total.noise_sd
        totals = factor * totals
        counted_rows = totals[0]
        responses = totals[1 : 1 + sums.pieces]
        exposures = totals[1 + sums.pieces :]
        # Noise can make the count tiny or negative. Raise it to a floor, because later steps divide by it.
        rows = max(float(counted_rows), _MIN_ROWS_IN_SDS * self.noise_sd, 1.0)

        # `variances` is the summed variance of each piece's responses, which is the information on its intercept.
        # A count of events is raised to half a standard deviation of its noise, so that its logarithm is finite.
        if sums.design.table.family == "gaussian":
            intercepts = np.clip(responses / rows, -1, 1)  # the sites map the agreed range to [−1, 1]
            variances = np.array([rows])
        elif sums.design.table.family == "binomial":
            min_mean = np.clip(sd / 2 / rows, _TINY, 0.5)
            mean = np.clip(responses / rows, min_mean, 1 - min_mean)
            intercepts = np.log(mean / (1 - mean))
            variances = rows * mean * (1 - mean)
        else:
            # A Poisson count's variance equals its mean. The sites divided the counts by `largest_response`.
            variances = np.maximum(sums.largest_response * np.maximum(responses, sd / 2), _TINY)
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

    def approach(self, state: State, total: Total, index: int) -> dict[str, Floats]:
        """Update the whitening and the point after early round number `index`. More noise gives smaller updates."""
        fit = ClippedState(state)
        rows = fit.scale.rows
        moments = self._unpack(state, total)
        decay = min(1, 3 / (index + 2))  # 1, 1, 3/4, 3/5, …: later steps are shorter

        # Compare the noise's largest eigenvalue, sd·√(2·parameters) in units of the cap, with the expected one, `rows`.
        relative_noise = fit.caps.information * total.noise_sd * np.sqrt(2 * self.sums.parameters) / rows
        # Shrink the measured information towards the expected identity. Then correct the whitening by the inverse
        # square root of the shrunk matrix.
        weight = decay / (1 + relative_noise**2)
        eigenvalues, eigenvectors = np.linalg.eigh(moments.information / rows)
        # An eigenvalue below half of the shrunk noise is unreliable, and would stretch the whitening too far.
        floor = max(relative_noise * weight / 2, _MIN_EIGENVALUE)
        eigenvalues = np.maximum(1 + weight * (eigenvalues - 1), floor)
        correction = (eigenvectors / np.sqrt(eigenvalues)) @ eigenvectors.T
        whitening = correction @ fit.whitening

        # In whitened coordinates, the Newton step is score / rows.
        score = correction @ moments.score
        # The noise was added in units of the cap, and has since been unsqueezed and corrected. Its expected squared
        # norm shows how much of the score is signal, and the step is shrunk to that share (James–Stein).
        noise_transform = correction @ np.linalg.inv(fit.squeeze)
        squared_noise = (fit.caps.score * total.noise_sd) ** 2 * np.square(noise_transform).sum()
        squared_score = max(score @ score, 1e-300)  # the floor prevents a division by 0
        signal_share = max(_MIN_SIGNAL_SHARE, 1 - squared_noise / squared_score)
        whitened_step = _STEP_SIZE * decay * signal_share * score / rows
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
            # The score's noise is cap × noise_sd. Dividing by `rows` gives a whitened step, and dividing by √variance
            # gives that step's change in a linear predictor. Undoing a squeeze multiplies this noise by its factor.
            predictor_noise = fit.caps.score * self.noise_sd / (rows * np.sqrt(variance))
            max_factor = np.clip(_LARGEST_SQUEEZE_NOISE / predictor_noise, 1, _LARGEST_SQUEEZE)

        directions = fit.whitening[:, : self.sums.slopes]  # shape (parameters, slopes)
        lengths = np.linalg.norm(directions, axis=0)
        # `reach` is how far out each term's outliers lie. The whitening also divides by the responses' √variance, so
        # lengths × √variance converts the reach to standard deviations of the term, given the other terms.
        factors = np.clip(fit.reach * lengths * np.sqrt(variance) / usual_reach, 1, max_factor)
        # For one unit direction u with the factor f, (I + (f² − 1)·uuᵀ)^(−1/2) divides the component along u by f.
        stretched = directions / lengths * np.sqrt(np.square(factors) - 1)
        return {"fit.squeeze": _inverse_square_root(np.eye(len(directions)) + stretched @ stretched.T)}

    def measure(self, state: State, total: Total, coverage: float) -> dict[str, Floats]:
        """Add a late round to the running sums, and choose the next point.

        The mean of a few late rounds is still noisy. The next point is therefore pulled towards `anchor`, the point of
        the last early round, and less so with each round.

        Args:
            coverage: the share of the declared rows whose sites answered in this round.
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
        prior_weight = 2 / (fit.tally.rounds + 3)  # 2/3, 2/4, 2/5, …
        solution = self.solve({**state, **updates}, prior_weight)
        return updates | {"fit.point": (1 - prior_weight) * solution.point + prior_weight * fit.anchor}

    def solve(self, state: State, prior: float = 0.0) -> Solution:
        """Return the solution from the late rounds so far.

        Args:
            prior: the weight, from 0 to 1, with which the expected information (`rows` times the identity) is mixed
                into the measured information.
        """
        fit = ClippedState(state)
        rounds = fit.tally.rounds
        size = self.sums.parameters
        sd = np.sqrt(fit.tally.noise_variance) / rounds  # the noise in the mean of the late totals

        measured_part = (1 - prior) * fit.late_information / rounds
        expected_part = prior * fit.scale.rows * np.eye(size)
        information = measured_part + expected_part
        eigenvalues, eigenvectors = np.linalg.eigh(information)
        floor = fit.caps.information * sd * np.sqrt(size / 2)  # half of the noise matrix's largest eigenvalue
        floored_eigenvalues = np.maximum(eigenvalues, floor)
        inverse = (eigenvectors / floored_eigenvalues) @ eigenvectors.T
        step = self._limit_step(fit, fit.whitening, inverse @ fit.late_score / rounds)

        # If sites were absent, the totals were extrapolated by dividing them by the coverage. That divides the score's
        # variance by coverage², but the meat has been divided only once so far. Divide it a second time.
        meat = fit.late_meat / rounds / fit.tally.coverage
        unsqueeze = np.linalg.inv(fit.squeeze)
        if self.sums.may_have_tail:
            clipped_tail_covariance = estimate_clipped_covariance(self.sums, state, meat, sd)
        else:
            clipped_tail_covariance = np.zeros((size, size))
        bread = fit.whitening.T @ inverse
        site_shrinkage = None
        if self._site_penalty is not None:
            site_shrinkage = bread @ fit.whitening @ self._site_penalty.hessian
        return Solution(
            point=fit.late_points / rounds + step,
            step=step,
            bread=bread,
            unmeasured=eigenvectors[:, eigenvalues < floor],
            meat=meat,
            # The noise was added to squeezed scores, in units of the cap.
            noise=(fit.caps.score * sd) ** 2 * unsqueeze @ unsqueeze.T,
            unseen=clipped_tail_covariance,
            means=self._estimate_term_means(fit.whitening, floored_eigenvalues, eigenvectors),
            dispersion=float(max(np.trace(meat), 0) / floored_eigenvalues.sum()),
            site_shrinkage=site_shrinkage,
        )

    def _estimate_term_means(self, whitening: Floats, eigenvalues: Floats, eigenvectors: Floats) -> Floats:
        """Return each term's mean, weighted by the rows' variances, from the whitened information's decomposition.

        The unwhitened information is Σ variance·x·xᵀ, where x holds a row's terms and the intercepts' indicators. Those
        indicators add up to 1, so adding the intercepts' columns of that matrix gives Σ variance·x.
        """
        slopes = self.sums.slopes
        # With V for the unwhitened vectors, that matrix is V·diag(eigenvalues)·Vᵀ. Adding its intercepts' columns is
        # the same as replacing Vᵀ by the sum of the intercepts' rows of V.
        unwhitened_vectors = np.linalg.solve(whitening, eigenvectors)  # shape (parameters, eigenvectors)
        summed_intercept_rows = unwhitened_vectors[slopes:].sum(axis=0)
        weighted_sums = (unwhitened_vectors * eigenvalues) @ summed_intercept_rows
        total_variance = weighted_sums[slopes:].sum()
        return np.asarray(weighted_sums[:slopes] / total_variance)

    def _read_outliers(self, state: State, total: Total, rows: float) -> dict[str, Floats]:
        """Return how far each term's outliers lie from its centre (`estimate_reach`), and the inputs' corrected scales.

        If most of an input's values are equal, its learned scale is too small. It is widened to match the outliers.
        """
        design = self.sums.design
        counts = total.values / math.sqrt(OUTLIER_SHARE)
        sd = total.noise_sd / math.sqrt(OUTLIER_SHARE)
        numeric_terms = [term for term, has_number in zip(design.terms, design.has_number, strict=True) if has_number]
        widenings = {}
        for term, spread in zip(numeric_terms, estimate_spread(counts, sd, rows), strict=True):
            is_main_effect = len(term) == 1
            if is_main_effect and spread > 1:
                widenings[term[0].column] = spread

        # The outliers were counted in the old scales. A term shrinks by the widening of each input that it multiplies.
        divisors = np.ones(len(numeric_terms))
        for index, term in enumerate(numeric_terms):
            divisors[index] = math.prod(widenings.get(factor.column, 1.0) for factor in term)
        reach = np.zeros(self.sums.slopes)
        is_numeric_slope = design.has_number[1:]  # term 0 is the intercept
        # A term's reach is the value that only about `self.noise_sd` rows exceed.
        reach[is_numeric_slope] = estimate_reach(counts, sd, rows_beyond=self.noise_sd) / divisors
        scales = ClippedState(state).scales * [widenings.get(name, 1.0) for name in design.numbers]
        return {"fit.reach": reach, "design.scales": scales}

    @cached_property
    def _damping(self) -> Floats:
        """The curvature that is added for differences between the pieces' intercepts, shape (parameters, parameters).

        `centring` subtracts the intercepts' mean, so a common shift of all intercepts is not damped. Nor are slopes.
        """
        centring = np.eye(self.sums.pieces) - 1 / self.sums.pieces
        return np.pad(_PIECE_DAMPING * self.noise_sd * centring, (self.sums.slopes, 0))  # zeros for the slopes

    @cached_property
    def _penalty(self) -> Floats:
        """The Hessian of the agreed ridge penalty. Intercepts and site effects are not penalised."""
        design = self.sums.design
        # The fit uses *balanced* terms, in which a two-level indicator is −1 or 1. The ridge applies to the
        # coefficients of the plain terms, in which that indicator is 0 or 1.
        to_penalised_terms = design.from_balanced()[~design.is_intercept, 1:]  # shape (penalised terms, slopes)
        hessian = design.table.regression.ridge * to_penalised_terms.T @ to_penalised_terms
        return np.pad(hessian, (0, self.sums.pieces))  # zeros for the intercepts

    @cached_property
    def _site_penalty(self) -> SitePenalty | None:
        """The penalty on site effects; None if the study has none."""
        design = self.sums.design
        if not design.table.regression.site_penalty or len(design.sites) < 2:
            return None
        return SitePenalty(self.sums, self.noise_sd)

    def _unpack(self, state: State, total: Total) -> Moments:
        """Return the penalised score, the penalised and damped information, and the meat."""
        fit = ClippedState(state)
        size = self.sums.parameters
        score_sum, packed_information, packed_meat = np.split(total.values, [size, size + packed_size(size)])
        penalty = self._penalty
        if self._site_penalty is not None:
            penalty = penalty + self._site_penalty.hessian
        elif total.outsiders:
            # Noise would move the undetermined directions without limit. Holding them biases no other term.
            outsiders = Outsiders(total.outsiders, total.largest_site)
            is_pinned = np.pad(find_pinned(self.sums.design, outsiders)[1:], (0, self.sums.pieces))
            penalty = penalty + np.diag(fit.scale.rows * fit.scale.variance * is_pinned)
        if self.is_too_noisy(state):
            ridge = _SHRUNK_RIDGE * self.noise_sd * size
            is_slope = np.arange(size) < self.sums.slopes
            penalty = penalty + np.diag(np.where(is_slope, ridge, 0.0))

        # The sites divided each sum by its cap, and squeezed the scores in the score and the meat. Undo both. The
        # penalty's gradient and curvature are whitened to match those sums.
        unsqueeze = np.linalg.inv(fit.squeeze)
        score = fit.caps.score * unsqueeze @ score_sum - fit.whitening @ penalty @ fit.point
        regularisation = fit.whitening @ (self._damping + penalty) @ fit.whitening.T
        information = fit.caps.information * unpack_symmetric(packed_information, size) + regularisation
        meat = np.zeros((size, size))
        if len(packed_meat):  # only late rounds sum the meat
            meat = fit.caps.meat * unsqueeze @ unpack_symmetric(packed_meat, size) @ unsqueeze.T
        return Moments(score, information, meat)

    def _limit_step(self, fit: ClippedState, whitening: Floats, whitened_step: Floats) -> Floats:
        """Return a step in the parameters that changes the linear predictors by at most about 1."""
        # The information weights each row by its variance, so a whitened term has a typical size of 1 / √variance.
        length = float(np.linalg.norm(whitened_step) / np.sqrt(fit.scale.variance))
        step = whitening.T @ whitened_step / max(1.0, length)
        if self._site_penalty is not None:
            step = self._site_penalty.limit_step(step)
        slope_steps, intercept_steps = np.split(step, [self.sums.slopes])
        return np.append(slope_steps, np.clip(intercept_steps, -_LONGEST_PIECE_STEP, _LONGEST_PIECE_STEP))


def _inverse_square_root(matrix: Floats) -> Floats:
    eigenvalues, eigenvectors = np.linalg.eigh(matrix)
    return np.asarray((eigenvectors / np.sqrt(eigenvalues)) @ eigenvectors.T)
