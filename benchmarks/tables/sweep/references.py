"""The figures of the pooled rows, from statsmodels and pandas.

They take only the choice of columns and levels from the study, and the missing codes from its sites' files.
"""

import tomllib
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
import statsmodels.api as sm

from benchmarks.tables.sweep.draws import Draw, is_number

Section = dict[str, Any]
"""The `[table]` of a study's settings."""

SITE = "_site"
_HIGH_LEVERAGE = 0.22
_SEPARATED_ERROR = 20  # of a standardised input
_QUANTILE_SHARES = {"lower quartile": 0.25, "median": 0.5, "upper quartile": 0.75}


class PooledFit(NamedTuple):
    """The estimates and standard errors by term, and the number of complete rows."""

    estimates: pd.Series
    errors: pd.Series
    rows: int


def spell(value: object) -> str:
    """Return one spelling of a level: 1, "1" and "1.0" are the same, and a missing value is empty."""
    if pd.isna(value):
        return ""
    try:
        return f"{float(str(value)):.12g}"
    except ValueError:
        text = " ".join(str(value).split()).casefold()
        return {"true": "1", "false": "0"}.get(text, text)


def pool_rows(draw: Draw, table: Section, study: Path) -> pd.DataFrame:
    """Return the rows that have a usable target and person. Their index is the position among all sites' rows."""
    sites = [_drop_codes(rows, study / "clients" / f"{site}.toml") for site, rows in draw.sites.items()]
    rows = pd.concat(sites, keys=list(draw.sites), names=[SITE]).reset_index(SITE).reset_index(drop=True)
    rows = rows.dropna(subset=[table["target"], *filter(None, [table.get("person")])])
    levels = table["columns"][table["target"]].get("levels")
    if levels:
        return rows[rows[table["target"]].map(spell).isin(map(spell, levels))]
    return rows


def _drop_codes(rows: pd.DataFrame, client: Path) -> pd.DataFrame:
    declared = tomllib.loads(client.read_text(encoding="utf-8")).get("file", {}).get("columns", {})
    rows = rows.copy()
    for name, column in declared.items():
        codes = [spell(code) for code in column.get("missing", ())]
        rows[name] = rows[name].mask(rows[name].map(spell).isin(codes))
    return rows


def weigh_persons(rows: pd.DataFrame, table: Section, counts_persons: bool) -> pd.Series:
    """Return each row's weight: 1, or else its share of its person's rows."""
    weights = pd.Series(1.0, rows.index)
    if counts_persons:
        return weights / weights.groupby([rows[SITE], rows[table["person"]]]).transform("sum")
    return weights


def build_design(rows: pd.DataFrame, table: Section) -> pd.DataFrame:
    """Return the terms of a regression's complete rows, without intercepts."""
    terms = {}
    is_listed = pd.Series(data=True, index=rows.index)
    for name in table["glm"].get("inputs") or [name for name in table["columns"] if name != table["target"]]:
        column = table["columns"][name]
        if column["kind"] != "category":
            terms[name] = rows[name].astype(float)
            continue
        values = rows[name].map(spell)
        is_listed &= values.isin(map(spell, column["levels"]))
        reference = column.get("reference") or next(filter(None, column["levels"]))
        for level in column["levels"]:
            if level != reference:
                terms[f"{name}: {level or '(empty)'}"] = values == spell(level)
    return pd.DataFrame(terms)[is_listed].astype(float).dropna()


def fit_pooled(rows: pd.DataFrame, table: Section) -> PooledFit | None:
    """Fit the study's regression; None if its terms are collinear, or decide the outcome."""
    design = build_design(rows, table)
    complete_rows = len(design)
    rows = rows.loc[design.index]
    family = table["glm"]["family"]
    levels = table["columns"][table["target"]].get("levels")
    outcome = (rows[table["target"]].map(spell) == spell(levels[1]) if levels else rows[table["target"]]).astype(float)
    sites = rows[SITE] if table["glm"].get("site_effects") else pd.Series("all", rows.index)
    if family != "gaussian":  # a site with a single outcome says nothing about the slopes
        rates = outcome.groupby(sites).transform("mean")
        is_informative = (rates > 0) & ((rates < 1) | (family == "poisson"))
        rows, design, outcome, sites = (part[is_informative] for part in (rows, design, outcome, sites))

    scales = design.std().replace(0, 1)
    matrix = pd.concat([(design - design.mean()) / scales, pd.get_dummies(sites, dtype=float)], axis=1)
    if np.linalg.matrix_rank(matrix) < matrix.shape[1]:
        return None
    model = sm.GLM(outcome, matrix, getattr(sm.families, family.title())())
    fit = model.fit(tol=1e-11)
    is_separated = family != "gaussian" and fit.bse[design.columns].max() > _SEPARATED_ERROR
    is_identity = family == "gaussian" and fit.scale < 1e-12 * outcome.var()  # such as a total and its parts
    if is_separated or is_identity:
        return None

    errors = fit.bse
    if table.get("person"):
        persons = (rows[SITE] + rows[table["person"]].astype(str)).factorize()[0]
        errors = model.fit(tol=1e-11, cov_type="cluster", cov_kwds={"groups": persons}).bse
    elif family == "poisson":
        errors = _compute_hc3_errors(fit, matrix, complete_rows)
    return PooledFit(fit.params[design.columns] / scales, errors[design.columns] / scales, complete_rows)


def _compute_hc3_errors(fit: Any, matrix: pd.DataFrame, rows: int) -> pd.Series:
    """Return a Poisson fit's robust errors as the manual defines them. statsmodels computes HC0 for a GLM's HC3."""
    leverages = np.minimum(fit.get_hat_matrix_diag(), 0.99)
    variances = np.square(fit.resid_response / (1 - leverages))
    dispersion = fit.pearson_chi2 / (rows - matrix.shape[1])
    variances = np.maximum(variances, np.where(leverages > _HIGH_LEVERAGE, dispersion * fit.mu, 0))
    bread = fit.cov_params()
    covariance = bread @ (matrix.T @ matrix.mul(variances, axis=0)) @ bread
    return pd.Series(np.sqrt(np.diag(covariance)), matrix.columns)


def describe_pooled(rows: pd.DataFrame, weights: pd.Series, line: dict[str, Any]) -> float | None:
    """Return the value of one line of a baseline table; None for a date, or for the rest of a category's levels."""
    if not line["column"]:
        return float(weights.sum())
    column = rows[line["column"]]
    statistic = line["statistic"]
    if statistic == "count":
        if line["level"].startswith("(other"):
            return None
        return float(weights[column.map(spell) == spell(line["level"].replace("(missing)", ""))].sum())
    if not is_number(column):
        return None
    if statistic == "missing":
        return float(weights[column.isna()].sum())

    values = column.dropna().astype(float)
    weights = weights[column.notna()]
    if statistic in ("mean", "clipped mean"):
        return float(np.average(values, weights=weights))
    if statistic == "standard deviation":
        return float(values.std())
    if (weights == 1).all():
        return float(values.quantile(_QUANTILE_SHARES[statistic]))
    return float(np.quantile(values, _QUANTILE_SHARES[statistic], weights=weights, method="inverted_cdf"))
