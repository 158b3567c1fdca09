"""The maximum likelihood fit without noise, by Newton's method: it equals the fit on the pooled rows.

    moments × 2 → fit × rounds (→ curves)

The sums are exact and not bounded, so they can disclose individuals.
"""

from collections.abc import Iterable
from functools import cached_property
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.learners.regression import families
from fedbucket.learners.regression.cox import partial_likelihood
from fedbucket.learners.regression.design import SITE, Design, pack_symmetric, packed_size, unpack_symmetric
from fedbucket.learners.regression.life_table import LifeTable
from fedbucket.learners.regression.status import Status, Withheld, model_tensors
from fedbucket.learners.sums.learner import State, Study, SumLearner, Total
from fedbucket.learners.sums.wide_sums import DIGITS, narrow, widen
from fedbucket.protocol.settings.tables.regression import WITHHOLDING_VERSION
from fedbucket.protocol.settings.tables.regression_entries import MOMENT_ROUNDS
from fedbucket.protocol.sums import FIT, SumRound
from fedbucket.tables.rows.columns import Columns, Split
from fedbucket.tables.rows.encoding import Floats

OUTCOME_VARIES = "\0varies"
"""A column that marks a block of a site whose outcomes differ, even if those in the block do not."""

_COUNTS = 5  # in front of a fitting round's sum: those of `model.counts`, and the log-likelihood
_GOODNESS = 3  # at the end of that sum, from version 2 on: `model.goodness`
_CONVERGED = 1e-6  # largest standardised step; the error that remains is about its square
_SINGULAR = 1e-11  # eigenvalue of the information matrix, scaled to a unit diagonal
_EARLY = 5  # rounds whose steps may be large in any fit
_DIVERGING = 0.3  # standardised step that keeps its size while a coefficient grows without limit


class _Counts(NamedTuple):
    """The tensor `model.counts`. `responses` is their sum: the events or positive cases."""

    rows: float
    responses: float
    incomplete: float
    persons: float


class _LastStep(NamedTuple):
    """The tensor `fit.last`: the best penalised log-likelihood, its rows, and the size of the step from it."""

    objective: float
    rows: float
    size: float


