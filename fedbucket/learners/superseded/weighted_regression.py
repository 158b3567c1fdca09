"""The private regression of version 1, kept so that its studies resume and verify. `clipped` replaces it.

    (ranges × 3 →) gram → fit × rounds (→ curves)

The first half of the fitting rounds approaches the solution by damped Newton steps. The second half spends most of the
budget: it measures the information once, and averages the points that Newton's method aims at. The covariance of that
average is the sandwich of the weighted score plus the known noise. All of it is post-processing of the released sums.
"""

from functools import cached_property

import numpy as np

from fedbucket.learners.regression import families
from fedbucket.learners.regression.design import Design, packed_size, unpack_symmetric
from fedbucket.learners.regression.life_table import LifeTable
from fedbucket.learners.regression.status import Status, model_tensors
from fedbucket.learners.sums.learner import State, Study, SumLearner, Total
from fedbucket.learners.sums.ranges import RangeFinder
from fedbucket.learners.superseded.weighted_sums import CAPS, GRAM_SHARE, PIECE_SCALE, TOTAL_SHARE, Parts, PrivateSums
from fedbucket.protocol.sums import FIT, SumRound
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

# Shares of μ². Ranges and curves come off the top, and the others divide the rest.
_RANGES = 0.1
_CURVES = 0.1
_GRAM = 0.06
_EARLY_SCORES = 0.09
_EARLY_INFORMATION = 0.06
_INFORMATION = 0.17
_SCORES = 0.57
_MEAT = 0.05
_DISPERSION = 0.02  # out of the scores' share, for the Gaussian family
_LARGEST_TRACE = 1.1  # of a usual row's information. The cap is the geometric mean of this and the expected trace
_RIDGE = 3.0  # per standard deviation of the study's noise: the shrinkage of a fit that has no intervals
_PIECE_RIDGE = 1.0  # likewise, of the intervals' deviations from their common hazard
_LEAST_GAIN = 0.15  # of an early step
_LONGEST_STEP = 1.5  # root mean square of an early step's change to the linear predictors
# The root mean square noise in the linear predictors, up to which a log link is linear enough for the intervals.
_LARGEST_BLUR = {"poisson": 0.15, None: 0.15}


