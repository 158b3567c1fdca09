"""The private regression of version 1, kept so that its studies can resume and be verified.

`regression.private_fit.clipped` replaces it. The rounds are, in order:

1. Three range rounds, if the scale of any column is unknown.
2. One round for the Gram matrix XᵀX. It gives the *whitening*, a linear map that decorrelates the model's terms.
3. The fitting rounds. They sum the *score* (the log-likelihood's gradient) and the Fisher *information*, with the row
   weights of `weighted_sums`.
4. For a survival model, one round for the survival curves. Its hazard is constant on each *piece*, or time interval.

The *early* half of the fitting rounds approaches the solution by damped Newton steps. The *late* half spends most of
the budget: it measures the information once, and averages the end points of full Newton steps. The covariance of that
average is a sandwich, bread · meat · bread, where the bread is the inverse information, and the meat is the variance of
the weighted score plus the known noise. All of this is post-processing of the released sums.

`fit.weights` holds the parameters, not row weights: the whitened coefficients, and then one value per piece.
`fit.verdict` rates only the information matrix: CONVERGED means that it is precise enough for confidence intervals.
"""

from functools import cached_property

import numpy as np

from fedbucket.learners.regression import families
from fedbucket.learners.regression.design import Design, packed_size, unpack_symmetric
from fedbucket.learners.regression.life_table import LifeTable
from fedbucket.learners.regression.state import FitCounts
from fedbucket.learners.regression.status import FitStatus, model_tensors
from fedbucket.learners.sums.learner import State, StudyParameters, SumLearner, Total
from fedbucket.learners.sums.ranges import RangeFinder
from fedbucket.learners.superseded.weighted_sums import (
    CAPS,
    GRAM_SHARE,
    PIECE_SCALE,
    TOTAL_SHARE,
    PrivateSums,
    RoundShares,
    WeightedState,
)
from fedbucket.protocol.sums import FIT, SumRound
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

# Shares of the privacy budget (μ²). The first two are shares of the whole, and the others are shares of the remainder.
_RANGES_SHARE = 0.1
_CURVES_SHARE = 0.1
_GRAM_ROUND_SHARE = 0.06  # the imported GRAM_SHARE and TOTAL_SHARE divide this round's budget among its sums
_EARLY_SCORES_SHARE = 0.09
_EARLY_INFORMATION_SHARE = 0.06
_LATE_INFORMATION_SHARE = 0.17
_LATE_SCORES_SHARE = 0.57
_MEAT_SHARE = 0.05
_DISPERSION_SHARE = 0.02  # out of the late scores' share, for the Gaussian family
# An upper bound on the trace of a typical row's information matrix. It is halved for the binomial family.
# `fit.cap`, which limits every row's trace, is the geometric mean of this bound and the expected trace.
_LARGEST_TRACE = 1.1
_RIDGE = 3.0  # a fit without confidence intervals is shrunk by a ridge of this many standard deviations of the noise
_PIECE_RIDGE = 1.0  # a similar ridge shrinks the hazards of the time intervals towards their common value
_MIN_STEP_FACTOR = 0.15  # shrinking an early step for noise keeps at least this share of its length
_LONGEST_STEP = 1.5  # root mean square of an early step's change to the linear predictors
_STEP_NOISE_SDS = 6  # the last step may exceed one standard error by this many standard deviations of its noise
# The *blur* is the root mean square noise in the linear predictors. With a larger blur, the log link is too far from
# linear, and the intervals are withheld.
_LARGEST_BLUR = {"poisson": 0.15, None: 0.15}  # by family; a survival model has the family None
_TOTALS = 3  # the Gram round also sums the rows, the responses and the exposures


