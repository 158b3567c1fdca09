"""The results of a regression as a study publishes them: a coefficient table, its notes, and survival curves."""

import math
from collections.abc import Iterator

import numpy as np

from fedbucket.table_models.regression.coefficients import (
    INSEPARABLE,
    NOT_ADJUSTED,
    OTHER_UNIT,
    SEPARATING,
    Coefficient,
    CurvePoint,
    Estimates,
    Ratio,
    format_first_names,
)
from fedbucket.table_models.regression.design import Term
from fedbucket.table_models.regression.life_table import Z95, LifeTable
from fedbucket.table_models.regression.model import RegressionModel
from fedbucket.table_models.regression.other_units import find_other_units, find_related_terms
from fedbucket.table_models.regression.output.notes import SITE_LEVEL, list_notes
from fedbucket.table_models.regression.site_estimates import estimate_by_site
from fedbucket.table_models.regression.state import RegressionState
from fedbucket.table_models.regression.status import FitStatus, Withheld
from fedbucket.table_models.sums.row_flow import read_flow
from fedbucket.tables.rows.encoding import Floats

# The name of an exponentiated coefficient, by family. A survival model has the family None.
_RATIOS: dict[str | None, Ratio] = {"binomial": "odds ratio", "poisson": "rate ratio", None: "hazard ratio"}

# Why a confidence interval is withheld. The fit's status applies to all terms, and a `Withheld` code to one term.
_REASONS_BY_STATUS = {
    FitStatus.TOO_NOISY: (
        "the noise is too large for these rows and terms, or a term is rare, collinear or separates the outcome. The "
        "estimates are shrunk towards no effect. Use fewer terms, more rows, secure aggregation or a larger ε"
    ),
    FitStatus.INCOMPLETE: "a round that measures the standard errors was not completed",
    FitStatus.UNSETTLED: "the fit had not converged in its last round. Use more rounds",
}
_REASONS_BY_CODE = {
    Withheld.NO_INFORMATION: (
        "the noise hides this term: it is nearly collinear, it almost separates the outcomes, or its level or the "
        "reference level has few events"
    ),
    Withheld.TOO_WIDE: "the noise is too large for its rows and events, or for those of its reference level",
    Withheld.OUTLIERS: "an input has values very far from the rest: take its logarithm, or agree on a range or a scale",
    Withheld.LONG_TAIL: "the outcome may have a long tail that noise hides: merge rare levels, or narrow its bounds",
    Withheld.INSEPARABLE: INSEPARABLE,
    Withheld.SEPARATING: SEPARATING,
    Withheld.DEPENDS_ON_WITHHELD: "it depends on a term whose interval is withheld",
}
_REFRESH_HINT = "If a table changed in the last rounds, that can be the cause: repeat the study."
_MORE_ROUNDS = "pass a larger --rounds, or `--set rounds=N` to `start`"
_LARGEST_LOG = 700  # its exponential is still a finite float


def estimate(model: RegressionModel) -> Estimates:
    """Return the results of a model at any round."""
    table = model.table
    problem = describe_problem(model)
    fit = RegressionState(model.state)
    curve_points = []
    curve_rows = {}
    if table.survival:
        life_table = LifeTable(table)
        for group, points in life_table.curves(model.state).items():
            curve_points += [CurvePoint(group=group, **point._asdict()) for point in points]
        curve_rows = life_table.count_groups(model.state)

    coefficients = () if problem else tuple(_list_coefficients(model))
    withheld_reason = None
    within_sites = tuple(
        coefficient for coefficient in coefficients if coefficient.withheld not in (SITE_LEVEL, OTHER_UNIT)
    )
    if model.is_noised and within_sites and all(coefficient.withheld for coefficient in within_sites):
        withheld_reason = _explain_no_intervals(model.status, within_sites)
    misread_terms = [entry.term for entry in coefficients if entry.withheld == OTHER_UNIT]
    goodness = model.goodness
    goodness_fields = goodness._asdict() if goodness else {}
    return Estimates(
        model=_describe_model(model),
        ratio=_RATIOS.get(table.family),
        rows=_count_rows(model),
        cases=_count_cases(model),
        problem=problem,
        withheld=withheld_reason,
        coefficients=coefficients,
        grouped_by=table.survival.group if table.survival else None,
        curves=tuple(curve_points),
        notes=tuple(list_notes(model)),
        spreads=dict(zip(model.design.numbers, fit.scales.tolist(), strict=True)),  # by numeric column
        curve_rows=curve_rows,
        doubtful_ends=LifeTable(table).find_doubtful_ends(model.state) if table.survival else {},
        by_site=tuple(estimate_by_site(model, misread_terms)),
        missing=model.attendance.fit,
        missing_from_curves=model.attendance.curves if curve_points else None,
        **goodness_fields,
    )