class ExactLearner(SumLearner):
    """Fits a generalised linear model, or a Cox model stratified by site."""

    needs_all_rows = "the risk sets of an exact Cox model do not add up over blocks, unlike a private survival model"

    def __init__(self, study: Study) -> None:
        super().__init__(study)
        self._table = study.table
        self._design = Design(study.table)
        self.adds_up = study.table.survival is None
        self._terms = len(self._design.terms)
        self._free = slice(1 if study.table.survival else 0, self._terms)  # Cox's model has no intercept
        self._standardised = list(self._design.numbers)
        if study.table.family == "gaussian":
            self._standardised.append(study.table.target)
        self._has_meat = bool(study.table.person or study.table.regression.robust)
        self._goodness = _GOODNESS if study.table.regression.version > 1 else 0
        self._withholds = study.table.regression.version >= WITHHOLDING_VERSION

    @cached_property
    def plan(self) -> tuple[SumRound, ...]:
        matrices = packed_size(self._terms) * (2 if self._has_meat else 1)
        sizes = [("moments", 2 * len(self._standardised) + 1)] * MOMENT_ROUNDS
        sizes += [(FIT, _COUNTS + self._terms + matrices + self._goodness)] * self.study.rounds
        if self._table.survival:
            sizes.append(("curves", LifeTable(self._table).size))
        return tuple(SumRound(kind, DIGITS * size, 1 / len(sizes)) for kind, size in sizes)

    def initial_state(self) -> State:
        """`fit.accepted` has the coefficients with the best likelihood, and `fit.last` is their `_LastStep`."""
        own = {"fit.accepted": np.zeros(self._terms), "fit.last": np.zeros(3), "fit.is_centred": np.zeros(1)}
        return model_tensors(self._design, is_noised=False) | own

    def row_sum(self, round_: int, state: State, split: Split) -> Floats:
        return widen(self.sum_rows(round_, self.sanitize(state), split.training))

    def finish_sum(self, round_: int, total: Floats) -> Floats:
        return widen(narrow(total))  # added digits exceed their 30 bits

    def advance(self, round_: int, state: State, total: Total | None) -> State:
        state = self.sanitize(state)
        if total is None:
            return state
        values = narrow(np.clip(total.values, -(2.0**40), 2.0**40))  # no honest digit is larger
        with np.errstate(all="ignore"):  # a client may send any numbers
            return self.sanitize({**state, **self.step(round_, state, Total(values, 0.0, total.coverage))})

    def sum_rows(self, round_: int, state: State, rows: Columns) -> Floats:
        """Return the sum over all of a site's rows: risk sets and persons do not divide into chunks."""
        kind = self.plan[round_].kind
        if kind == "curves":
            return LifeTable(self._table).sum_rows(rows)
        complete = self._design.complete_rows(rows)
        with np.errstate(over="ignore", invalid="ignore"):  # `widen` refuses the result
            if kind == "moments":
                return self._sum_moments(state, complete)
            return self._sum_likelihood(state, complete, len(rows) - len(complete))

    def step(self, round_: int, state: State, total: Total | None) -> State:
        if total is None:
            return {}
        if self.plan[round_].kind == "curves":
            return LifeTable(self._table).step(total)
        if self.plan[round_].kind == "moments":
            return self._standardise(state, total.values)
        return {**self._take_step(state, total.values), "model.fitted_rounds": state["model.fitted_rounds"] + 1}

    def _centres(self, state: State) -> Floats:
        return np.append(state["design.centres"], state["design.target"][0])[: len(self._standardised)]

    def _sum_moments(self, state: State, rows: Columns) -> Floats:
        """Return each column's count, and its sum until its mean is known, and then its squared deviations."""
        sums = []
        is_centred = bool(state["fit.is_centred"][0])
        for name, centre in zip(self._standardised, self._centres(state), strict=True):
            values = self._design.values_of(name, rows.values)
            known = values[~np.isnan(values)]
            sums += [len(known), np.square(known - centre).sum() if is_centred else known.sum()]
        return np.array([*sums, len(rows)], np.float64)

    def _standardise(self, state: State, total: Floats) -> State:
        counts, sums = total[:-1].reshape(-1, 2).T
        means = sums / np.maximum(counts, 1)
        inputs = len(self._design.numbers)
        target = state["design.target"].copy()
        if not state["fit.is_centred"][0]:
            target[: len(means) - inputs] = means[inputs:]
            return {"design.centres": means[:inputs], "design.target": target, "fit.is_centred": np.ones(1)}
        scales = np.where(means > 0, np.sqrt(np.abs(means)), 1.0)
        target[1 : 1 + len(means) - inputs] = scales[inputs:]
        return {"design.scales": scales[:inputs], "design.target": target}

    def _sum_likelihood(self, state: State, rows: Columns, incomplete: int) -> Floats:
        """Return the counts, the log-likelihood, its gradient, the information, Σ score·scoreᵀ and the goodness."""
        if rows.persons is not None:
            persons = np.unique(rows.persons, return_inverse=True)[1]
        else:
            persons = np.arange(len(rows))
        person_count = persons.max(initial=-1) + 1 if self._table.person else 0
        by_person = np.zeros((person_count, self._terms))
        responses = families.response_of(self._design, state, rows.values)
        value = 0.0
        gradient = np.zeros(self._terms)
        goodness = np.zeros(_GOODNESS)
        start = 0
        information, meat = np.zeros((2, self._terms, self._terms))
        for chunk in self._divide(rows, responses):
            span = slice(start, start + len(chunk))
            start = span.stop
            chunk_value, chunk_information, scores = self._likelihood(state, chunk, responses[span])
            value += chunk_value
            gradient += scores.sum(axis=0)
            information += chunk_information
            goodness += self._sum_goodness(state, chunk, responses[span], chunk_value)
            if self._table.person:
                np.add.at(by_person, persons[span], scores)
            elif self._has_meat:
                meat += scores.T @ scores
        if self._has_meat:
            matrices = [information, meat + by_person.T @ by_person]
        else:
            matrices = [information]
        counts = _Counts(len(rows), responses.sum(), incomplete, len(by_person))
        packed = map(pack_symmetric, matrices)
        return np.concatenate([counts, [value], gradient, *packed, goodness[: self._goodness]])

    def _divide(self, rows: Columns, responses: Floats) -> Iterable[Columns]:
        """Return the chunks that have a likelihood. A site's own intercept fits all 0s or all 1s perfectly."""
        if self._table.survival:
            return [rows]
        has_own_intercept = SITE in rows.values and self._table.family != "gaussian"
        is_constant = not responses.any() or (self._table.family == "binomial" and responses.all())
        if has_own_intercept and is_constant and OUTCOME_VARIES not in rows.values:
            return []
        return rows.chunks()

    def _sum_goodness(self, state: State, rows: Columns, response: Floats, value: float) -> Floats:
        if self._table.family is None or not self._goodness or not state["model.fitted_rounds"][0]:
            return np.array([value, 0.0, 0.0])
        linear = self._design.matrix(state, rows.values) @ state["model.coefficients"]
        return families.sum_goodness(
            self._table.family, response, linear + families.offset_of(self._design, rows.values)
        )

    def _likelihood(self, state: State, rows: Columns, response: Floats) -> tuple[float, Floats, Floats]:
        matrix = self._design.matrix(state, rows.values)
        coefficients = state["model.coefficients"]
        survival = self._table.survival
        if survival is not None:
            times = rows.values[survival.time]
            return partial_likelihood(matrix, times, response, coefficients, efron=survival.ties == "efron")
        family = self._table.family
        offset = families.offset_of(self._design, rows.values)
        assert family is not None
        if state["model.fitted_rounds"][0]:
            linear = matrix @ coefficients + offset
            mean = families.mean_of(family, linear)
            behind = np.zeros(len(rows))
        else:  # iteratively reweighted least squares starts at means near the responses, which saves several rounds
            mean = {"binomial": (response + 0.5) / 2, "poisson": response + 0.1, "gaussian": response}[family]
            linear = families.link_of(family, mean)
            behind = linear - offset
        variance = families.variance_of(family, mean)
        scores = matrix * (response - mean + variance * behind)[:, None]
        return families.log_likelihood(family, response, linear), matrix.T @ (variance[:, None] * matrix), scores

    def _take_step(self, state: State, total: Floats) -> State:
        ends = [_COUNTS, _COUNTS + self._terms, len(total) - self._goodness]
        head, gradient, matrices, goodness = np.split(total, ends)
        counts = _Counts(*head[:-1])
        value = head[-1]
        information, *meat = (
            unpack_symmetric(each, self._terms) for each in matrices.reshape(-1, packed_size(self._terms))
        )
        ridge = np.where(self._design.is_intercept, 0.0, self._table.regression.ridge)
        coefficients = state["model.coefficients"]
        changed = {"model.counts": np.array(counts), "model.flagged": np.zeros(self._terms)}
        information = information + np.diag(ridge)
        inverse, aliased, rank = self._invert(information)
        parameters = rank if self._withholds else self._terms
        if counts.rows <= parameters or (self._table.family != "gaussian" and counts.responses <= 0):
            return changed | _status(Status.TOO_FEW_ROWS)
        if self._withholds:
            changed["model.withheld"] = self._withhold(state, aliased, counts)
            aliased &= changed["model.withheld"] == Withheld.GIVEN
        elif self._design.sites and not (aliased & ~self._design.is_intercept).any():  # some sites added nothing
            changed["model.withheld"] = np.where(aliased, float(Withheld.NOT_ESTIMABLE), float(Withheld.GIVEN))
            aliased = np.zeros_like(aliased)
        if self._goodness:
            changed["model.goodness"] = goodness
        is_first = not state["model.fitted_rounds"][0]
        last = _LastStep(*state["fit.last"])
        if aliased.any() and (is_first or state["model.status"][0] == Status.COLLINEAR):
            return changed | _status(Status.COLLINEAR) | {"model.flagged": aliased.astype(np.float64)}
        objective = value - ridge @ np.square(coefficients) / 2
        is_worse = objective < last.objective - 1e-9 * (1 + abs(last.objective))
        if not is_first and last.rows == counts.rows and is_worse:  # the last step overshot
            halved = (coefficients + state["fit.accepted"]) / 2
            return changed | _status(Status.NOT_CONVERGED) | {"model.coefficients": halved}
        step = inverse @ (gradient - ridge * coefficients)
        size = float(np.abs(step).max())
        is_diverging = state["model.fitted_rounds"][0] >= _EARLY and size > max(_DIVERGING, 0.7 * last.size)
        if aliased.any() or is_diverging:
            flagged = aliased | (np.abs(step) > size / 4)
            changed |= _status(Status.SEPARATED) | {"model.flagged": flagged.astype(np.float64)}
        else:
            changed |= _status(Status.CONVERGED if size < _CONVERGED and not is_first else Status.NOT_CONVERGED)
        is_start = is_first and not self._table.survival  # its likelihood is not that of any coefficients
        return changed | {
            "model.coefficients": coefficients + step,
            "model.covariance": self._covariance(inverse, meat, counts, value, parameters),
            "fit.accepted": coefficients,
            "fit.last": np.array(_LastStep(objective, -1.0 if is_start else counts.rows, size)),
        }

    def _withhold(self, state: State, aliased: NDArray[np.bool_], counts: _Counts) -> Floats:
        """Return a `Withheld` for each term. One that loses its information later, on the same rows, is separated."""
        if state["model.fitted_rounds"][0] and _Counts(*state["model.counts"]).rows == counts.rows:
            return state["model.withheld"]
        if (aliased & ~self._design.is_intercept).any():
            reason = Withheld.INSEPARABLE
        else:
            reason = Withheld.NOT_ESTIMABLE
        return np.where(aliased, float(reason), float(Withheld.GIVEN))

    def _invert(self, information: Floats) -> tuple[Floats, NDArray[np.bool_], int]:
        """Return the inverse over the free terms, which are linear combinations of others, and the rank."""
        free = information[self._free, self._free]
        diagonal = np.diag(free)
        scales = np.where(diagonal > _SINGULAR * max(diagonal.max(), 1.0), np.abs(diagonal) ** -0.5, 0.0)
        values, vectors = np.linalg.eigh(np.nan_to_num(scales[:, None] * free * scales, posinf=0.0, neginf=0.0))
        inverse = np.zeros_like(information)
        aliased = np.zeros(self._terms, np.bool_)
        regular = values > _SINGULAR
        kept = scales[:, None] * vectors[:, regular]
        inverse[self._free, self._free] = kept / values[regular] @ kept.T
        aliased[self._free] = np.square(vectors[:, ~regular]).sum(axis=1) > 1e-6
        return inverse, aliased, int(regular.sum())

    def _covariance(
        self, inverse: Floats, meat: list[Floats], counts: _Counts, value: float, parameters: int
    ) -> Floats:
        """Return the covariance; a sandwich has the small-sample factors of Stata and statsmodels for persons."""
        rows = counts.rows
        persons = counts.persons
        if meat:
            factor = 1.0
            if self._table.person and not self._table.survival:
                factor = persons / max(persons - 1, 1) * (rows - 1) / (rows - parameters)
            return np.asarray(factor * inverse @ meat[0] @ inverse)
        if self._table.family == "gaussian":
            dispersion = -2 * value / (rows - parameters)
        else:
            dispersion = 1.0
        return inverse * dispersion


def _status(status: Status) -> dict[str, Floats]:
    return {"model.status": np.array([float(status)])}
