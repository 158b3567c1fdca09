"""Measure the coverage of the calibration slope's interval.

    python -m benchmarks.tables.slope_coverage --runs 200 --json OUT

Predictions and outcomes are simulated with a known slope, and pass through a study's two evaluation rounds.
"""

import math
from collections.abc import Callable
from itertools import product
from pathlib import Path
from typing import Any

import click
import numpy as np
from numpy.random import Generator

from benchmarks.printing import publish
from fedbucket.learners.evaluation.figures import SHARES
from fedbucket.learners.evaluation.risk_bins import expit
from fedbucket.learners.evaluation.risk_sums import RiskCounts, RiskSums, read_risk_counts
from fedbucket.learners.results.intervals import Estimate
from fedbucket.protocol.sums import Total
from fedbucket.table_models.evaluation.calibration_line import fit_calibration_line, warn_of_slope
from fedbucket.tables.rows.encoding import Floats

SHAPES: dict[str, Callable[[Generator, int], Floats]] = {  # each draws true log-odds
    "normal": lambda random, rows: random.normal(0, 1.3, rows),
    "rare": lambda random, rows: random.normal(-3, 1.3, rows),
    "skewed": lambda random, rows: random.gamma(2, 1, rows) - 3,
    "two peaks": lambda random, rows: random.normal(random.choice([-2, 1.5], rows), 0.5),
    "six values": lambda random, rows: random.choice([-2.1, -1.2, -0.7, 0.1, 0.6, 1.9], rows),
}
_SLOPES = (0.6, 1.0, 1.8)
_HELD_OUT_ROWS = (400, 4000)
_NOISE_SDS = (0.0, 1.6)  # 1.6 is about that of two sites at ε = 4
_POPULATION = 100_000


def count_risks(predicted: Floats, outcomes: Floats, noise_sd: float, random: Generator) -> RiskCounts:
    """Return the total of the evaluation rounds for these predicted log-odds."""
    sums = RiskSums(classes=2, is_noised=noise_sd > 0)
    state = sums.initial_state()
    risks = np.column_stack([expit(-predicted), expit(predicted)])
    for index, share in enumerate(SHARES):
        round_sd = noise_sd / math.sqrt(share)
        values = sums.sum_rows(index, state, risks, outcomes.astype(int), np.ones(len(risks)))
        noised = values + random.normal(0, round_sd, sums.size)
        state = {**state, **sums.step(index, state, Total(noised, round_sd))}
    return read_risk_counts(state)


def measure_design(shape: str, slope: float, rows: int, noise_sd: float, runs: int) -> dict[str, Any]:
    """Return the shares of the runs with a slope and with a warning, and the coverage of the slope's interval."""
    random = np.random.default_rng(0)
    population = SHAPES[shape](random, _POPULATION)
    centre = population.mean()
    hits = []
    warned = 0
    for _ in range(runs):
        logits = SHAPES[shape](random, rows)
        events = (random.random(rows) < expit(logits)).astype(float)
        total = count_risks(centre + (logits - centre) / slope, events, noise_sd, random)
        line = fit_calibration_line(total)
        if line is None:
            continue
        hits.append(_contains(line.slope, slope))
        warned += bool(warn_of_slope(total, remedy=""))
    return {"given": len(hits) / runs, "warned": warned / runs, "covered": {"slope": [sum(hits), len(hits)]}}


def _contains(estimate: Estimate, value: float) -> bool:
    low, high = estimate.ends
    return low <= value <= high


@click.command()
@click.option("--runs", default=200, show_default=True, help="Runs per design.")
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON there.")
def main(runs: int, out: Path | None) -> None:
    """Measure, and print JSON."""
    designs = {}
    for shape, slope, rows, noise_sd in product(SHAPES, _SLOPES, _HELD_OUT_ROWS, _NOISE_SDS):
        name = f"{shape}, slope {slope:g}, {rows} rows, noise {noise_sd:g}"
        designs[name] = measure_design(shape, slope, rows, noise_sd, runs)
    publish(designs, out)


if __name__ == "__main__":
    main()