def _count_rows(model: RegressionModel) -> int | None:
    """Return the number of rows in the fit; None if they were counted at only some of its sites."""
    attendance = model.attendance
    row_flow = read_flow(model.state) if model.is_noised else None  # the counts of used and of excluded rows
    if row_flow:
        # Prefer this count to the fit's own. It is less noisy, and the results are printed together with the row flow.
        return round(row_flow["used"].value) if attendance.rows == attendance.fit else None
    is_extrapolated = model.is_noised and not model.table.has_only_curves and attendance.outcomes is not None
    if is_extrapolated or model.was_not_counted:
        return None
    return max(0, round(float(model.tensors.counts.rows)))  # noise can make the sum negative


def _count_cases(model: RegressionModel) -> int | None:
    """Return the number of cases or events, to which the responses add up; None unless all sites were counted."""
    attendance = model.attendance
    if model.table.family == "gaussian" or attendance.outcomes or attendance.rows or model.was_not_counted:
        return None
    return max(0, round(float(model.tensors.counts.responses)))


def describe_problem(model: RegressionModel) -> str | None:
    """Return why a model has no estimates, or None if it has estimates."""
    if not model.fitted_rounds:
        return "No fitting round was completed."
    if model.has_estimates:
        return None
    flags = RegressionState(model.state).flagged
    flagged_terms = [term for term, flag in zip(model.design.terms, flags, strict=True) if flag]
    term_names = [model.design.name_term(term) for term in flagged_terms if term]  # the empty term is the intercept
    culprits = format_first_names(term_names or ["the intercept"])
    noun = "round" if model.fitted_rounds == 1 else "rounds"
    problems = {
        FitStatus.COLLINEAR: (
            f"Collinear terms, which are constant, empty or combinations of each other: {culprits}. Remove one, or "
            "set a ridge penalty."
        ),
        FitStatus.SEPARATED: (
            f"Separation: the coefficients of {culprits} grow without limit, as they predict some outcomes perfectly. "
            "Merge rare levels, remove the term, or set a ridge penalty. If the outcomes do overlap, and the input is "
            f"only very strong, {_MORE_ROUNDS}. {_REFRESH_HINT}"
        ),
        FitStatus.TOO_FEW_ROWS: "There are too few complete rows, or no events among them, for this number of terms.",
        FitStatus.NOT_CONVERGED: (
            f"The fit has not converged after {model.fitted_rounds} fitting {noun}: {_MORE_ROUNDS}. {_REFRESH_HINT}"
        ),
    }
    return problems[model.status]


def _explain_no_intervals(status: FitStatus, coefficients: tuple[Coefficient, ...]) -> str:
    """Return why a private fit withholds the intervals of all its coefficients."""
    if status in _REASONS_BY_STATUS:
        return _REASONS_BY_STATUS[status]
    reasons = {coefficient.withheld for coefficient in coefficients}
    reasons.discard(_REASONS_BY_CODE[Withheld.DEPENDS_ON_WITHHELD])  # only a consequence of another reason
    for code in (Withheld.OUTLIERS, Withheld.LONG_TAIL):  # the general text below does not cover these causes
        if reasons == {_REASONS_BY_CODE[code]}:
            return _REASONS_BY_CODE[code]
    return _REASONS_BY_STATUS[FitStatus.TOO_NOISY]


