"""The maximum likelihood fit without noise, by Newton's method: it equals the fit on the pooled rows.

The study has two "moments" rounds, which give the means and standard deviations that standardise the numeric columns.
Each fitting round then takes one Newton step. A survival study ends with a "curves" round.

The sums are exact and not bounded, so they can disclose individuals. To keep secure aggregation from rounding them,
`widen` encodes each value as several fixed-point *digits*, and `narrow` decodes the total.

A term is *aliased* if it is a linear combination of other terms. A *version* is the setting `version` of the
regression's section in `[table]`.
"""

from collections.abc import Iterable
from dataclasses import replace
from functools import cached_property
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.settings.tables.regression_rules import MOMENT_ROUNDS
from fedbucket.protocol.sums import FIT, SumRound
from fedbucket.table_models.regression import families
from fedbucket.table_models.regression.cox import partial_likelihood
from fedbucket.table_models.regression.design import SITE, Design, pack_symmetric, packed_size, unpack_symmetric
from fedbucket.table_models.regression.leverage import corrects_leverage, sum_corrected_meat
from fedbucket.table_models.regression.life_table import LifeTable
from fedbucket.table_models.regression.outsiders import Outsiders, find_pinned
from fedbucket.table_models.regression.state import ExactState, FitCounts, LastStep
from fedbucket.table_models.regression.status import FitStatus, Withheld, model_tensors
from fedbucket.table_models.sums.learner import State, StudyParameters, SumLearner, Total
from fedbucket.table_models.sums.wide_sums import DIGITS, narrow, widen
from fedbucket.tables.rows.columns import Columns, Split
from fedbucket.tables.rows.encoding import Floats

OUTCOME_VARIES = "\0varies"
"""The name of a marker column that is added to each block of rows if the outcome varies in the site's whole table.

A large table is summed block by block, and `_list_chunks` can skip rows whose outcome is constant. The marker keeps it
from skipping a block in which the outcome just happens to be constant.
"""

_HEAD_SIZE = 5  # a fitting round's sum starts with the `FitCounts` and the log-likelihood
_GOODNESS_SIZE = 3  # from version 2 on, that sum ends with the elements of `model.goodness`
# The fit has converged if a step moves every standardised coefficient by less than this. Newton's method converges
# quadratically, so the remaining error is about the square of this.
_CONVERGED_STEP = 1e-6
# A smaller eigenvalue of the information matrix, scaled to a unit diagonal, counts as 0.
_SINGULAR_EIGENVALUE = 1e-11
_ALIASED_SHARE = 1e-6  # a term is aliased if its squared projection on the information's null space exceeds this
# Under *separation*, the inputs predict some outcomes perfectly, so a coefficient grows without limit. It is diagnosed
# if, after the early rounds, a step is still large and has hardly shrunk.
_EARLY_ROUNDS = 5  # any fit may take large steps in this many rounds
_DIVERGING_STEP = 0.3  # a step above this, in standardised units, is large
_SLOW_DECAY = 0.7  # a step above this share of the previous step has hardly shrunk
_LIKELIHOOD_TOLERANCE = 1e-9  # a smaller relative decrease of the likelihood is treated as rounding error
_NOT_COMPARABLE = -1.0  # a value of `LastStep.rows` that equals no real row count
_LARGEST_DIGIT = 2.0**40  # no honest total of digits is larger


class _LikelihoodSums(NamedTuple):
    """The total of a fitting round.

    Attributes:
        meat: Σ score·scoreᵀ, the middle factor of the sandwich covariance; None without robust standard errors.
        goodness: the log-likelihood, the deviance and Pearson's χ²; empty in version 1.
    """

    counts: FitCounts
    log_likelihood: float
    gradient: Floats
    information: Floats
    meat: Floats | None
    goodness: Floats


