"""Measure private means of balances with a few overdrafts, and survival curves whose follow-up ends early.

    python -m benchmarks.tables.ragged_coverage --runs 200 --json OUT

The rows are simulated, and the rounds run in memory. Means are judged as in `benchmarks.tables.coverage`.
"""

from collections.abc import Callable
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click
import numpy as np
import pandas as pd
from numpy.random import Generator

from benchmarks.printing import publish
from benchmarks.tables.coverage import list_studies, summarise_trials, tabulate_repeatedly
from fedbucket.protocol.settings import Table, validate
from fedbucket.table_models.regression.life_table import LifeTable, SurvivalPoint
from fedbucket.table_models.sums.learner import Total
from fedbucket.tables.rows.columns import Columns, join_columns
from fedbucket.tables.rows.encoding import Floats

MEAN_SURVIVAL = 1500  # days
GRID = [300, 600, 900, 1200, 1500]
_GROUP_ROWS = 2000
_FOLLOW_UP: dict[str, Callable[[Generator], Floats]] = {
    "400 days": lambda generator: np.full(_GROUP_ROWS, 400.0),
    "up to 400 days": lambda generator: generator.uniform(0, 400, _GROUP_ROWS),
    "up to 500 days": lambda generator: generator.uniform(0, 500, _GROUP_ROWS),
    "1300 days": lambda generator: np.full(_GROUP_ROWS, 1300.0),
    "600 days, with dropouts": lambda generator: np.minimum(generator.exponential(2000, _GROUP_ROWS), 600),
    "400 to 1825 days": lambda generator: generator.uniform(400, 1825, _GROUP_ROWS),
    "1095 to 1825 days": lambda generator: generator.uniform(1095, 1825, _GROUP_ROWS),
}


def measure_means(negative_share: float, site_rows: int, runs: int) -> dict[str, Any]:
    """Return how many means of five balances at three sites are given at ε = 1, and their coverage."""
    generator = np.random.default_rng(0)
    shape = (site_rows, 5)
    with TemporaryDirectory() as scratch:
        for site in "abc":
            is_negative = generator.random(shape) < negative_share
            balances = np.where(is_negative, -generator.lognormal(6, 1, shape), generator.lognormal(8, 0.8, shape))
            frame = pd.DataFrame(balances.round()).add_prefix("balance_")
            frame["closed"] = generator.integers(0, 2, site_rows)
            frame.to_csv(Path(scratch, f"site-{site}.csv"), index=False)
        _, settings, split = next(list_studies(Path(scratch), epsilons=(1.0,)))
    trials = tabulate_repeatedly(settings, join_columns(list(split)), runs, seed=0)
    return summarise_trials(list(trials))["mean"]


def make_life_table(**section: Any) -> LifeTable:
    """Return the life table of one group on `GRID`."""
    columns = {"days": {"kind": "numeric"}, "died": {"kind": "category", "levels": ["0", "1"]}}
    survival = {"time": "days", "event": "1", "grid": GRID, "inputs": [], **section}
    content = {"version": 2, "task": "classification", "target": "died", "model": "survival"}
    return LifeTable(validate(Table, content | {"survival": survival, "columns": columns}, "the benchmark"))


def simulate_curve(
    last_visits: Floats, noise_sd: float, generator: Generator, mean_survival: float = MEAN_SURVIVAL
) -> list[SurvivalPoint]:
    """Return the curve of patients with a constant hazard, who are followed up to these days."""
    life_table = make_life_table()
    deaths = generator.exponential(mean_survival, len(last_visits))
    values = {"days": np.minimum(deaths, last_visits), "died": (deaths <= last_visits).astype(np.int64)}
    counts = life_table.sum_rows(Columns(values, np.ones(len(deaths))))
    state = life_table.step(Total(counts + generator.normal(0, noise_sd, len(counts)), noise_sd))
    return life_table.curves(state)[""]


def measure_curves(design: str, noise_sd: float, runs: int) -> dict[str, float]:
    """Return how often a curve ends too late or too early, and the coverage of its last point."""
    generator = np.random.default_rng(0)
    outcomes = []
    for _ in range(runs):
        last_visits = _FOLLOW_UP[design](generator)
        reached = max(time for time in GRID if time <= last_visits.max())
        last = simulate_curve(last_visits, noise_sd, generator)[-1]
        covers = last.low <= np.exp(-last.time / MEAN_SURVIVAL) <= last.high
        outcomes.append((last.time > reached, last.time < reached, covers))
    return dict(zip(("too_late", "too_early", "coverage"), np.array(outcomes).mean(axis=0).tolist(), strict=True))


def measure_few_events(rows: int, expected_events: float, runs: int) -> float:
    """Return the coverage of an exact curve at 900 days. Dropouts hide about a fifth of the `expected_events`."""
    generator = np.random.default_rng(0)
    survival = 1 - expected_events / rows
    mean_survival = -900 / np.log(survival)
    covers = []
    for _ in range(runs):
        points = simulate_curve(generator.exponential(2000, rows), 0, generator, mean_survival)
        covers += [point.low <= survival <= point.high for point in points if point.time == 900]
    return float(np.mean(covers))


@click.command()
@click.option("--runs", default=200, show_default=True, help="Runs with new noise, per design.")
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON there.")
def main(runs: int, out: Path | None) -> None:
    """Measure, and print JSON."""
    means = {}
    for site_rows in (500, 2000):
        for share in (0.0, 0.03, 0.2):
            means[f"{3 * site_rows} rows, {share:.0%} negative"] = measure_means(share, site_rows, runs)
    curves = {}
    for design in _FOLLOW_UP:
        for noise_sd in (0, 5, 15):
            curves[f"{design}, noise {noise_sd}"] = measure_curves(design, noise_sd, runs)
    few_events = {}
    for rows in (50, 500):
        for events in (1, 3, 4, 5, 7, 10, 15, 20, 30, 45):
            few_events[f"{events} of {rows} rows"] = measure_few_events(rows, events, 20 * runs)
    publish({"means": means, "curves": curves, "few_events": few_events}, out)


if __name__ == "__main__":
    main()
