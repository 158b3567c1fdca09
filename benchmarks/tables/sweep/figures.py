"""Put each figure of a finished study beside the value that the pooled rows give."""

import io
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from sklearn.metrics import log_loss, r2_score, roc_auc_score

from benchmarks.tables.sweep.commands import Session
from benchmarks.tables.sweep.draws import Draw
from benchmarks.tables.sweep.references import (
    build_design,
    describe_pooled,
    fit_pooled,
    pool_rows,
    spell,
    weigh_persons,
)

Summary = Mapping[str, Any]
"""The content of a run's summary.json."""

TOTAL = "predicted total"
_ROUNDING = 1e-5  # relative to the figure
_ROUNDING_AT_ZERO = 1e-9  # relative to the column's standard deviation


class Figure(NamedTuple):
    """A study's figure, which is withheld if it has no `value`.

    Attributes:
        tolerance: the largest difference from the truth that is only rounding.
    """

    kind: str
    name: str
    truth: float
    value: float | None
    low: float | None = None
    high: float | None = None
    tolerance: float = 0.0


def compare_regression(draw: Draw, summary: Summary, study: Path) -> Iterator[Figure]:
    """Yield a regression's coefficients and, without privacy, its standard errors and its number of rows."""
    table = summary["settings"]["table"]
    pooled = fit_pooled(pool_rows(draw, table, study), table)
    if pooled is None:
        return
    is_exact = summary["settings"]["privacy"]["mechanism"] == "none"
    if is_exact:
        yield Figure("rows", "rows", pooled.rows, summary["regression"]["rows"])
    for term in summary["regression"]["coefficients"]:
        name = term["term"]
        if name not in pooled.estimates:
            continue
        error = pooled.errors[name]
        value = None if term["withheld"] else term["estimate"]
        kind = f"{table['glm']['family']} coefficient"
        yield Figure(kind, name, pooled.estimates[name], value, term["low"], term["high"], tolerance=1e-3 * error)
        if is_exact:
            yield Figure("standard error", name, error, term["standard_error"], tolerance=5e-3 * error)


def compare_baseline(draw: Draw, summary: Summary, study: Path) -> Iterator[Figure]:
    """Yield the figures of a baseline table's first group, which is all rows."""
    table = summary["settings"]["table"]
    baseline = summary["statistics"]["baseline"]
    rows = pool_rows(draw, table, study)
    weights = weigh_persons(rows, table, baseline["unit"] == "persons")
    for line in baseline["lines"]:
        cell = line["cells"][0]
        truth = describe_pooled(rows, weights, line)
        if truth is None or isinstance(cell.get("value"), str):
            continue
        kind = line["statistic"].removeprefix("lower ").removeprefix("upper ") if line["column"] else "total"
        name = f"{line['column']} {line['level'] or line['statistic']}"
        is_count = kind in ("total", "count", "missing")
        spread = 1.0 if is_count else rows[line["column"]].std()
        tolerance = _ROUNDING * abs(truth) + _ROUNDING_AT_ZERO * spread
        yield Figure(kind, name, truth, cell.get("value"), cell.get("low"), cell.get("high"), tolerance)
        if kind == "count" and cell.get("share") is not None:
            share = truth / weights.sum()
            yield Figure("share", name, share, cell["share"], cell["share_low"], cell["share_high"], _ROUNDING)


def compare_predictions(draw: Draw, summary: Summary, study: Path, session: Session) -> Iterator[Figure]:
    """Yield the predicted total of the sites' own files, and a private prediction model's evaluation.

    Four fifths of these rows were trained on, so a model without noise has no reference for its evaluation.
    """
    table = summary["settings"]["table"]
    parts = []
    for site in draw.sites:
        text = session.run("predict", f"runs/{study}", f"{site}.csv", "--client", f"{study}/clients/{site}.toml")
        if text is None:
            yield Figure(TOTAL, draw.target, truth=1.0, value=None)
            return
        parts.append(pd.read_csv(io.StringIO(text), skip_blank_lines=False))
    rows = pool_rows(draw, table, study)
    if table["model"] == "glm":
        rows = rows.loc[build_design(rows, table).index]
    levels = table["columns"][draw.target].get("levels")
    outputs = [f"probability_{level}" for level in levels] if levels else ["prediction"]
    scored = pd.concat(parts, ignore_index=True).loc[rows.index, outputs].dropna()
    rows = rows.loc[scored.index]
    weights = weigh_persons(rows, table, summary["privacy"].get("unit") == "person")

    total: float | None
    if levels:
        classes = rows[draw.target].map(spell).map({spell(level): index for index, level in enumerate(levels)})
        total, truths = _score_classes(classes.to_numpy(), scored.to_numpy(), weights)
    else:
        total, truths = _score_numbers(rows[draw.target].astype(float), scored.prediction, weights)
    if total is not None:
        yield Figure(TOTAL, draw.target, truth=1.0, value=total)
    if table["model"] != "glm" and summary["settings"]["privacy"]["mechanism"] != "none":
        if not levels and table.get("link") != "log":
            del truths["predicted_over_observed"]
        for name, truth in truths.items():
            stated = summary["evaluation"]["metrics"].get(name, {})
            yield Figure(name, name, truth, stated.get("value"), stated.get("low"), stated.get("high"))


def _score_classes(classes: np.ndarray, risks: np.ndarray, weights: pd.Series) -> tuple[float, dict[str, float]]:
    """Return predicted over observed for the rarer of two classes, or else for the largest, and the metrics."""
    risks = risks / risks.sum(axis=1, keepdims=True)
    indices = range(risks.shape[1])
    shares = np.bincount(classes) / len(classes)
    judged = shares.argmin() if len(indices) == 2 else shares.argmax()
    areas = [roc_auc_score(classes == index, risks[:, index], sample_weight=weights) for index in indices]
    truths = {"log_loss": log_loss(classes, risks, sample_weight=weights), "auc": float(np.mean(areas))}
    if len(indices) == 2:
        truths["predicted_over_observed"] = weights @ risks[:, 1] / (weights @ classes)
    return float(risks[:, judged].mean() / shares[judged]), truths


def _score_numbers(
    outcomes: pd.Series, predictions: pd.Series, weights: pd.Series
) -> tuple[float | None, dict[str, float]]:
    """Return predicted over observed, unless an outcome is negative, and the metrics."""
    truths = {
        "r2": r2_score(outcomes, predictions, sample_weight=weights),
        "predicted_over_observed": weights @ predictions / (weights @ outcomes),
    }
    return (predictions.sum() / outcomes.sum() if outcomes.min() >= 0 else None), truths
