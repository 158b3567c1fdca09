"""Coverage of private regressions' intervals in simulated studies, and the accuracy of the survival models.

    python -m benchmarks.tables.regression --studies 200 [--survival-data FOLDER] --json OUT

The learners run in memory with the noise of all clients together. FOLDER has site-*.csv and test.csv with the columns
`time` and `event`.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click
import numpy as np

from benchmarks.printing import publish
from fedbucket.exchange.guarantee import gaussian_mu
from fedbucket.exchange.settings import Table, validate
from fedbucket.learners.plans import learner_for
from fedbucket.learners.regression.cox import concordance
from fedbucket.learners.regression.estimates import estimate
from fedbucket.learners.regression.model import RegressionModel
from fedbucket.learners.sum_learner import Study, Total
from fedbucket.tables.columns import Columns, Split, read_split
from fedbucket.tables.encoding import Floats

CLIENTS, DELTA, ROUNDS = 5, 1e-5, 12
# Centre, scale and coefficient per scale. The first two are correlated, and the third is skewed.
NUMBERS = {"age": (60, 12, 0.5), "pressure": (130, 18, 0.3), "creatinine": (1.1, 0.5, -0.3), "weight": (78, 14, 0.0)}
CATEGORIES = {"sex": {"f": (0.5, 0.0), "m": (0.5, 0.4)}, "stage": {"1": (0.5, 0.0), "2": (0.3, 0.5), "3": (0.2, 0.9)}}
GRID = (1.0, 2.0, 3.0, 4.0, 5.0)
_BINARY = {"kind": "category", "levels": ["0", "1"]}
_OUTCOMES: Mapping[str, dict[str, Any]] = {
    "binomial": {"y": _BINARY},
    "gaussian": {"y": {"kind": "numeric", "range": [-6, 6]}},
    "poisson": {"y": {"kind": "numeric", "range": [0, 20]}, "years": {"kind": "numeric", "centre": 1, "scale": 0.3}},
    "survival": {"y": _BINARY, "years": {"kind": "numeric"}},
}


def simulated_table(kind: str, public_scales: bool = True, **more: Any) -> Table:
    """Return the schema of `simulate_rows` for a family, or for "survival"; `more` goes into the model's section."""
    columns: dict[str, Any] = {name: {"kind": "category", "levels": list(each)} for name, each in CATEGORIES.items()}
    for name, (centre, scale, _) in NUMBERS.items():
        columns[name] = {"kind": "numeric"} | ({"centre": centre, "scale": scale} if public_scales else {})
    if kind == "survival":
        model = {"model": kind, kind: {"time": "years", "event": "1", "grid": GRID, "group": "stage"} | more}
    else:
        model = {"model": "glm", "glm": {"family": kind, "exposure": "years" if kind == "poisson" else None} | more}
    task = "classification" if _OUTCOMES[kind]["y"] is _BINARY else "regression"
    content = {"version": 2, "task": task, "target": "y", "columns": columns | _OUTCOMES[kind]} | model
    return validate(Table, content, "simulation")


def true_coefficients() -> dict[str, float]:
    """Return the coefficients in the columns' own units, by term, without the intercept."""
    levels = {f"{name}: {level}": each[1] for name, own in CATEGORIES.items() for level, each in list(own.items())[1:]}
    return {name: effect / scale for name, (_, scale, effect) in NUMBERS.items()} | levels


def true_survival(linear: Floats, time: float | Floats) -> Floats:
    """Return the Weibull survival of rows, whose hazard rises with time."""
    return np.asarray(np.exp(-0.12 * time**1.3 * np.exp(linear)))


def simulate_rows(kind: str, count: int, random: np.random.Generator) -> tuple[Columns, Floats]:
    """Return rows, and the linear predictor from which each one's outcome was drawn."""
    standard = random.standard_normal((len(NUMBERS), count))
    standard[1], standard[2] = 0.5 * standard[0] + 0.87 * standard[1], (random.gamma(4, size=count) - 4) / 2
    values: dict[str, Any] = {
        name: each[0] + each[1] * z for (name, each), z in zip(NUMBERS.items(), standard, strict=True)
    }
    linear = np.array([each[2] for each in NUMBERS.values()]) @ standard - 1
    for name, levels in CATEGORIES.items():
        shares, effects = np.array(list(levels.values())).T
        values[name] = random.choice(len(levels), count, p=shares).astype(np.int32)
        linear += effects[values[name]]
    if kind == "survival":
        event, censoring = (
            (random.exponential(size=count) / 0.12 / np.exp(linear)) ** (1 / 1.3),
            random.uniform(1, 9, count),
        )
        values |= {"years": np.minimum(event, censoring), "y": (event <= censoring).astype(np.int32)}
    elif kind == "poisson":
        values["years"] = random.uniform(0.5, 1.5, count)
        values["y"] = random.poisson(values["years"] * np.exp(linear)).astype(np.float64)
    else:
        binary = (linear + random.logistic(size=count) > 0).astype(np.int32)
        values["y"] = binary if kind == "binomial" else linear + random.standard_normal(count)
    return Columns(values, np.ones(count)), linear


