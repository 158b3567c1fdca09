"""Simulated sites of a regression study, and the same rows as statsmodels takes them."""

import numpy as np
import pandas as pd

from benchmarks.tables.regression import CATEGORIES, NUMBERS, simulate_rows
from fedbucket.tables.rows.columns import join_columns

TERMS = " + ".join([*NUMBERS, *(f"C({name})" for name in CATEGORIES)])


def simulate_sites(kind, counts=(300, 200, 150), seed=0):
    random = np.random.default_rng(seed)
    return [simulate_rows(kind, count, random)[0] for count in counts]


def pool(sites):
    """Return all rows, with the names of levels and each row's `site`."""
    frame = pd.DataFrame(dict(join_columns(sites).values))
    for name, levels in CATEGORIES.items():
        frame[name] = np.array(list(levels))[frame[name]]
    return frame.assign(site=np.repeat(np.arange(len(sites)), [len(rows) for rows in sites]))


def write_sites(folder, frame):
    """Write one CSV file per site, and return their paths."""
    for site, rows in frame.groupby("site"):
        rows.drop(columns="site").to_csv(folder / f"site{site}.csv", index=False)
    return sorted(folder.glob("site*.csv"))


def assert_equals_reference(coefficients, reference, tolerance=1e-6):
    """Compare estimates and standard errors with a statsmodels result, term by term."""
    names = [
        " × ".join(sorted(part.replace("C(", "").replace(")[T.", ": ").rstrip("]") for part in name.split(":")))
        for name in reference.model.exog_names
    ]
    found = {" × ".join(sorted(each["term"].strip("()").lower().split(" × "))): each for each in coefficients}
    assert sorted(found) == sorted(name.lower() for name in names)
    for field, expected in (("estimate", reference.params), ("standard_error", reference.bse)):
        np.testing.assert_allclose([found[name.lower()][field] for name in names], expected, rtol=tolerance)


def bounded(table, low, high):
    target = table.columns["y"].model_copy(update={"range": (low, high)})
    return table.model_copy(update={"columns": {**table.columns, "y": target}})


def changed(table, **changes):
    return table.model_copy(update={table.model: table.regression.model_copy(update=changes)})
