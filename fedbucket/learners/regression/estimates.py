"""The results of a regression as a study publishes them: a coefficient table, its notes, and survival curves."""

import math
from collections.abc import Iterator
from typing import Literal

import numpy as np

from fedbucket.exchange.documents import Document
from fedbucket.exchange.settings import Category
from fedbucket.exchange.statement import EXACT_SUMS
from fedbucket.learners.regression.life_table import Z95, LifeTable
from fedbucket.learners.regression.model import RegressionModel
from fedbucket.learners.regression.status import USABLE, Status

Ratio = Literal["odds ratio", "rate ratio", "hazard ratio"]
_RATIOS: dict[str | None, Ratio] = {"binomial": "odds ratio", "poisson": "rate ratio", None: "hazard ratio"}
_NAMED = 8  # terms or columns in a sentence

_WITHHELD = {
    Status.TOO_NOISY: (
        "the noise is too large for these rows and terms, or a term is rare, collinear or separates the outcome. The "
        "estimates are shrunk towards no effect. Use fewer terms, more rows, secure aggregation or a larger ε"
    ),
    Status.INCOMPLETE: "a round that measures the standard errors was not completed",
    Status.UNSETTLED: "the fit had not converged in its last round. Use more rounds",
}


class Coefficient(Document):
    """One term, in the columns' own units. The other fields are None where intervals are withheld or have no ratio."""

    term: str
    estimate: float
    standard_error: float | None
    low: float | None
    high: float | None
    p_value: float | None
    ratio: float | None
    ratio_low: float | None
    ratio_high: float | None


class CurvePoint(Document):
    """One point of a group's survival curve, with its pointwise 95 % interval."""

    group: str
    time: float
    survival: float
    low: float
    high: float
    at_risk: float


class Estimates(Document):
    """The results of a regression.

    Attributes:
        problem: why there are no coefficients.
        withheld: why the coefficients have no standard errors and intervals.
        rows, cases: the rows used, and their events, positive cases or total count. With privacy both are noised.
    """

    model: str
    ratio: Ratio | None
    rows: int
    cases: int | None
    problem: str | None
    withheld: str | None
    coefficients: tuple[Coefficient, ...]
    grouped_by: str | None
    curves: tuple[CurvePoint, ...]
    notes: tuple[str, ...]


def estimate(model: RegressionModel) -> Estimates:
    """Return the results of a model at any round."""
    table, problem = model.table, describe_problem(model)
    rows, cases = (max(0, round(float(each))) for each in model.state["model.counts"][:2])
    curves = LifeTable(table).curves(model.state) if table.survival else {}
    return Estimates(
        model=_describe_model(model),
        ratio=_RATIOS.get(table.family),
        rows=rows,
        cases=None if table.family == "gaussian" else cases,
        problem=problem,
        withheld=None if problem else _WITHHELD.get(model.status),
        coefficients=() if problem else tuple(_list_coefficients(model)),
        grouped_by=table.survival.group if table.survival else None,
        curves=tuple(
            CurvePoint(group=group, **point._asdict()) for group, points in curves.items() for point in points
        ),
        notes=tuple(_list_notes(model)),
    )


def describe_problem(model: RegressionModel) -> str | None:
    """Return why a model has no estimates; None if it has."""
    if not model.fitted_rounds:
        return "No fitting round was completed."
    if model.status in USABLE:
        return None
    flagged = [term for term, flag in zip(model.design.terms, model.state["model.flagged"], strict=True) if flag]
    named = _list_some([model.design.name_term(term) for term in flagged if term] or ["the intercept"])
    return {
        Status.COLLINEAR: (
            f"Collinear terms, which are constant, empty or combinations of each other: {named}. Remove one, or "
            "set a ridge penalty."
        ),
        Status.SEPARATED: (
            f"Separation: the coefficients of {named} grow without limit, as they predict some outcomes perfectly. "
            "Merge rare levels, remove the term, or set a ridge penalty."
        ),
        Status.TOO_FEW_ROWS: "There are too few complete rows, or no events among them, for this number of terms.",
        Status.NOT_CONVERGED: f"The fit has not converged after {model.fitted_rounds} fitting rounds: it needs more.",
    }[model.status]


def _list_coefficients(model: RegressionModel) -> Iterator[Coefficient]:
    (centre, scale), design = model.state["design.target"], model.design
    transform = scale * design.to_own_units(model.state)
    estimates = transform @ model.state["model.coefficients"] + centre * np.eye(len(transform))[0]
    errors = np.sqrt(np.maximum(np.einsum("ij,jk,ik->i", transform, model.state["model.covariance"], transform), 0))
    for term, value, error in zip(design.terms, estimates.tolist(), errors.tolist(), strict=True):
        if not term and model.table.survival:  # the baseline hazard takes its place
            continue
        has_interval, has_ratio = model.status == Status.CONVERGED, bool(term) and model.table.family != "gaussian"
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
        )


def _exp(value: float | None) -> float | None:
    """Return None for a ratio that no float holds, as per unit of a column of tiny numbers."""
    return math.exp(value) if value is not None and abs(value) < 700 else None


def _describe_model(model: RegressionModel) -> str:
    table = model.table
    if (survival := table.survival) is not None:
        outcome = f"{table.target} = {survival.event} over {survival.time}"
        if model.is_noised:
            return f"Proportional hazards of {outcome}, constant between the times of the grid"
        return f"Cox regression of {outcome}, stratified by site, with {survival.ties.title()}'s method for ties"
    if table.family == "binomial":
        return f"Logistic regression of {table.target} = {table.positive_class}"
    per = f" per {table.exposure}" if table.exposure else ""
    return f"{'Linear' if table.family == 'gaussian' else 'Poisson'} regression of {table.target}{per}"


def _list_notes(model: RegressionModel) -> Iterator[str]:
    table, design = model.table, model.design
    categories = {name: column for name, column in design.inputs.items() if isinstance(column, Category)}
    if references := [f"{name}: {column.levels[design.reference_of(name)]}" for name, column in categories.items()]:
        yield f"Reference levels: {'; '.join(references)}."
    yield from _describe_missing(model)
    if clipped := [name for name, column in table.columns.items() if getattr(column, "range", None)]:
        yield f"Values outside the agreed range count as its nearer end, in {_list_some(clipped)}."
    if table.regression.ridge:
        yield f"A ridge penalty of {table.regression.ridge:g} shrinks the estimates; the intervals ignore that bias."
    if not model.is_noised:
        if table.person:
            yield f"Standard errors are clustered by {table.person} ({model.state['model.counts'][3]:.0f} persons)."
        yield EXACT_SUMS
        return
    if table.person:
        yield "Each person has the same weight and counts as one row. Standard errors allow for correlated rows."
    if table.survival:
        yield f"Follow-up ends at {table.survival.grid[-1]:g}, and all sites share one baseline hazard."
    yield "Standard errors and intervals include the privacy noise. The counts are noised."


def _describe_missing(model: RegressionModel) -> Iterator[str]:
    left_out = "" if model.is_noised else f" ({model.state['model.counts'][2]:.0f} rows)"
    yield f"Missing values: rows that lack an input or have an unlisted category are left out{left_out}."
    for (name, column), centre in zip(model.design.numbers.items(), model.state["design.centres"], strict=True):
        if column.missing == "column":
            yield f"A missing {name} counts as {centre:.6g}, and has a term of its own."
        elif column.missing is not None:
            yield f"A missing {name} counts as {column.missing:g}."


def _list_some(names: list[str]) -> str:
    return ", ".join(names[:_NAMED]) + (f" and {len(names) - _NAMED} more" if len(names) > _NAMED else "")
