"""Private fits of a misspecified regression."""

import numpy as np

from benchmarks.tables.regression import fit_sites, total_noise
from fedbucket.tables.rows.columns import Columns
from tests.support.data.tables import NUMERIC, table_of

NOISE = total_noise(4.0, masked=False, clients=3)
FLAG = {"kind": "category", "levels": ["0", "1"]}


def make_misspecified(kind, count=5000, spread=0.8, **more):
    """Return a table and rows for a misspecified model.

    A skewed marker acts through its logarithm, but enters the model linearly. Counts are overdispersed.

    Args:
        kind: "survival", or the family of a GLM.
        count: the number of rows.
        spread: the standard deviation of the marker's logarithm.
        more: further settings of the model's section.
    """
    random = np.random.default_rng(0)
    marker = random.lognormal(0, spread, count)
    treated = random.integers(2, size=count)
    linear_predictor = 0.7 * np.log(marker) + 0.4 * treated - 1
    values = {"marker": marker, "treated": treated}
    inputs = {"marker": NUMERIC, "treated": FLAG}
    section = {"version": 2} | more
    if kind == "survival":
        event_time = random.weibull(1.3, count) * 4 / np.exp(linear_predictor)
        censoring_time = random.uniform(1, 5, count)
        has_event = event_time <= censoring_time
        values |= {"years": np.minimum(event_time, censoring_time), "y": has_event.astype(int)}
        section |= {"time": "years", "event": "1", "grid": [1, 2, 3, 4, 5]}
        return table_of(inputs | {"years": NUMERIC}, model=kind, survival=section), Columns(values, np.ones(count))

    classes = 2 if kind == "binomial" else 0  # 0 means a numeric target
    table = table_of(inputs, classes, model="glm", glm=section | {"family": kind})
    if kind == "binomial":
        values["y"] = (linear_predictor + random.logistic(size=count) > 0).astype(int)
    else:
        # Only the Poisson family uses the counts. Skipping these draws would change the seeded Gaussian outcomes.
        rates = random.gamma(1, 5 * np.exp(linear_predictor))
        counts = random.poisson(rates).astype(float)
        if kind == "poisson":
            values["y"] = counts
            target_range = (0.0, 40.0)
        else:
            values["y"] = linear_predictor + random.standard_normal(count)
            target_range = (-8.0, 8.0)
        target = table.columns["y"].model_copy(update={"range": target_range})
        table = table.model_copy(update={"columns": {**table.columns, "y": target}})
    return table, Columns(values, np.ones(count))


def fit(table, rows, noise_sd=NOISE):
    return fit_sites(table, [rows], noise_sd, np.random.default_rng(1))
