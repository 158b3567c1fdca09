"""Simulate the sites of a regression study, and compare a fit with statsmodels on the pooled rows."""

import numpy as np
import pandas as pd

from benchmarks.tables.regression import CATEGORIES, NUMBERS, simulate_rows
from fedbucket.tables.rows.columns import join_columns

TERMS = " + ".join([*NUMBERS, *(f"C({name})" for name in CATEGORIES)])


def simulate_sites(kind, counts=(300, 200, 150), seed=0):
    random = np.random.default_rng(seed)
    return [simulate_rows(kind, count, random)[0] for count in counts]


def pool(sites):
    """Return one data frame of all sites' rows, with categories as strings and an added column `site`."""
    frame = pd.DataFrame(dict(join_columns(sites).values))
    for name, levels in CATEGORIES.items():
        codes = frame[name]
        frame[name] = np.array(list(levels))[codes]
    rows_per_site = [len(rows) for rows in sites]
    frame["site"] = np.repeat(np.arange(len(sites)), rows_per_site)
    return frame


def write_sites(folder, frame):
    """Write one CSV file per site, and return their paths."""
    for site, rows in frame.groupby("site"):
        rows.drop(columns="site").to_csv(folder / f"site{site}.csv", index=False)
    return sorted(folder.glob("site*.csv"))


def _normalise_statsmodels_term(term):
    """Turn a term such as `age:C(stage)[T.2]` into `age × stage: 2`, with sorted factors."""
    factors = []
    for factor in term.split(":"):
        column_and_level = factor.replace("C(", "").rstrip("]")  # "stage)[T.2"
        factors.append(column_and_level.replace(")[T.", ": "))
    return " × ".join(sorted(factors)).lower()


def _normalise_term(term):
    """Turn fedbucket's `stage: 2 × age` into `age × stage: 2`, and `(intercept)` into `intercept`."""
    factors = term.strip("()").lower().split(" × ")
    return " × ".join(sorted(factors))


def assert_equals_reference(coefficients, reference, tolerance=1e-6):
    """Compare estimates and standard errors with a statsmodels result, term by term."""
    terms = [_normalise_statsmodels_term(name) for name in reference.model.exog_names]
    by_term = {_normalise_term(coefficient["term"]): coefficient for coefficient in coefficients}
    assert sorted(by_term) == sorted(terms)
    for field, expected in (("estimate", reference.params), ("standard_error", reference.bse)):
        np.testing.assert_allclose([by_term[term][field] for term in terms], expected, rtol=tolerance)


def with_target_range(table, low, high):
    """Return the table with a declared range for its target."""
    target = table.columns["y"].model_copy(update={"range": (low, high)})
    return table.model_copy(update={"columns": {**table.columns, "y": target}})


def with_regression_changes(table, **changes):
    """Return the table with changes to its regression section."""
    return table.model_copy(update={table.model: table.regression.model_copy(update=changes)})
