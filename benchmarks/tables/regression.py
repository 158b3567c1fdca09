"""Measure the test concordance of survival models, with and without privacy.

    python -m benchmarks.tables.regression FOLDER --json OUT

FOLDER has site-*.csv and test.csv with the columns `time` and `event`.

The other regression benchmarks and the tests also use this module, to simulate rows and to run studies in memory.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click
import numpy as np

from benchmarks.printing import publish
from fedbucket.protocol.privacy.guarantee import gaussian_mu
from fedbucket.protocol.settings import Table, validate
from fedbucket.protocol.settings.tables.regression import PRIVATE_ROUNDS, TAIL_VERSION
from fedbucket.protocol.settings.tables.table import NEWEST_METHOD
from fedbucket.table_models.regression.cox import concordance
from fedbucket.table_models.regression.model import RegressionModel
from fedbucket.table_models.sums.learner import StudyParameters, Total
from fedbucket.table_models.sums.plans import learner_for
from fedbucket.tables.rows.columns import Columns, Split, read_split
from fedbucket.tables.rows.encoding import Floats

CLIENTS = 5
DELTA = 1e-5
# Each input's centre, scale, and coefficient per unit of scale. Age and pressure are correlated; creatinine is skewed.
NUMBERS = {"age": (60, 12, 0.5), "pressure": (130, 18, 0.3), "creatinine": (1.1, 0.5, -0.3), "weight": (78, 14, 0.0)}
# For each value of each categorical input: its share of the rows, and its coefficient.
CATEGORIES = {"sex": {"f": (0.5, 0.0), "m": (0.5, 0.4)}, "stage": {"1": (0.5, 0.0), "2": (0.3, 0.5), "3": (0.2, 0.9)}}
GRID = (1.0, 2.0, 3.0, 4.0, 5.0)  # the time points of the survival curves, in years
_WEIBULL_RATE = 0.12
_WEIBULL_SHAPE = 1.3
_BINARY = {"kind": "category", "levels": ["0", "1"]}
_OUTCOMES: Mapping[str, dict[str, Any]] = {
    "binomial": {"y": _BINARY},
    "gaussian": {"y": {"kind": "numeric", "range": [-6, 6]}},
    "poisson": {"y": {"kind": "numeric", "range": [0, 20]}, "years": {"kind": "numeric", "centre": 1, "scale": 0.3}},
    "survival": {"y": _BINARY, "years": {"kind": "numeric"}},
}


def simulated_table(kind: str, public_scales: bool = True, **more: Any) -> Table:
    """Return the schema of the rows that `simulate_rows` generates.

    Args:
        kind: "survival", or the family of a GLM.
        public_scales: whether the schema states each numeric input's centre and scale.
        more: further settings for `[table.glm]` or `[table.survival]`.
    """
    columns: dict[str, Any] = {}
    for name, levels in CATEGORIES.items():
        columns[name] = {"kind": "category", "levels": list(levels)}
    for name, (centre, scale, _) in NUMBERS.items():
        columns[name] = {"kind": "numeric"}
        if public_scales:
            columns[name] |= {"centre": centre, "scale": scale}

    more = {"version": TAIL_VERSION} | more
    if more.get("site_effects") and kind != "gaussian":
        more = {"site_penalty": True} | more
    if kind == "survival":
        model = {
            "model": "survival",
            "survival": {"time": "years", "event": "1", "grid": GRID, "group": "stage"} | more,
        }
    else:
        exposure = "years" if kind == "poisson" else None
        model = {"model": "glm", "glm": {"family": kind, "exposure": exposure} | more}
    if _OUTCOMES[kind]["y"] is _BINARY:
        task = "classification"
    else:
        task = "regression"
    content = {"version": 2, "task": task, "target": "y", "columns": columns | _OUTCOMES[kind]} | model
    return validate(Table, content | {"method": NEWEST_METHOD, "skip_empty_lines": True}, "simulation")


def true_survival(linear: Floats, time: float | Floats) -> Floats:
    """Return the probability of surviving until `time`, for rows with the linear predictors `linear`."""
    cumulative_hazard = _WEIBULL_RATE * time**_WEIBULL_SHAPE * np.exp(linear)
    return np.asarray(np.exp(-cumulative_hazard))


def simulate_rows(kind: str, count: int, random: np.random.Generator) -> tuple[Columns, Floats]:
    """Return simulated rows, and each row's true linear predictor."""
    age, pressure, _, weight = random.standard_normal((len(NUMBERS), count))  # creatinine is drawn below
    # Pressure has a correlation of 0.5 with age. The factor 0.87 ≈ √(1 − 0.5²) keeps its variance near 1.
    pressure = 0.5 * age + 0.87 * pressure
    # Creatinine is skewed: a Gamma(4) draw, standardised by its mean of 4 and its standard deviation of 2.
    creatinine = (random.gamma(4, size=count) - 4) / 2
    standardised = np.array([age, pressure, creatinine, weight])
    values: dict[str, Any] = {}
    for name, z_scores in zip(NUMBERS, standardised, strict=True):
        centre, scale, _ = NUMBERS[name]
        values[name] = centre + scale * z_scores
    coefficients = np.array([coefficient for _, _, coefficient in NUMBERS.values()])
    linear_predictor = coefficients @ standardised - 1  # the intercept is -1
    for name, levels in CATEGORIES.items():
        shares, effects = np.array(list(levels.values())).T
        values[name] = random.choice(len(levels), count, p=shares).astype(np.int32)
        linear_predictor += effects[values[name]]

    if kind == "survival":
        # Draw Weibull event times by inverting `true_survival`.
        cumulative_hazard = random.exponential(size=count)
        event_time = (cumulative_hazard / _WEIBULL_RATE / np.exp(linear_predictor)) ** (1 / _WEIBULL_SHAPE)
        censoring_time = random.uniform(1, 9, count)
        values |= {
            "years": np.minimum(event_time, censoring_time),
            "y": (event_time <= censoring_time).astype(np.int32),
        }
    elif kind == "poisson":
        values["years"] = random.uniform(0.5, 1.5, count)
        values["y"] = random.poisson(values["years"] * np.exp(linear_predictor)).astype(np.float64)
    else:
        binary = (linear_predictor + random.logistic(size=count) > 0).astype(np.int32)
        values["y"] = binary if kind == "binomial" else linear_predictor + random.standard_normal(count)
    return Columns(values, weights=np.ones(count)), linear_predictor