class ExactLearner(SumLearner):
    """Fits a generalised linear model, or a Cox model stratified by site."""

    # The reason that a site is given if its table is too large for a Cox model. A GLM can be summed block by block.
    needs_all_rows = "the risk sets of an exact Cox model do not add up over blocks, unlike a private survival model"

    def __init__(self, study: StudyParameters) -> None:
        super().__init__(study)
        self._table = study.table
        self._design = Design(study.table)
        self.adds_up = study.table.survival is None  # Cox's risk sets cannot be summed block by block
        self._term_count = len(self._design.terms)
        first_fitted = 1 if study.table.survival else 0  # term 0 is the intercept, which Cox's model lacks
        self._fitted_terms = slice(first_fitted, self._term_count)
        self._standardised_columns = list(self._design.numbers)
        if study.table.family == "gaussian":
            self._standardised_columns.append(study.table.target)
        # Robust and clustered standard errors need the "meat" of the sandwich covariance (see `_LikelihoodSums`).
        self._has_meat = bool(study.table.person or study.table.regression.robust)
        self._corrects_leverage = corrects_leverage(study.table)

    @cached_property
    def plan(self) -> tuple[SumRound, ...]:
        matrices = 2 if self._has_meat else 1  # the information, and optionally the sandwich's meat
        fit_size = _HEAD_SIZE + self._term_count + matrices * packed_size(self._term_count) + _GOODNESS_SIZE
        moments_size = 2 * len(self._standardised_columns) + 1  # see `_sum_moments`
        sizes = [("moments", moments_size)] * MOMENT_ROUNDS
        sizes += [(FIT, fit_size)] * self.study.rounds
        if self._table.survival:
            sizes.append(("curves", LifeTable(self._table).size))
        equal_share = 1 / len(sizes)
        return tuple(SumRound(kind, DIGITS * size, share=equal_share) for kind, size in sizes)

    def initial_state(self) -> State:
        tensors = model_tensors(self._design, is_noised=False)
        if self._corrects_leverage:
            tensors["fit.inverse"] = np.zeros((self._term_count, self._term_count))
        return tensors | {
            "fit.accepted": np.zeros(self._term_count),
            "fit.last": np.zeros(len(LastStep._fields)),
            "fit.is_centred": np.zeros(1),
        }

    def row_sum(self, round_: int, state: State, split: Split) -> Floats:
        return widen(self.sum_rows(round_, self.sanitize(state), split.training))

    def finish_sum(self, round_: int, total: Floats) -> Floats:
        return widen(narrow(total))  # propagate the carries: after adding blocks, a digit may exceed 30 bits

    def advance(self, round_: int, state: State, total: Total | None) -> State:
        state = self.sanitize(state)
        if total is None:
            return state
        values = narrow(np.clip(total.values, -_LARGEST_DIGIT, _LARGEST_DIGIT))
        with np.errstate(all="ignore"):  # the totals are not trusted, and may overflow or give NaN
            updates = self.step(round_, state, replace(total, values=values, noise_sd=0.0))
            return self.sanitize({**state, **updates})

    def sum_rows(self, round_: int, state: State, rows: Columns) -> Floats:
        """Sum `rows` without the base class's division into chunks, which would split risk sets and persons."""
        kind = self.plan[round_].kind
        if kind == "curves":
            return LifeTable(self._table).sum_rows(rows)
        complete = self._design.complete_rows(rows)
        with np.errstate(over="ignore", invalid="ignore"):  # `widen` raises an error if the sum is not finite
            if kind == "moments":
                return self._sum_moments(state, complete)
            return self._sum_likelihood(state, complete, incomplete=len(rows) - len(complete))

    def step(self, round_: int, state: State, total: Total | None) -> State:
        if total is None:
            return {}
        if self.plan[round_].kind == "curves":
            return LifeTable(self._table).step(total)
        if self.plan[round_].kind == "moments":
            return self._standardise(state, total.values)
        fit = ExactState(state)
        sums = self._unpack(total.values)
        # A term without information keeps its coefficient of 0.
        is_free = ~find_pinned(self._design, Outsiders(total.outsiders, total.largest_site))
        sums = sums._replace(information=np.where(np.outer(is_free, is_free), sums.information, 0.0))
        updates = self._take_step(fit, sums)
        return updates | {"model.fitted_rounds": np.array([fit.fitted_rounds + 1])}

    def _sum_moments(self, state: State, rows: Columns) -> Floats:
        """Return each column's count and sum, and then the number of rows.

        Once the means are known, the sums are of squared deviations from them.
        """
        fit = ExactState(state)
        centres = list(fit.centres)
        if self._table.family == "gaussian":
            centres.append(fit.target_centre)

        sums = []
        for name, centre in zip(self._standardised_columns, centres, strict=True):
            values = self._design.values_of(name, rows.values)
            values = values[~np.isnan(values)]
            if fit.is_centred:
                values = np.square(values - centre)
            sums += [len(values), values.sum()]
        return np.array([*sums, len(rows)], np.float64)

    def _standardise(self, state: State, total: Floats) -> State:
        """Return the centres after the first round of moments, and the scales after the second."""
        fit = ExactState(state)
        counts, sums = total[:-1].reshape(-1, 2).T  # one pair per column; the last element is the number of rows
        means = sums / np.maximum(counts, 1)
        input_count = len(self._design.numbers)
        has_target = self._table.family == "gaussian"  # its moments follow those of the inputs
        if not fit.is_centred:
            target_centre = means[-1] if has_target else fit.target_centre
            target = np.array([target_centre, fit.target_scale])
            return {"design.centres": means[:input_count], "design.target": target, "fit.is_centred": np.ones(1)}

        variances = means  # this round has summed squared deviations
        scales = np.where(variances > 0, np.sqrt(np.abs(variances)), 1.0)  # a constant column is not scaled
        target_scale = scales[-1] if has_target else fit.target_scale
        return {"design.scales": scales[:input_count], "design.target": np.array([fit.target_centre, target_scale])}

    def _sum_likelihood(self, state: State, rows: Columns, incomplete: int) -> Floats:
        """Return a site's sum for a fitting round: the fields of `_LikelihoodSums`, as one vector.

        Args:
            incomplete: the number of rows that were left out for a missing or invalid value.
        """
        if rows.persons is not None:
            _, persons = np.unique(rows.persons, return_inverse=True)
        else:
            persons = np.arange(len(rows))
        person_count = 0
        if self._table.person and len(persons):
            person_count = int(persons.max()) + 1  # indices start at 0
        person_scores = np.zeros((person_count, self._term_count))
        responses = families.response_of(self._design, state, rows.values)

        log_likelihood = 0.0
        gradient = np.zeros(self._term_count)
        goodness = np.zeros(_GOODNESS_SIZE)
        information = np.zeros((self._term_count, self._term_count))
        meat = np.zeros((self._term_count, self._term_count))
        start = 0
        for chunk in self._list_chunks(rows, responses):
            chunk_rows = slice(start, start + len(chunk))
            start = chunk_rows.stop
            chunk_likelihood, chunk_information, scores = self._likelihood(state, chunk, responses[chunk_rows])
            log_likelihood += chunk_likelihood
            gradient += scores.sum(axis=0)  # `scores` has the shape (rows, terms)
            information += chunk_information
            goodness += self._sum_goodness(state, chunk, responses[chunk_rows], chunk_likelihood)
            if self._table.person:
                np.add.at(person_scores, persons[chunk_rows], scores)
            elif self._corrects_leverage and ExactState(state).fitted_rounds:
                meat += sum_corrected_meat(self._design, ExactState(state), chunk.values, responses[chunk_rows])
            elif self._has_meat:
                meat += scores.T @ scores

        matrices = [information]
        if self._has_meat:
            # With a person column, only `person_scores` was filled above. Without one, only `meat` was.
            matrices.append(meat + person_scores.T @ person_scores)
        counts = FitCounts(len(rows), responses.sum(), incomplete, persons=len(person_scores))
        packed = map(pack_symmetric, matrices)
        return np.concatenate([counts, [log_likelihood], gradient, *packed, goodness])

    def _list_chunks(self, rows: Columns, responses: Floats) -> Iterable[Columns]:
        """Divide the rows into the chunks over which the likelihood is summed.

        A Cox model needs a single chunk. There is no chunk if the site has its own intercept, and its responses are all
        0 (or, in a logistic model, all 1). That intercept would fit them perfectly, so they say nothing about the
        slopes.
        """
        if self._table.survival:
            return [rows]
        # The rows have the column `SITE` only if the model has an intercept per site.
        has_own_intercept = SITE in rows.values and self._table.family != "gaussian"
        has_only_zeros = not responses.any()
        has_only_ones = self._table.family == "binomial" and responses.all()
        is_constant = has_only_zeros or has_only_ones
        # `rows` may be only one block of the table. The marker shows that the outcome varies in the whole table.
        if has_own_intercept and is_constant and OUTCOME_VARIES not in rows.values:
            return []
        return rows.chunks()

    def _sum_goodness(self, state: State, rows: Columns, response: Floats, log_likelihood: float) -> Floats:
        """Return the log-likelihood, the deviance and Pearson's χ². The last two are 0 where they are not measured."""
        fit = ExactState(state)
        # A Cox model has no family, and the first round has no coefficients yet.
        if self._table.family is None or not fit.fitted_rounds:
            return np.array([log_likelihood, 0.0, 0.0])
        linear = self._design.matrix(state, rows.values) @ fit.coefficients
        offset = families.offset_of(self._design, rows.values)
        return families.sum_goodness(self._table.family, response, linear + offset)

    def _likelihood(self, state: State, rows: Columns, response: Floats) -> tuple[float, Floats, Floats]:
        """Return the log-likelihood, the information matrix, and each row's score, shape (n, terms)."""
        fit = ExactState(state)
        matrix = self._design.matrix(state, rows.values)
        coefficients = fit.coefficients
        survival = self._table.survival
        if survival is not None:
            times = rows.values[survival.time]
            return partial_likelihood(matrix, times, response, coefficients, efron=survival.ties == "efron")

        family = self._table.family
        offset = families.offset_of(self._design, rows.values)
        assert family is not None
        if fit.fitted_rounds:
            linear = matrix @ coefficients + offset
            mean = families.mean_of(family, linear)
            starting_linear = np.zeros(len(rows))
        else:  # iteratively reweighted least squares starts at means near the responses, which saves several rounds
            starting_means = {"binomial": (response + 0.5) / 2, "poisson": response + 0.1, "gaussian": response}
            mean = starting_means[family]
            linear = families.link_of(family, mean)
            # The coefficients are still 0, so the first step must also fit this starting value of the linear predictor.
            # Adding variance × starting_linear to the residuals makes the Newton step that weighted least-squares fit.
            starting_linear = linear - offset

        variance = families.variance_of(family, mean)
        scores = matrix * (response - mean + variance * starting_linear)[:, None]
        information = matrix.T @ (variance[:, None] * matrix)
        return families.log_likelihood(family, response, linear), information, scores

    def _unpack(self, total: Floats) -> _LikelihoodSums:
        ends = [_HEAD_SIZE, _HEAD_SIZE + self._term_count, len(total) - _GOODNESS_SIZE]
        head, gradient, matrices, goodness = np.split(total, ends)
        *counts, log_likelihood = head
        packed_information, packed_meat = np.split(matrices, [packed_size(self._term_count)])
        information = unpack_symmetric(packed_information, self._term_count)
        meat = None
        if self._has_meat:
            meat = unpack_symmetric(packed_meat, self._term_count)
        return _LikelihoodSums(FitCounts(*counts), log_likelihood, gradient, information, meat, goodness)

    @cached_property
    def _ridge(self) -> Floats:
        """Each term's penalty. Intercepts have none."""
        return np.where(self._design.is_intercept, 0.0, self._table.regression.ridge)

    def _take_step(self, fit: ExactState, sums: _LikelihoodSums) -> dict[str, Floats]:
        """Check that the model is identified, and then take a Newton step."""
        counts = sums.counts
        updates = {"model.counts": np.array(counts), "model.flagged": np.zeros(self._term_count)}
        # Aliased terms are withheld, and use no degrees of freedom.
        inverse, aliased, parameters = self._invert(sums.information + np.diag(self._ridge))
        lacks_events = self._table.family != "gaussian" and counts.responses <= 0  # `responses` sums the outcomes
        if counts.rows <= parameters or lacks_events:
            return updates | _status_tensor(FitStatus.TOO_FEW_ROWS)

        # Terms that are aliased from the start are withheld. If they become aliased later, the cause is separation:
        # the information weights each row by its fitted variance, which tends to 0 if the row is predicted perfectly.
        updates["model.withheld"] = self._withhold(fit, aliased, counts)
        is_withheld = updates["model.withheld"] != Withheld.GIVEN
        blocking_terms = aliased & ~is_withheld
        updates["model.goodness"] = sums.goodness
        if self._corrects_leverage:
            updates["fit.inverse"] = inverse

        return updates | self._newton_step(fit, sums, inverse, blocking_terms, parameters)

    def _newton_step(
        self,
        fit: ExactState,
        sums: _LikelihoodSums,
        inverse: Floats,
        blocking_terms: NDArray[np.bool_],
        parameters: int,
    ) -> dict[str, Floats]:
        """Return the next coefficients and the status. A previous step that lowered the likelihood is halved.

        Args:
            inverse: the pseudo-inverse of the penalised information matrix.
            blocking_terms: marks the terms that became aliased during the fit, which is a sign of separation.
            parameters: the number of parameters, for the residual degrees of freedom.
        """
        is_first = not fit.fitted_rounds
        last = fit.last_step
        objective = sums.log_likelihood - self._ridge @ np.square(fit.coefficients) / 2
        # Likelihoods are comparable only on the same rows, and the rows change if other sites answer.
        is_comparable = not is_first and last.rows == sums.counts.rows
        # If the last step lowered the objective by more than rounding error, take back half of that step.
        rounding_error = _LIKELIHOOD_TOLERANCE * (1 + abs(last.objective))
        if is_comparable and objective < last.objective - rounding_error:
            # The accepted coefficients are those at which the last step started.
            halfway = (fit.coefficients + fit.accepted_coefficients) / 2
            return _status_tensor(FitStatus.NOT_CONVERGED) | {"model.coefficients": halfway}

        step = inverse @ (sums.gradient - self._ridge * fit.coefficients)
        size = float(np.abs(step).max())
        is_diverging = fit.fitted_rounds >= _EARLY_ROUNDS and size > max(_DIVERGING_STEP, _SLOW_DECAY * last.size)
        if blocking_terms.any() or is_diverging:
            is_growing = np.abs(step) > size / 4  # the terms that move at over a quarter of the fastest term's speed
            flagged = blocking_terms | is_growing
            updates = _status_tensor(FitStatus.SEPARATED) | {"model.flagged": flagged.astype(np.float64)}
        elif size < _CONVERGED_STEP and not is_first:
            updates = _status_tensor(FitStatus.CONVERGED)
        else:
            updates = _status_tensor(FitStatus.NOT_CONVERGED)

        rows = sums.counts.rows
        if is_first and not self._table.survival:
            # The first likelihood was computed at the starting means, not at coefficients. The next round must not
            # compare its likelihood with it.
            rows = _NOT_COMPARABLE
        return updates | {
            "model.coefficients": fit.coefficients + step,
            "model.covariance": self._covariance(inverse, sums, parameters),
            "fit.accepted": fit.coefficients,
            "fit.last": np.array(LastStep(float(objective), rows, size)),
        }

    def _withhold(self, fit: ExactState, aliased: NDArray[np.bool_], counts: FitCounts) -> Floats:
        """Return each term's `Withheld` code: why it gets no confidence interval, or `GIVEN` if it gets one.

        The codes are chosen in the first round, and again if the number of rows changes, as when other sites answer.
        If a term becomes aliased on the same rows, it predicts the outcome perfectly, which `_newton_step` reports.
        """
        if fit.fitted_rounds and fit.counts.rows == counts.rows:
            return fit.withheld
        if (aliased & ~self._design.is_intercept).any():
            reason = Withheld.INSEPARABLE  # collinear with the site effects or with other inputs
        else:
            reason = Withheld.NOT_ESTIMABLE
        return np.where(aliased, float(reason), float(Withheld.GIVEN))

    def _invert(self, information: Floats) -> tuple[Floats, NDArray[np.bool_], int]:
        """Return the pseudo-inverse over `_fitted_terms`, a mask of the aliased terms, and the rank.

        The matrix is first scaled to a unit diagonal, so that one threshold on the eigenvalues suits terms of any size.
        """
        fitted_block = information[self._fitted_terms, self._fitted_terms]
        diagonal = np.diag(fitted_block)
        has_information = diagonal > _SINGULAR_EIGENVALUE * max(diagonal.max(), 1.0)
        scales = np.where(has_information, np.abs(diagonal) ** -0.5, 0.0)
        unit_diagonal = np.nan_to_num(scales[:, None] * fitted_block * scales, posinf=0.0, neginf=0.0)
        eigenvalues, eigenvectors = np.linalg.eigh(unit_diagonal)
        is_nonzero = eigenvalues > _SINGULAR_EIGENVALUE

        # The pseudo-inverse is Σ v·vᵀ / λ over the non-zero eigenvalues λ, with each eigenvector v scaled back.
        directions = scales[:, None] * eigenvectors[:, is_nonzero]  # shape (fitted terms, rank)
        inverse = np.zeros_like(information)
        inverse[self._fitted_terms, self._fitted_terms] = (directions / eigenvalues[is_nonzero]) @ directions.T

        null_space = eigenvectors[:, ~is_nonzero]  # shape (fitted terms, fitted terms − rank)
        aliased = np.zeros(self._term_count, np.bool_)
        aliased[self._fitted_terms] = np.square(null_space).sum(axis=1) > _ALIASED_SHARE
        return inverse, aliased, int(is_nonzero.sum())

    def _covariance(self, inverse: Floats, sums: _LikelihoodSums, parameters: int) -> Floats:
        """Return the covariance of the coefficients.

        A GLM's sandwich estimate, if clustered by person, has the small-sample factors of Stata and statsmodels.
        """
        rows = sums.counts.rows
        persons = sums.counts.persons
        if sums.meat is not None:
            factor = 1.0
            if self._table.person and not self._table.survival:
                few_clusters_factor = persons / max(persons - 1, 1)
                degrees_of_freedom = rows - parameters
                factor = few_clusters_factor * (rows - 1) / degrees_of_freedom
            return np.asarray(factor * inverse @ sums.meat @ inverse)
        if self._table.family == "gaussian":
            # The sites compute the Gaussian log-likelihood with a variance of 1, and without its constant.
            residual_sum_of_squares = -2 * sums.log_likelihood
            dispersion = residual_sum_of_squares / (rows - parameters)
            return inverse * dispersion
        return inverse


def _status_tensor(status: FitStatus) -> dict[str, Floats]:
    return {"model.status": np.array([float(status)])}