class PrivateLearner(SumLearner):
    """Fits a generalised linear model, or proportional hazards that are constant between the times of the grid."""

    def __init__(self, study: Study) -> None:
        super().__init__(study)
        self._table = study.table
        self._design = Design(study.table)
        self._sums, self._terms = PrivateSums(self._design), len(self._design.terms)
        unscaled = {name: self._design.numbers[name] for name in study.table.unscaled}
        self._ranges = RangeFinder(study, unscaled, _RANGES)
        self._first_fit = study.table.range_rounds + 1
        self._early = study.rounds // 2

    @cached_property
    def plan(self) -> tuple[SumRound, ...]:
        ranges = [SumRound("ranges", self._ranges.size, each) for each in self._ranges.shares[: self._first_fit - 1]]
        if self._table.survival:
            curves = [SumRound("curves", LifeTable(self._table).size, _CURVES)]
        else:
            curves = []
        rest = 1 - sum(each.share for each in (*ranges, *curves))
        fits = [SumRound(FIT, sum(each.sizes(self._sums.parameters)), rest * sum(each)) for each in self._budgets]
        return (*ranges, SumRound("gram", packed_size(self._terms) + 3, rest * _GRAM), *fits, *curves)

    @cached_property
    def _budgets(self) -> list[Parts]:
        """Each fitting round's parts, as shares of the budget that ranges and curves leave."""
        measured = range(0, self._early, 2)
        late = self.study.rounds - self._early
        budgets = [
            Parts(_EARLY_SCORES / self._early, _EARLY_INFORMATION / len(measured) * (index in measured))
            for index in range(self._early)
        ]
        dispersion = _DISPERSION * (self._table.family == "gaussian")
        score = (_SCORES - dispersion) / late
        return [
            *budgets,
            Parts(score, _INFORMATION),
            *[Parts(score)] * (late - 2),
            Parts(score, 0.0, _MEAT, dispersion),
        ]

    def initial_state(self) -> State:
        """`fit.late` counts the averaged aims, and has their summed noise variance and their least coverage."""
        size = self._sums.parameters
        own = {
            "fit.whitening": np.eye(self._terms) / self._sums.typical_norm,
            "fit.weights": np.zeros(size),
            "fit.cap": np.ones(1),
            "fit.information": np.eye(size) * self.study.rows / self._terms,
            "fit.verdict": np.array([float(Status.INCOMPLETE)]),
            "fit.late": np.array([0.0, 0.0, 1.0]),
        }
        tensors = model_tensors(self._design, is_noised=True) | self._sums.target_state() | own
        return tensors | dict(self._ranges.initial_state())

    def sum_rows(self, round_: int, state: State, rows: Columns) -> Floats:
        match self.plan[round_].kind:
            case "ranges":
                return self._ranges.sum_rows(state, rows)
            case "gram":
                return self._sums.sum_gram(state, rows)
            case "curves":
                return LifeTable(self._table).sum_rows(rows)
        return self._sums.sum_fit(self._parts(round_), state, rows)

    def step(self, round_: int, state: State, total: Total | None) -> State:
        if total is None:
            return {}
        match self.plan[round_].kind:
            case "ranges":
                return self._standardise({**state, **self._ranges.step(state, total)})
            case "gram":
                return self._start(state, total.extrapolated)
            case "curves":
                return LifeTable(self._table).step(total)
        fitted = self._fit(round_, state, total)
        return {**fitted, **self._publish(fitted), "model.fitted_rounds": state["model.fitted_rounds"] + 1}

    def _parts(self, round_: int) -> Parts:
        budget = self._budgets[round_ - self._first_fit]
        return Parts(*(share / sum(budget) for share in budget))

    def _standardise(self, state: State) -> State:
        """Return the state with each learned column's median as its centre, and a spread as its scale."""
        centres = state["design.centres"].copy()
        scales = state["design.scales"].copy()
        for name, distribution in self._ranges.distributions(state).items():
            least, low, median, high, most = distribution.quantiles(np.array([0.025, 0.16, 0.5, 0.84, 0.975]))
            place = list(self._design.numbers).index(name)
            centres[place], scales[place] = median, max((high - low) / 2, (most - least) / 6, abs(median) / 100)
        return {**state, "design.centres": centres, "design.scales": scales}

    def _start(self, state: State, total: Total) -> State:
        """Return the whitening that gives rows a norm of about 1, and the fit of the intercept alone."""
        gram = unpack_symmetric(total.values[:-3], self._terms) / np.sqrt(GRAM_SHARE)
        counted, response, exposure = total.values[-3:] / np.sqrt(TOTAL_SHARE)
        noise_sd = total.noise_sd / np.sqrt(TOTAL_SHARE)
        rows = max(counted, 3 * noise_sd, 1.0)
        values, vectors = np.linalg.eigh(gram)
        values = _denoise(values, _spectral_norm(total.noise_sd / np.sqrt(GRAM_SHARE), self._terms)) + 1e-9 * rows
        variances = values * self._sums.typical_norm**2 / rows
        whitening = vectors / np.sqrt(variances * self._terms) @ vectors.T
        intercept, mean = self._fit_intercept(state, response, max(exposure, noise_sd, 1e-9), rows, noise_sd)
        weights = np.zeros(self._sums.parameters)
        weights[: self._terms] = np.linalg.solve(whitening, intercept * np.eye(self._terms)[0])
        family = self._table.family
        if family is None:
            trace = float(np.exp(min(intercept, 0)))
        else:
            trace = float((families.variance_of(family, mean) / self._sums.largest_residual(mean))[0])
        return {
            "fit.whitening": whitening,
            "fit.weights": weights,
            "fit.cap": np.clip(np.sqrt([trace * _LARGEST_TRACE * (0.5 if family == "binomial" else 1)]), *CAPS),
            "fit.information": np.eye(self._sums.parameters) * rows * trace / self._terms,
            "model.counts": np.array([counted, response * self._sums.response_range[1], 0.0, 0.0]),
        }

    def _fit_intercept(
        self, state: State, response: float, exposure: float, rows: float, noise_sd: float
    ) -> tuple[float, Floats]:
        """Return the intercept of a model without inputs, and its mean response."""
        if self._table.family == "gaussian":
            mean = np.clip(np.array([response / rows]), -1, 1)
            return float(mean[0]), mean
        least = min(max(noise_sd, 0.5) / rows, 0.5)
        mean = np.clip(np.array([response / rows]), least, 1 - least) * self._sums.response_range[1]
        if self._table.family == "binomial":
            return float(families.link_of("binomial", mean)[0]), mean
        return float(np.log(mean[0] * rows / exposure / self._sums.exposure_unit(state))), mean

    def _fit(self, round_: int, state: State, total: Total) -> State:
        parts = self._parts(round_)
        whole = total.extrapolated
        size = self._sums.parameters
        pieces = np.split(whole.values, np.cumsum(parts.sizes(size))[:-1])
        score, information, meat, dispersion = (
            each / np.sqrt(share or 1) for each, share in zip(pieces, parts, strict=True)
        )
        is_late = round_ - self._first_fit >= self._early
        state = dict(state)
        if parts.information:
            state |= self._measure(state, information, whole.noise_sd / np.sqrt(parts.information), is_late)
        penalty = self._penalty(state)
        weights = state["fit.weights"]
        inverse = np.linalg.pinv(state["fit.information"] + penalty, hermitian=True)
        step = inverse @ (score - penalty @ weights)
        score_sd = whole.noise_sd / np.sqrt(parts.score)
        if not is_late:
            return state | {"fit.weights": weights + self._damp(step, score - penalty @ weights, score_sd)}
        aims, variance, coverage = state["fit.late"] + [1, score_sd**2, 0]
        state |= {
            "fit.weights": weights + step / aims,
            "fit.late": np.array([aims, variance, min(coverage, total.coverage)]),
        }
        if parts.meat:
            if parts.dispersion:
                scale = _estimate_dispersion(dispersion, whole.noise_sd / np.sqrt(parts.dispersion))
            else:
                scale = 1.0
            state |= self._conclude(state, np.asarray(inverse), scale * unpack_symmetric(meat, size), step, score_sd)
        return state

    def _damp(self, step: Floats, score: Floats, score_sd: float) -> Floats:
        """Return an early step, shortened by the share of the score that is noise (James and Stein), and limited."""
        step = step * max(_LEAST_GAIN, 1 - len(score) * score_sd**2 / max(float(score @ score), 1e-300))
        return step / max(1.0, float(np.linalg.norm(step) / np.sqrt(self._terms)) / _LONGEST_STEP)

    def _measure(self, state: State, packed: Floats, noise_sd: float, is_late: bool) -> dict[str, Floats]:
        """Return the information with its eigenvalues kept above the noise and, late, whether it supports intervals."""
        cap = state["fit.cap"][0]
        size = self._sums.parameters
        measured = cap * unpack_symmetric(packed, size)
        loudness = _spectral_norm(cap * noise_sd, size)
        values, vectors = np.linalg.eigh(measured)
        if is_late:
            kept = np.maximum(values, loudness / 2)
        else:
            kept = np.maximum(values, 0) + loudness / 2
        found = {"fit.information": vectors * kept @ vectors.T}
        if is_late:
            is_clear = np.linalg.eigvalsh(measured[: self._terms, : self._terms])[0] > _spectral_norm(
                cap * noise_sd, self._terms
            )
            found["fit.verdict"] = np.array([float(Status.CONVERGED if is_clear else Status.TOO_NOISY)])
        return found

    def _penalty(self, state: State) -> Floats:
        """Return the penalty on the weights. Beyond the agreed ridge, only fits without intervals are shrunk."""
        is_clear = state["fit.verdict"][0] == Status.CONVERGED
        ridge = self._table.regression.ridge + _RIDGE * self.study.noise_sd * (not is_clear)
        penalty = np.eye(self._sums.parameters) * _PIECE_RIDGE * PIECE_SCALE**2 * (1 + self.study.noise_sd)
        slopes = state["fit.whitening"][1:]
        penalty[: self._terms, : self._terms] = ridge * slopes.T @ slopes
        return penalty

    def _conclude(
        self, state: State, inverse: Floats, meat: Floats, step: Floats, score_sd: float
    ) -> dict[str, Floats]:
        """Return the covariance and the status. A last step far beyond its noise shows that the fit has not settled."""
        aims, variance, coverage = state["fit.late"]
        values, vectors = np.linalg.eigh(meat * state["fit.cap"] / self._sums.least_bound / coverage)
        spread = vectors * (np.maximum(values, 0) + variance / aims**2) @ vectors.T
        standardise = state["fit.whitening"] @ inverse[: self._terms]
        covariance = standardise @ spread @ standardise.T
        last = np.abs(state["fit.whitening"] @ step[: self._terms])
        status = state["fit.verdict"]
        allowed = np.sqrt(np.diag(covariance)) + 6 * score_sd * np.linalg.norm(standardise, axis=1)
        if status[0] == Status.CONVERGED and (last > allowed).any():
            status = np.array([float(Status.UNSETTLED)])
        blur = np.sqrt(variance / self._terms) / aims * np.linalg.norm(inverse[: self._terms, : self._terms])
        if self._table.family == "poisson":  # from the total count too, which lucky noise cannot flatter as much
            signal = max(state["model.counts"][1] / self._sums.response_range[1], 1e-9)
            blur = max(blur, np.sqrt(variance) / aims * self._terms / signal)
        if status[0] == Status.CONVERGED and blur > _LARGEST_BLUR.get(self._table.family, np.inf):
            status = np.array([float(Status.TOO_NOISY)])
        return {"model.covariance": covariance, "model.status": status}

    def _publish(self, state: State) -> dict[str, Floats]:
        weights = state["fit.weights"]
        found = {"model.coefficients": state["fit.whitening"] @ weights[: self._terms]}
        if state["model.status"][0] == Status.NOT_CONVERGED:
            found["model.status"] = np.array([float(Status.INCOMPLETE)])
        if self._table.survival is not None:
            found["model.log_hazards"] = PIECE_SCALE * weights[self._terms :] - np.log(self._table.survival.grid[-1])
        return found


def _spectral_norm(noise_sd: float, size: int) -> float:
    """Return the typical largest eigenvalue of the noise in an unpacked symmetric matrix."""
    return noise_sd * float(np.sqrt(2 * size))


def _denoise(values: Floats, loudness: float) -> Floats:
    """Return a noised matrix's eigenvalues, with those inside the noise replaced by an equal part of the trace."""
    is_clear = values > loudness
    clear = (values + np.sqrt(np.maximum(values**2 - loudness**2, 0))) / 2 * is_clear
    rest = (values.sum() - clear.sum()) / max(np.count_nonzero(~is_clear), 1)
    return np.where(is_clear, clear, np.clip(rest, loudness / 40, loudness / 2))


def _estimate_dispersion(sums: Floats, noise_sd: float) -> float:
    """Return the residual variance, with one standard deviation of its noise added to stay on the safe side."""
    return float((max(sums[0], 0) + noise_sd) / max(sums[1], noise_sd, 1e-9))