def fit_sites(
    table: Table, sites: list[Columns], noise_sd: float, random: np.random.Generator, rounds: int = PRIVATE_ROUNDS
) -> RegressionModel:
    """Run all rounds of a study in memory, and return the model.

    Args:
        noise_sd: the standard deviation that a sum's noise would have if that one sum spent the whole privacy budget.
    """
    units = round(sum(rows.weights.sum() for rows in sites))  # the number of rows, or of persons if those are protected
    learner = learner_for(StudyParameters(table, rounds, units, noise_sd))
    state = learner.initial_state()
    for round_, planned in enumerate(learner.plan):
        sd = learner.study.noise_at(planned.share)
        splits = [Split(training=rows, held_out=rows.take(slice(0))) for rows in sites]  # no row is held out
        sums = [learner.row_sum(round_, state, split) for split in splits]
        noise = sd * random.standard_normal(planned.size)
        state = learner.advance(round_, state, Total(sum(sums, start=noise), sd))
    return RegressionModel(table, state)


def total_noise(epsilon: float, masked: bool, clients: int = CLIENTS) -> float:
    """Return the standard deviation of the noise in a sum over all clients that spends all of `epsilon`.

    A sum with sensitivity 1 needs noise of variance 1/μ², where μ is the Gaussian DP parameter for `epsilon`. Without
    secure aggregation, each of n clients adds that whole variance. With it (`masked`), each adds 1/(n − 1) of the
    variance, so that enough remains if one colluding client reveals its noise.
    """
    variance_factor = clients / (clients - 1) if masked else clients
    return float(np.sqrt(variance_factor) / gaussian_mu(epsilon, DELTA))


def measure_concordance(folder: Path, runs: int) -> dict[str, float]:
    """Return the test concordance of the models that `fedbucket new` proposes for a folder of sites."""
    from fedbucket.table_models.regression.planning.from_files import propose_regression
    from fedbucket.table_models.regression.planning.proposal import RegressionRequest
    from fedbucket.tables.schema.sites import Sites

    files = sorted(folder.glob("site-*.csv"))
    random = np.random.default_rng(0)

    def propose(ridge: float) -> Table:
        request = RegressionRequest(time="time", event="event", ridge=ridge)
        table = propose_regression(Sites(files), target=None, person=None, request=request).table
        return table.model_copy(update={"method": NEWEST_METHOD})

    def score(table: Table, noise_sd: float) -> float:
        model = fit_sites(table, [read_split(file, table).training for file in files], noise_sd, random)
        # A survival study holds out no rows, so `training` is the whole file.
        test = read_split(folder / "test.csv", table).training.values
        risk_scores = model.outputs(test)[:, 0]
        return concordance(risk_scores, test["time"], test["event"])

    private_table = propose(ridge=0.0)
    private_noise = total_noise(epsilon=4.0, masked=True, clients=len(files))
    private = [score(private_table, private_noise) for _ in range(runs)]
    cox = score(propose(ridge=1.0), noise_sd=0.0)
    return {"cox, ridge 1": round(float(cox), 3), "ε = 4, masked": round(float(np.mean(private)), 3)}


@click.command()
@click.argument("folder", type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--runs", default=10, show_default=True, help="Private studies to average.")
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(folder: Path, runs: int, out: Path | None) -> None:
    """Print the test concordance of a Cox model and of a private survival model."""
    publish(measure_concordance(folder, runs), out)


if __name__ == "__main__":
    main()