def fit_sites(
    table: Table, sites: list[Columns], noise_sd: float, random: np.random.Generator, rounds: int = ROUNDS
) -> RegressionModel:
    """Return the model of a whole study. `noise_sd` is that of a total that spent the whole budget."""
    learner = learner_for(Study(table, rounds, round(sum(rows.weights.sum() for rows in sites)), noise_sd))
    state = learner.initial_state()
    for round_, planned in enumerate(learner.plan):
        sd = learner.study.noise_at(planned.share)
        sums = [learner.row_sum(round_, state, Split(rows, rows.take(slice(0)))) for rows in sites]
        state = learner.advance(round_, state, Total(sum(sums, sd * random.standard_normal(planned.size)), sd))
    return RegressionModel(table, state)


def total_noise(epsilon: float, masked: bool, clients: int = CLIENTS) -> float:
    """Return the noise of a total: of every client, or shared under secure aggregation with one colluding client."""
    return float(np.sqrt(clients / (clients - 1) if masked else clients) / gaussian_mu(epsilon, DELTA))


def measure_coverage(kind: str, rows: int, noise_sd: float, studies: int, public_scales: bool = True) -> dict[str, Any]:
    """Return how often intervals are withheld, and how often the others cover the true coefficients."""
    random, table, truth = np.random.default_rng(0), simulated_table(kind, public_scales), true_coefficients()
    covered, bands, calibration = [], [], []
    population, linear = simulate_rows(kind, 200_000 if kind == "survival" else 1, random)
    curves = {
        (level, time): float(true_survival(linear[population.values["stage"] == index], time).mean())
        for index, level in enumerate(CATEGORIES["stage"])
        for time in (GRID if kind == "survival" else ())
    }
    for _ in range(studies):
        model = fit_sites(table, [simulate_rows(kind, rows, random)[0]], noise_sd, random)
        results = estimate(model)
        own = [each for each in results.coefficients if each.term in truth]
        if not results.withheld:
            covered.append(np.mean([(each.low or 0) <= truth[each.term] <= (each.high or 0) for each in own]))
        if kind == "survival":
            bands += [point.low <= curves[point.group, point.time] <= point.high for point in results.curves]
            predicted = model.at_horizon(3.0).outputs(population.take(slice(5000)).values).mean()
            calibration.append(predicted / (1 - true_survival(linear[:5000], 3.0)).mean())
    found: dict[str, Any] = {"withheld": round(1 - len(covered) / studies, 3)}
    if covered:
        found |= {
            "coverage": round(float(np.mean(covered)), 3),
            "error": round(float(np.std(covered)) / len(covered) ** 0.5, 3),
        }
    if kind == "survival":
        found |= {
            "bands": round(float(np.mean(bands)), 3),
            "risk_ratio": np.quantile(calibration, [0, 0.5, 1]).round(2).tolist(),
        }
    return found


def measure_concordance(folder: Path, runs: int) -> dict[str, float]:
    """Return the test concordance of the models that `fedbucket new` proposes for a folder of sites."""
    from fedbucket.scaffold.regression import RegressionRequest, propose_regression
    from fedbucket.tables.sites import Sites

    files, random = sorted(folder.glob("site-*.csv")), np.random.default_rng(0)

    def score(ridge: float, noise_sd: float) -> float:
        table = tables[ridge]
        model = fit_sites(table, [read_split(file, table).training for file in files], noise_sd, random)
        test = read_split(folder / "test.csv", table).training.values
        return concordance(model.outputs(test)[:, 0], test["time"], test["event"])

    tables = {
        ridge: propose_regression(
            Sites(files), None, None, RegressionRequest(time="time", event="event", ridge=ridge)
        ).table
        for ridge in (0.0, 1.0)
    }
    private = [score(0.0, total_noise(4.0, True, len(files))) for _ in range(runs)]
    return {"cox, ridge 1": round(float(score(1.0, 0.0)), 3), "ε = 4, masked": round(float(np.mean(private)), 3)}


@click.command()
@click.option("--studies", default=200, show_default=True, help="Simulated studies per setting.")
@click.option("--survival-data", type=click.Path(exists=True, file_okay=False, path_type=Path), help="See above.")
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the figures to this file.")
def main(studies: int, survival_data: Path | None, out: Path | None) -> None:
    """Print coverage by model, rows, ε and whether secure aggregation shares the noise."""
    found: dict[str, Any] = {}
    for kind in _OUTCOMES:
        for rows, epsilon, masked in [(5000, 4.0, False), (5000, 1.0, True), (5000, 1.0, False), (500, 4.0, False)]:
            name = f"{kind}, {rows} rows, ε = {epsilon:g}{', masked' * masked}"
            found[name] = measure_coverage(kind, rows, total_noise(epsilon, masked), studies)
    for epsilon in (4.0, 1.0):
        learned = measure_coverage("binomial", 5000, total_noise(epsilon, False), studies, public_scales=False)
        found[f"binomial, 5000 rows, ε = {epsilon:g}, learned scales"] = learned
    if survival_data is not None:
        found["concordance"] = measure_concordance(survival_data, runs=10)
    publish(found, out)


if __name__ == "__main__":
    main()