class PrivateLearner(SumLearner):
    """Fits a generalised linear model, or proportional hazards that are constant between the times of the grid."""

    def __init__(self, study: StudyParameters) -> None:
        super().__init__(study)
        self._table = study.table
        self._design = Design(study.table)
        self._sums = PrivateSums(self._design)
        self._term_count = len(self._design.terms)
        unscaled = {name: self._design.numbers[name] for name in study.table.unscaled}
        self._ranges = RangeFinder(study, unscaled, _RANGES_SHARE)
        self._first_fit = study.table.range_rounds + 1  # the Gram round follows the range rounds
        self._early_rounds = study.rounds // 2

    @cached_property
    def plan(self) -> tuple[SumRound, ...]:
        range_shares = self._ranges.shares[: self._table.range_rounds]
        ranges = [SumRound("ranges", self._ranges.size, share) for share in range_shares]
        if self._table.survival:
            curves = [SumRound("curves", LifeTable(self._table).size, _CURVES_SHARE)]
        else:
            curves = []
        rest = 1 - sum(planned.share for planned in (*ranges, *curves))
        fits = []
        for shares in self._budgets:
            size = sum(shares.sizes(self._sums.parameters))
            fits.append(SumRound(FIT, size, rest * sum(shares)))
        gram = SumRound("gram", packed_size(self._term_count) + _TOTALS, rest * _GRAM_ROUND_SHARE)
        return (*ranges, gram, *fits, *curves)

    @cached_property
    def _budgets(self) -> list[RoundShares]:
        """The budget of each part of each fitting round, as a share of what remains after the ranges and the curves."""
        information_rounds = range(0, self._early_rounds, 2)  # every other early round measures the information
        budgets = []
        for index in range(self._early_rounds):
            information = 0.0
            if index in information_rounds:
                information = _EARLY_INFORMATION_SHARE / len(information_rounds)
            budgets.append(RoundShares(_EARLY_SCORES_SHARE / self._early_rounds, information))

        late_rounds = self.study.rounds - self._early_rounds
        dispersion = _DISPERSION_SHARE if self._table.family == "gaussian" else 0.0
        score = (_LATE_SCORES_SHARE - dispersion) / late_rounds
        budgets.append(RoundShares(score, information=_LATE_INFORMATION_SHARE))
        budgets += [RoundShares(score)] * (late_rounds - 2)  # all late rounds but the first and the last
        budgets.append(RoundShares(score, meat=_MEAT_SHARE, dispersion=dispersion))
        return budgets

    def initial_state(self) -> State:
        size = self._sums.parameters
        fit_tensors = {
            "fit.whitening": np.eye(self._term_count) / self._sums.typical_norm,
            "fit.weights": np.zeros(size),
            "fit.cap": np.ones(1),
            "fit.information": np.eye(size) * self.study.rows / self._term_count,
            "fit.verdict": np.array([float(FitStatus.INCOMPLETE)]),
            "fit.late": np.array([0.0, 0.0, 1.0]),  # the rounds, noise variance and coverage: see `WeightedState`
        }
        tensors = model_tensors(self._design, is_noised=True) | self._sums.target_state() | fit_tensors
        return tensors | dict(self._ranges.initial_state())

    def sum_rows(self, round_: int, state: State, rows: Columns) -> Floats:
        match self.plan[round_].kind:
            case "ranges":
                return self._ranges.sum_rows(state, rows)
            case "gram":
                return self._sums.sum_gram(state, rows)
            case "curves":
                return LifeTable(self._table).sum_rows(rows)
        return self._sums.sum_fit(self._shares_of_round(round_), state, rows)

    def step(self, round_: int, state: State, total: Total | None) -> State:
        if total is None:
            return {}
        match self.plan[round_].kind:
            case "ranges":
                return self._standardise({**state, **self._ranges.step(state, total)})
            case "gram":
                return self._initialize_fit(state, total.extrapolated)  # scaled up to the rows of all clients
            case "curves":
                return LifeTable(self._table).step(total)
        fitted = self._fit(round_, state, total)
        return {**fitted, **self._derive_model(fitted), "model.fitted_rounds": state["model.fitted_rounds"] + 1}

    def _shares_of_round(self, round_: int) -> RoundShares:
        """Return the shares of a fitting round's parts, rescaled so that they add up to 1."""
        budget = self._budgets[round_ - self._first_fit]
        return RoundShares(*(share / sum(budget) for share in budget))

    def _standardise(self, state: State) -> State:
        """Return the state with a centre (the median) and a scale for each column of the range rounds."""
        centres = WeightedState(state).centres.copy()
        scales = WeightedState(state).scales.copy()
        for name, distribution in self._ranges.distributions(state).items():
            quantiles = distribution.quantiles(np.array([0.025, 0.16, 0.5, 0.84, 0.975]))
            low_tail, low, median, high, high_tail = quantiles
            index = list(self._design.numbers).index(name)
            centres[index] = median
            normal_sd = (high - low) / 2  # a normal distribution's 16 % and 84 % quantiles are two SDs apart
            # That is near 0 if most values are equal, so the tails and the median give heuristic lower limits.
            scales[index] = max(normal_sd, (high_tail - low_tail) / 6, abs(median) / 100)
        return {**state, "design.centres": centres, "design.scales": scales}

    def _initialize_fit(self, state: State, total: Total) -> State:
        """Return the fit's starting point from the Gram round: the whitening, and a model with only an intercept."""
        # Clients scale each part of the sum by the square root of its share, so undo that.
        gram = unpack_symmetric(total.values[:-_TOTALS], self._term_count) / np.sqrt(GRAM_SHARE)
        counted_rows, response, exposure = total.values[-_TOTALS:] / np.sqrt(TOTAL_SHARE)
        noise_sd = total.noise_sd / np.sqrt(TOTAL_SHARE)
        rows = max(counted_rows, 3 * noise_sd, 1.0)  # noise can make the count tiny or negative, and it is a divisor
        whitening = self._compute_whitening(gram, total.noise_sd / np.sqrt(GRAM_SHARE), rows)

        intercept, mean = self._fit_intercept(state, response, max(exposure, noise_sd, 1e-9), rows, noise_sd)
        weights = np.zeros(self._sums.parameters)
        intercept_only = np.eye(self._term_count)[0]  # 1 for the intercept, which is term 0, and 0 for every slope
        coefficients = intercept * intercept_only
        weights[: self._term_count] = np.linalg.solve(whitening, coefficients)

        trace = self._estimate_row_trace(intercept, mean)
        family_factor = 0.5 if self._table.family == "binomial" else 1
        _, largest_response = self._sums.response_range
        return {
            "fit.whitening": whitening,
            "fit.weights": weights,
            "fit.cap": np.clip(np.sqrt([trace * _LARGEST_TRACE * family_factor]), *CAPS),
            "fit.information": np.eye(self._sums.parameters) * rows * trace / self._term_count,
            "model.counts": np.array(FitCounts(counted_rows, responses=response * largest_response)),
        }

    def _compute_whitening(self, gram: Floats, noise_sd: float, rows: float) -> Floats:
        """Return the whitening matrix: a scaled inverse square root of the denoised Gram matrix."""
        eigenvalues, eigenvectors = np.linalg.eigh(gram)
        noise_norm = _spectral_norm(noise_sd, self._term_count)
        eigenvalues = _denoise(eigenvalues, noise_norm) + 1e-9 * rows  # above 0 even without noise
        variances = eigenvalues * self._sums.typical_norm**2 / rows  # clients divide each row by `typical_norm`
        # Give each direction the mean square 1 / terms, so that a row's squares add up to about 1.
        scaled_eigenvectors = eigenvectors / np.sqrt(variances * self._term_count)
        whitening: Floats = scaled_eigenvectors @ eigenvectors.T
        return whitening

    def _estimate_row_trace(self, intercept: float, mean: Floats) -> float:
        """Estimate the trace of one row's information under the model without inputs.

        For a whitened row of norm 1, the trace is the response's variance times the row's weight. That weight is
        1 / the largest possible residual.
        """
        family = self._table.family
        if family is None:  # a survival model
            # The variance is the cumulative hazard H = exp(intercept), and the largest residual is max(H, 1).
            # Their ratio is min(H, 1).
            return float(np.exp(min(intercept, 0)))
        (trace,) = families.variance_of(family, mean) / self._sums.largest_residual(mean)
        return float(trace)

    def _fit_intercept(
        self, state: State, response: float, exposure: float, rows: float, noise_sd: float
    ) -> tuple[float, Floats]:
        """Return the intercept of a model without inputs, and its mean response.

        `response` and `exposure` are noised sums over the rows. Each response was scaled to a size of at most 1.
        """
        if self._table.family == "gaussian":
            mean = np.clip(np.array([response / rows]), -1, 1)  # clients map the agreed range to [−1, 1]
            return float(mean[0]), mean
        # Keep the response's share of its maximum away from 0 and 1, so that the intercept is finite.
        margin = min(max(noise_sd, 0.5) / rows, 0.5)
        _, largest_response = self._sums.response_range
        mean = np.clip(np.array([response / rows]), margin, 1 - margin) * largest_response
        if self._table.family == "binomial":
            return float(families.link_of("binomial", mean)[0]), mean
        total_response = mean[0] * rows
        rate = total_response / exposure / self._sums.exposure_unit(state)  # clients sent exposures in that unit
        return float(np.log(rate)), mean

    def _fit(self, round_: int, state: State, total: Total) -> State:
        """Return the state after one Newton step. The last round also estimates the covariance."""
        shares = self._shares_of_round(round_)
        full_total = total.extrapolated
        size = self._sums.parameters
        score, information, meat, dispersion_sums = _split_sums(full_total.values, shares, size)
        is_late = round_ - self._first_fit >= self._early_rounds
        state = dict(state)
        if shares.information:
            state |= self._read_information(
                state, information, full_total.noise_sd / np.sqrt(shares.information), is_late
            )

        fit = WeightedState(state)
        penalty = self._penalty(fit)
        inverse = np.linalg.pinv(fit.information + penalty, hermitian=True)
        penalized_score = score - penalty @ fit.weights
        step = inverse @ penalized_score
        score_sd = full_total.noise_sd / np.sqrt(shares.score)
        if not is_late:
            return state | {"fit.weights": fit.weights + self._damp(step, penalized_score, score_sd)}

        # The weights become the running mean of the late steps' end points, `fit.weights + step`.
        late_rounds = fit.late_rounds + 1
        noise_variance = fit.late_noise_variance + score_sd**2
        state |= {
            "fit.weights": fit.weights + step / late_rounds,
            "fit.late": np.array([late_rounds, noise_variance, min(fit.late_coverage, total.coverage)]),
        }
        if shares.meat:  # only the last round measures it
            if shares.dispersion:
                dispersion = _estimate_dispersion(dispersion_sums, full_total.noise_sd / np.sqrt(shares.dispersion))
            else:
                dispersion = 1.0
            state |= self._estimate_covariance(
                state, np.asarray(inverse), dispersion * unpack_symmetric(meat, size), step, score_sd
            )
        return state

    def _damp(self, step: Floats, score: Floats, score_sd: float) -> Floats:
        """Shrink an early step by the share of the score that is noise (James–Stein), and cap its length."""
        squared_noise_norm = len(score) * score_sd**2  # in expectation
        squared_score_norm = max(float(score @ score), 1e-300)  # never 0
        noise_share = squared_noise_norm / squared_score_norm
        step = step * max(_MIN_STEP_FACTOR, 1 - noise_share)
        # A whitened term has the mean square 1 / terms, so this is the typical change in a row's linear predictor.
        length = float(np.linalg.norm(step) / np.sqrt(self._term_count))
        return step / max(1.0, length / _LONGEST_STEP)

    def _read_information(self, state: State, packed: Floats, noise_sd: float, is_late: bool) -> dict[str, Floats]:
        """Return the information matrix, with its eigenvalues kept above the noise.

        A late round also returns the verdict on whether the matrix is precise enough for intervals.
        """
        cap = WeightedState(state).cap
        size = self._sums.parameters
        measured = cap * unpack_symmetric(packed, size)  # clients divide the information by the cap
        noise_norm = _spectral_norm(cap * noise_sd, size)
        eigenvalues, eigenvectors = np.linalg.eigh(measured)
        if not is_late:
            eigenvalues = np.maximum(eigenvalues, 0) + noise_norm / 2
            return {"fit.information": _rebuild_matrix(eigenvalues, eigenvectors)}

        eigenvalues = np.maximum(eigenvalues, noise_norm / 2)
        # Intervals are given only for the terms, so the verdict ignores the pieces' rows and columns.
        smallest_eigenvalue = np.linalg.eigvalsh(measured[: self._term_count, : self._term_count])[0]
        is_above_noise = smallest_eigenvalue > _spectral_norm(cap * noise_sd, self._term_count)
        verdict = FitStatus.CONVERGED if is_above_noise else FitStatus.TOO_NOISY
        return {
            "fit.information": _rebuild_matrix(eigenvalues, eigenvectors),
            "fit.verdict": np.array([float(verdict)]),
        }

    def _penalty(self, fit: WeightedState) -> Floats:
        """Return the penalty matrix. The slopes get an extra ridge until the information is precise enough."""
        ridge = self._table.regression.ridge
        if fit.verdict != FitStatus.CONVERGED:
            ridge += _RIDGE * self.study.noise_sd
        # The parameters are the terms' weights, and then one weight per time interval. Fill the diagonal for the
        # intervals, and overwrite the terms' block below. An interval's weight changes its log hazard by
        # PIECE_SCALE × weight, and the ridge penalises the square of that change.
        noise_factor = 1 + self.study.noise_sd  # the 1 keeps a ridge at low noise
        penalty = np.eye(self._sums.parameters) * _PIECE_RIDGE * PIECE_SCALE**2 * noise_factor
        slopes = fit.whitening[1:]  # maps the whitened weights to all coefficients except the intercept
        penalty[: self._term_count, : self._term_count] = ridge * slopes.T @ slopes
        return penalty

    def _estimate_covariance(
        self, state: State, inverse: Floats, meat: Floats, step: Floats, score_sd: float
    ) -> dict[str, Floats]:
        """Return the covariance and the status. A last step far beyond its noise shows that the fit has not settled.

        Args:
            inverse: the inverse of the penalised information matrix.
        """
        fit = WeightedState(state)
        # Clients multiply the meat by least_bound / cap, so that each row adds a norm of at most 1. Undo that.
        # `least_bound` is 1 / the largest weight that a row can have.
        unscaled_meat = meat * fit.cap / self._sums.least_bound
        # If clients were absent, the score was extrapolated from a share of the rows, which raises its variance.
        sampling_covariance = unscaled_meat / fit.late_coverage
        eigenvalues, eigenvectors = np.linalg.eigh(sampling_covariance)
        noise_variance = fit.late_noise_variance / fit.late_rounds**2  # of the mean of the late scores
        score_covariance = _rebuild_matrix(np.maximum(eigenvalues, 0) + noise_variance, eigenvectors)
        bread = fit.whitening @ inverse[: self._term_count]  # shape (terms, parameters)
        covariance = bread @ score_covariance @ bread.T

        last_step = np.abs(fit.whitening @ step[: self._term_count])
        standard_errors = np.sqrt(np.diag(covariance))
        noise_allowance = _STEP_NOISE_SDS * score_sd * np.linalg.norm(bread, axis=1)
        allowed_step = standard_errors + noise_allowance
        status = fit.verdict
        if status == FitStatus.CONVERGED:
            if (last_step > allowed_step).any():
                status = FitStatus.UNSETTLED
            elif self._estimate_blur(fit, inverse) > _LARGEST_BLUR.get(self._table.family, np.inf):
                status = FitStatus.TOO_NOISY
        return {"model.covariance": covariance, "model.status": np.array([float(status)])}

    def _estimate_blur(self, fit: WeightedState, inverse: Floats) -> float:
        """Return the root mean square of the noise in the linear predictors."""
        inverse_norm = np.linalg.norm(inverse[: self._term_count, : self._term_count])
        # The mean late score has noise of SD √late_noise_variance / late_rounds. `inverse_norm` converts that to the
        # norm of the noise in the weights, and 1 / √terms is the typical size of a whitened term.
        blur = np.sqrt(fit.late_noise_variance / self._term_count) / fit.late_rounds * inverse_norm
        # Also estimate the blur from the total count, which noise is less likely to overstate than the information.
        if self._table.family == "poisson":
            _, largest_response = self._sums.response_range
            signal = max(fit.counts.responses / largest_response, 1e-9)
            # The formula above, for an information of signal / terms in every direction: `inverse_norm` is then
            # √terms × terms / signal.
            blur = max(blur, np.sqrt(fit.late_noise_variance) / fit.late_rounds * self._term_count / signal)
        return float(blur)

    def _derive_model(self, state: State) -> dict[str, Floats]:
        """Return the `model.*` tensors that follow from the whitened weights."""
        fit = WeightedState(state)
        term_weights, piece_weights = np.split(fit.weights, [self._term_count])
        updates = {"model.coefficients": fit.whitening @ term_weights}
        # NOT_CONVERGED is only the initial status. INCOMPLETE marks estimates that have no covariance yet.
        if fit.status == FitStatus.NOT_CONVERGED:
            updates["model.status"] = np.array([float(FitStatus.INCOMPLETE)])
        if self._table.survival is not None:
            # The fit measures time in units of the whole grid. Convert its hazards to the time column's unit.
            updates["model.log_hazards"] = PIECE_SCALE * piece_weights - np.log(self._table.survival.grid[-1])
        return updates


