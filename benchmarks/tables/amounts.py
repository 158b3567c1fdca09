"""Compare the total of privately predicted amounts with the observed total.

    python -m benchmarks.tables.amounts FOLDER… --json OUT

An amount is a non-negative target with a long tail, such as a medical cost.

`benchmarks.tables.public_tables` writes the folders. Each run holds out a different random fifth of the rows. Coverage
is how often the released interval contains the true ratio of the predicted to the observed total. That ratio is
computed on all rows of all sites, without capping large amounts.
"""

from pathlib import Path
from typing import Any, NamedTuple

import click
import numpy as np

from benchmarks.printing import publish
from benchmarks.tables.joining import explain_deviance, read_sites, run_rounds
from fedbucket.learners.results.scores import RATIO
from fedbucket.protocol.settings import FederationSettings
from fedbucket.table_models.additive.evaluation import list_notices, read_evaluation
from fedbucket.table_models.additive.model import AdditiveModel
from fedbucket.table_models.sums.plans import learner_of
from fedbucket.tables.rows.columns import Columns, Split, join_columns
from fedbucket.tables.rows.holdout import HELD_OUT

_WARNING_CODES = ("clipped-values", "excess-noise", "miscalibrated")
# A run is far off if its ratio of the predicted to the observed total lies outside these limits.
_LOWEST_RATIO = 0.8
_HIGHEST_RATIO = 1.25


class Measured(NamedTuple):
    """The results of one run.

    Attributes:
        ratio: the predicted total divided by the observed total.
        explained_deviance: the share of the test rows' deviance that the model explains, averaged over the sites.
        interval: the released interval of `ratio`, or None if it was withheld.
        is_warned: whether the model carries a warning about clipped values or excess noise, or refuses to predict.
    """

    ratio: float
    explained_deviance: float
    interval: tuple[float, float] | None
    is_warned: bool


def measure_run(settings: FederationSettings, sites: dict[str, Columns], tests: list[Columns], seed: int) -> Measured:
    """Run one study with simulated noise."""
    table = learner_of(settings).study.table
    generator = np.random.default_rng([seed, 1])  # independent of the noise, which `run_rounds` draws from `seed`
    splits = {}
    for site, rows in sites.items():
        is_held_out = generator.integers(HELD_OUT, size=len(rows)) == 0  # one row in HELD_OUT
        splits[site] = Split(rows.take(~is_held_out), rows.take(is_held_out))
    state = run_rounds(settings, splits, seed)
    model = AdditiveModel.from_state(table, state)
    predictions_by_site = (model.at_site(site).outputs(rows.values) for site, rows in sites.items())
    predicted = sum(predictions.sum() for predictions in predictions_by_site)
    observed = sum(rows.values[table.target].sum() for rows in sites.values())
    explained_by_site = [
        explain_deviance(model.at_site(site).outputs(rows.values), rows.values[table.target])
        for site, rows in zip(sites, tests, strict=True)
    ]
    released = read_evaluation(table, state).metrics.get(RATIO)
    is_warned = any(notice.code in _WARNING_CODES for notice in list_notices(table, state))
    interval = released.ends if released else None
    return Measured(float(predicted / observed), float(np.mean(explained_by_site)), interval, is_warned)


def measure_table(folder: Path, epsilon: float, repeats: int) -> dict[str, Any]:
    """Return the means over the runs, and how many runs had each outcome."""
    settings, splits, tests = read_sites(folder, epsilon)
    sites = {site: join_columns([split.training, split.held_out]) for site, split in splits.items()}
    runs = [measure_run(settings, sites, tests, seed) for seed in range(repeats)]
    ratios = [run.ratio for run in runs]
    released = [(run.ratio, *run.interval) for run in runs if run.interval]
    far_off = [run for run in runs if not _LOWEST_RATIO <= run.ratio <= _HIGHEST_RATIO]
    return {
        "ratio": round(float(np.mean(ratios)), 2),
        "range": [round(min(ratios), 2), round(max(ratios), 2)],
        "explained_deviance": round(float(np.mean([run.explained_deviance for run in runs])), 3),
        "released": len(released),
        "upper_bounds": sum(low == 0 for _, low, _ in released),  # intervals that only bound the ratio from above
        "covered": sum(low <= ratio <= high for ratio, low, high in released),
        "warned": sum(run.is_warned for run in runs),
        "far_off": len(far_off),
        "far_off_and_warned": sum(run.is_warned for run in far_off),
    }


@click.command()
@click.argument("folders", nargs=-1, required=True, type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--epsilon", default=4.0, show_default=True, type=click.FloatRange(0, min_open=True))
@click.option("--repeats", default=10, show_default=True, help="Runs per table.")
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON there.")
def main(folders: tuple[Path, ...], epsilon: float, repeats: int, out: Path | None) -> None:
    """Measure, and print JSON."""
    tables = {folder.name: measure_table(folder, epsilon, repeats) for folder in folders}
    publish({"privacy": f"ε = {epsilon:g} for one example at δ = 1e-5", "repeats": repeats, "tables": tables}, out)


if __name__ == "__main__":
    main()