def _list_coefficients(model: RegressionModel) -> Iterator[Coefficient]:
    """Yield the coefficients in the columns' own units."""
    fit = RegressionState(model.state)
    design = model.design
    # The fit uses standardised columns. This matrix, T, converts its coefficients to the columns' own units.
    transform = fit.target_scale * design.to_own_units(model.state)
    intercept_indicator = np.eye(len(transform))[0]  # (1, 0, …, 0): the target's centre shifts only the intercept
    estimates = transform @ fit.coefficients + fit.target_centre * intercept_indicator
    covariance = transform @ fit.covariance @ transform.T
    errors = np.sqrt(np.maximum(np.diag(covariance), 0))
    wrong_terms = _list_wrong_terms(model, covariance)

    for term, value, error, code in zip(design.terms, estimates.tolist(), errors.tolist(), model.withheld, strict=True):
        is_intercept = not term
        if is_intercept and model.table.survival:  # the baseline hazard replaces it
            continue
        if code == Withheld.NOT_ESTIMABLE:  # an undetermined intercept, because a site added nothing to the fit
            continue
        withheld_reason = _REASONS_BY_STATUS.get(model.status) or _REASONS_BY_CODE.get(code)
        if design.is_site_level(term, model.is_noised) and code not in (Withheld.INSEPARABLE, Withheld.SEPARATING):
            withheld_reason = SITE_LEVEL
        has_ratio = not is_intercept and model.table.family != "gaussian"
        withheld_reason = wrong_terms.get(term, withheld_reason)
        coefficient = _make_coefficient(design.name_term(term), value, error, withheld_reason, has_ratio)
        conditions = [f"{column} = {origin}" for column, origin in design.list_conditions(term)]
        yield coefficient.model_copy(update={"applies_at": " and ".join(conditions) or None})


def _list_wrong_terms(model: RegressionModel, covariance: Floats) -> dict[Term, str]:
    """Return the terms that a site's other unit has distorted, each with its reason."""
    design = model.design
    other_units = find_other_units(model)
    if not other_units:
        return {}
    is_misread = np.array(
        [any(factor.is_value and factor.column in other_units for factor in term) for term in design.terms]
    )
    is_related = find_related_terms(model, covariance, is_misread)
    reasons = {}
    for index, term in enumerate(design.terms):
        absorbs_error = not term or design.is_site_effect(term)
        if design.is_site_level(term, model.is_noised):
            continue
        if is_misread[index] or absorbs_error or model.table.target in other_units:
            reasons[term] = OTHER_UNIT
        elif is_related[index]:
            reasons[term] = NOT_ADJUSTED
    return reasons


def _make_coefficient(
    term: str, value: float, standard_error: float, withheld_reason: str | None, has_ratio: bool
) -> Coefficient:
    """Return a coefficient with its Wald interval and test, unless there is a reason to withhold them."""
    low = high = p_value = None
    if withheld_reason is None:
        low = value - Z95 * standard_error
        high = value + Z95 * standard_error
        if standard_error:
            p_value = math.erfc(abs(value) / standard_error / math.sqrt(2))  # two-sided, from the normal distribution
    return Coefficient(
        term=term,
        estimate=value,
        standard_error=None if withheld_reason else standard_error,
        low=low,
        high=high,
        p_value=p_value,
        ratio=_exp_or_none(value) if has_ratio else None,
        ratio_low=_exp_or_none(low) if has_ratio else None,
        ratio_high=_exp_or_none(high) if has_ratio else None,
        withheld=withheld_reason,
    )


def _exp_or_none(value: float | None) -> float | None:
    """Return the exponential, or None if it would overflow or underflow.

    That happens for a column of tiny numbers, whose coefficient per unit is huge.
    """
    if value is not None and abs(value) < _LARGEST_LOG:
        return math.exp(value)
    return None


def _describe_model(model: RegressionModel) -> str:
    """Return the model's title, such as "Logistic regression of died = yes"."""
    table = model.table
    survival = table.survival
    if survival is not None:
        outcome = f"{table.target} = {survival.event}{table.note_label(survival.event)} over {survival.time}"
        if table.has_only_curves:
            return f"Survival curves of {outcome}"
        if model.is_noised:
            return f"Proportional hazards of {outcome}, constant between the times of the grid"
        return f"Cox regression of {outcome}, stratified by site, with {survival.ties.title()}'s method for ties"
    if table.family == "binomial":
        return f"Logistic regression of {table.target} = {table.positive_class}{table.note_label(table.positive_class)}"
    per_exposure = f" per {table.exposure}" if table.exposure else ""
    method = "Linear" if table.family == "gaussian" else "Poisson"
    return f"{method} regression of {table.target}{per_exposure}"