def _split_sums(values: Floats, shares: RoundShares, parameters: int) -> list[Floats]:
    """Split a fitting round's total into the parts of `RoundShares`. A part that was not measured is empty."""
    boundaries = np.cumsum(shares.sizes(parameters))[:-1]
    parts = []
    for part, share in zip(np.split(values, boundaries), shares, strict=True):
        if share:
            parts.append(part / np.sqrt(share))  # clients scale each part by the square root of its share
        else:
            parts.append(part)
    return parts


def _rebuild_matrix(eigenvalues: Floats, eigenvectors: Floats) -> Floats:
    """Return the symmetric matrix V·diag(λ)·Vᵀ that has the eigenvalues λ and the eigenvectors V."""
    return (eigenvectors * eigenvalues) @ eigenvectors.T


def _spectral_norm(noise_sd: float, size: int) -> float:
    """Return the typical largest eigenvalue of the noise in an unpacked symmetric matrix.

    By Wigner's semicircle law, it is 2σ√size if the off-diagonal elements have the SD σ. `unpack_symmetric` divides
    those elements by √2, so σ = noise_sd / √2.
    """
    return noise_sd * float(np.sqrt(2 * size))


def _denoise(eigenvalues: Floats, noise_norm: float) -> Floats:
    """Estimate a matrix's true eigenvalues from its noised ones.

    An eigenvalue above `noise_norm` is corrected for the noise's upward bias. The others cannot be told from noise, so
    they share the remaining trace equally.
    """
    is_above_noise = eigenvalues > noise_norm
    # Noise moves a large eigenvalue λ to about λ + noise_norm² / (4λ). Solve that for λ.
    discriminants = np.maximum(eigenvalues**2 - noise_norm**2, 0)
    debiased = (eigenvalues + np.sqrt(discriminants)) / 2
    large_eigenvalues = np.where(is_above_noise, debiased, 0.0)
    remaining_trace = eigenvalues.sum() - large_eigenvalues.sum()
    other_count = np.count_nonzero(~is_above_noise)
    mean_of_others = remaining_trace / max(other_count, 1)
    # Heuristic limits keep that common value positive, and below every corrected eigenvalue.
    return np.where(is_above_noise, large_eigenvalues, np.clip(mean_of_others, noise_norm / 40, noise_norm / 2))


def _estimate_dispersion(sums: Floats, noise_sd: float) -> float:
    """Return the residual variance plus one standard deviation of its noise, so that intervals err on the wide side.

    Args:
        sums: the summed squared scores, and their expectation if the residual variance were 1.
    """
    squared_scores, expected_squares = sums
    return float((max(squared_scores, 0) + noise_sd) / max(expected_squares, noise_sd, 1e-9))
