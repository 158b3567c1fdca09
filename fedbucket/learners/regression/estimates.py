"""The results of a regression as a study publishes them: a coefficient table, its notes, and survival curves."""

import math
from collections.abc import Iterator

import numpy as np

from fedbucket.learners.prediction.coefficients import Coefficient, CurvePoint, Estimates, Ratio, list_some
from fedbucket.learners.regression.life_table import Z95, LifeTable
from fedbucket.learners.regression.model import RegressionModel
from fedbucket.learners.regression.output.notes import list_notes
from fedbucket.learners.regression.site_estimates import estimate_by_site
from fedbucket.learners.regression.status import USABLE, Status, Withheld
from fedbucket.learners.sums.row_flow import read_flow

_RATIOS: dict[str | None, Ratio] = {"binomial": "odds ratio", "poisson": "rate ratio", None: "hazard ratio"}

_WITHHELD = {
    Status.TOO_NOISY: (
        "the noise is too large for these rows and terms, or a term is rare, collinear or separates the outcome. The "
        "estimates are shrunk towards no effect. Use fewer terms, more rows, secure aggregation or a larger ε"
    ),
    Status.INCOMPLETE: "a round that measures the standard errors was not completed",
    Status.UNSETTLED: "the fit had not converged in its last round. Use more rounds",
}
_WITHHELD_TERM = {
    Withheld.NO_INFORMATION: "the noise hides it: it is nearly collinear, or it or its reference has few events",
    Withheld.TOO_WIDE: "the noise is too large for its rows and events, or for those of its reference level",
    Withheld.OUTLIERS: "an input has values very far from the rest: take its logarithm, or agree on a range or a scale",
    Withheld.LONG_TAIL: "the outcome may have a long tail that noise hides: merge rare levels, or narrow its bounds",
    Withheld.INSEPARABLE: "it cannot be separated from site or from other inputs, as when it is constant within sites",
    Withheld.DEPENDS_ON_WITHHELD: "it depends on a term whose interval is withheld",
}
_LATE_REFRESH = "If a table changed in the last rounds, that can be the cause: repeat the study."


def estimate(model: RegressionModel) -> Estimates:
    """Return the results of a model at any round."""
    table = model.table
    problem = describe_problem(model)
    rows, cases = (max(0, round(float(each))) for each in model.state["model.counts"][:2])
    if model.is_noised and (flow := read_flow(model.state)):  # it is less noisy, and is printed beside this one
        rows = round(flow["used"].value)
    curves = LifeTable(table).curves(model.state) if table.survival else {}
    coefficients = () if problem else tuple(_list_coefficients(model))
    is_all_withheld = model.is_noised and bool(coefficients) and all(each.withheld for each in coefficients)
    return Estimates(
        model=_describe_model(model),
        ratio=_RATIOS.get(table.family),
        rows=rows,
        cases=None if table.family == "gaussian" else cases,
        problem=problem,
        withheld=_WITHHELD.get(model.status, _WITHHELD[Status.TOO_NOISY]) if is_all_withheld else None,
        coefficients=coefficients,
        grouped_by=table.survival.group if table.survival else None,
        curves=tuple(
            CurvePoint(group=group, **point._asdict()) for group, points in curves.items() for point in points
        ),
        notes=tuple(list_notes(model)),
        spreads=dict(zip(model.design.numbers, model.state["design.scales"].tolist(), strict=True)),
        curve_rows=LifeTable(table).count_groups(model.state) if table.survival else {},
        by_site=tuple(estimate_by_site(model)),
        **(goodness._asdict() if (goodness := model.goodness) else {}),
    )


def describe_problem(model: RegressionModel) -> str | None:
    """Return why a model has no estimates; None if it has."""
    if not model.fitted_rounds:
        return "No fitting round was completed."
    if model.status in USABLE:
        return None
    flagged = [term for term, flag in zip(model.design.terms, model.state["model.flagged"], strict=True) if flag]
    named = list_some([model.design.name_term(term) for term in flagged if term] or ["the intercept"])
    return {
        Status.COLLINEAR: (
            f"Collinear terms, which are constant, empty or combinations of each other: {named}. Remove one, or "
            "set a ridge penalty."
        ),
        Status.SEPARATED: (
            f"Separation: the coefficients of {named} grow without limit, as they predict some outcomes perfectly. "
            f"Merge rare levels, remove the term, or set a ridge penalty. {_LATE_REFRESH}"
        ),
        Status.TOO_FEW_ROWS: "There are too few complete rows, or no events among them, for this number of terms.",
        Status.NOT_CONVERGED: (
            f"The fit has not converged after {model.fitted_rounds} fitting round{'s' * (model.fitted_rounds != 1)}: "
            f"it needs more. {_LATE_REFRESH}"
        ),
    }[model.status]


def _list_coefficients(model: RegressionModel) -> Iterator[Coefficient]:
    (centre, scale) = model.state["design.target"]
    design = model.design
    transform = scale * design.to_own_units(model.state)
    estimates = transform @ model.state["model.coefficients"] + centre * np.eye(len(transform))[0]
    errors = np.sqrt(np.maximum(np.einsum("ij,jk,ik->i", transform, model.state["model.covariance"], transform), 0))
    for term, value, error, code in zip(design.terms, estimates.tolist(), errors.tolist(), model.withheld, strict=True):
        if code == Withheld.NOT_ESTIMABLE or (not term and model.table.survival):  # the baseline hazard replaces it
            continue
        withheld = _WITHHELD.get(model.status) or _WITHHELD_TERM.get(code)
        has_interval = withheld is None
        has_ratio = bool(term) and model.table.family != "gaussian" and code != Withheld.INSEPARABLE
        low, high = (value - Z95 * error, value + Z95 * error) if has_interval else (None, None)
        ratio, ratio_low, ratio_high = (_exp(each) if has_ratio else None for each in (value, low, high))
        yield Coefficient(
            term=design.name_term(term),
            estimate=value,
            standard_error=error if has_interval else None,
            low=low,
            high=high,
            p_value=math.erfc(abs(value) / error / math.sqrt(2)) if has_interval and error else None,
            ratio=ratio,
            ratio_low=ratio_low,
            ratio_high=ratio_high,
            withheld=withheld,
        )


def _exp(value: float | None) -> float | None:
    """Return None for a ratio that no float holds, as per unit of a column of tiny numbers."""
    if value is not None and abs(value) < 700:
        return math.exp(value)
    return None


def _describe_model(model: RegressionModel) -> str:
    table = model.table
    survival = table.survival
    if survival is not None:
        outcome = f"{table.target} = {survival.event} over {survival.time}"
        if table.has_only_curves:
            return f"Survival curves of {outcome}"
        if model.is_noised:
            return f"Proportional hazards of {outcome}, constant between the times of the grid"
        return f"Cox regression of {outcome}, stratified by site, with {survival.ties.title()}'s method for ties"
    if table.family == "binomial":
        return f"Logistic regression of {table.target} = {table.positive_class}"
    per = f" per {table.exposure}" if table.exposure else ""
    return f"{'Linear' if table.family == 'gaussian' else 'Poisson'} regression of {table.target}{per}"
