"""How often the held-out evaluation's intervals contain the truth, on tables whose inputs have few distinct values.

    python -m benchmarks.tables.holdout TABLE.csv … --runs 100 --json OUT

Each table, whose last column is the target, stands for a population. A run draws each site's rows from the table with
replacement. Each site gets a new hold-out key, the secret that decides which of its rows are held out. The default
additive model is fitted and evaluated in memory, and each site adds its own noise. The truth is the fitted model's
metric on the whole table.
"""

import csv
import json
from collections import defaultdict
from collections.abc import Iterator
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click
import numpy as np

from benchmarks.printing import publish
from benchmarks.tables.coverage import Trial, score_estimate, summarise_trials
from benchmarks.tables.drafting import write_default_study
from fedbucket.learners.evaluation.table_metrics import measure
from fedbucket.protocol.settings import FederationSettings, validate
from fedbucket.protocol.settings.reading import read_federation
from fedbucket.table_models.additive.evaluation import read_evaluation
from fedbucket.table_models.additive.model import AdditiveModel
from fedbucket.table_models.proposals.request import Scope
from fedbucket.table_models.sums.learner import run_in_memory
from fedbucket.table_models.sums.plans import learner_of
from fedbucket.tables.rows.columns import Columns, Split, join_columns, read_split

_METRICS = ("auc", "log_loss", "r2")


def propose(table: Path, rows: int, sites: int, epsilon: float) -> FederationSettings:
    """Return the study that `fedbucket new` proposes, for sites of equal size. An ε of 0 means no privacy."""
    with TemporaryDirectory() as scratch, table.open(newline="") as file:
        target = next(csv.reader(file))[-1]
        write_default_study(Path(scratch, "study"), [table], Scope(target, person=""), epsilon or None)
        content = json.loads(read_federation(Path(scratch, "study/federation.toml")).to_bytes())
    training_rows = rows * 4 // 5  # a fifth is held out
    content["client"] = [{"id": f"site-{site}", "examples": training_rows // sites} for site in range(sites)]
    content["round"]["quorum"] = sites
    return validate(FederationSettings, content, table.name)


def draw_split(lines: list[str], rows: int, settings: FederationSettings, generator: np.random.Generator) -> Split:
    """Draw each site's rows from the `lines` of a CSV file, split them with a new hold-out key, and join all sites."""
    table = learner_of(settings).study.table
    header, *records = lines
    splits = []
    with TemporaryDirectory() as scratch:
        for site in settings.roster:
            drawn = generator.integers(len(records), size=rows // len(settings.roster))
            path = Path(scratch, f"{site}.csv")
            path.write_text("\n".join([header, *(records[index] for index in drawn)]))
            splits.append(read_split(path, table, holdout_key=generator.bytes(32)))
    training = join_columns([split.training for split in splits])
    held_out = join_columns([split.held_out for split in splits])
    return Split(training, held_out)


def score_run(
    settings: FederationSettings, split: Split, population: Columns, generator: np.random.Generator
) -> Iterator[Trial]:
    """Fit and evaluate a model, and compare each released metric with its value on the whole population."""
    learner = learner_of(settings)
    table = learner.study.table
    state = run_in_memory(learner, split, generator.standard_normal)
    outputs = AdditiveModel.from_state(table, state).outputs(population.values)
    truth = measure(outputs, population.values[table.target])
    evaluation = read_evaluation(table, state)
    released = evaluation.metrics if evaluation else {}
    yield from (score_estimate(name, released.get(name), truth[name]) for name in _METRICS if name in truth)


@click.command()
@click.argument("tables", nargs=-1, required=True, type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.option("--sites", "site_counts", multiple=True, default=(1, 3, 10), type=click.IntRange(1))
@click.option("--epsilon", "epsilons", multiple=True, default=(4.0, 0.0), help="0 for no differential privacy.")
@click.option("--rows", default=6000, show_default=True, help="The total number of rows at all sites.")
@click.option("--runs", default=100, show_default=True, help="Runs per table, number of sites and ε.")
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON there.")
def main(
    tables: tuple[Path, ...],
    site_counts: tuple[int, ...],
    epsilons: tuple[float, ...],
    rows: int,
    runs: int,
    out: Path | None,
) -> None:
    """Measure, and print JSON."""
    cases: list[dict[str, Any]] = []
    trials_by_setting: dict[str, list[Trial]] = defaultdict(list)
    for table, sites, epsilon in product(tables, site_counts, epsilons):
        settings = propose(table, rows, sites, epsilon)
        generator = np.random.default_rng(len(cases))  # a different seed for each case
        training, held_out = read_split(table, learner_of(settings).study.table)
        population = join_columns([training, held_out])
        lines = table.read_text().splitlines()
        trials: list[Trial] = []
        for _ in range(runs):
            split = draw_split(lines, rows, settings, generator)
            trials += score_run(settings, split, population, generator)
        cases.append({"table": table.stem, "sites": sites, "epsilon": epsilon, "figures": summarise_trials(trials)})
        privacy = f"ε = {epsilon:g}" if epsilon else "no privacy"
        trials_by_setting[f"{sites} sites, {privacy}"] += trials
    together = {name: summarise_trials(trials) for name, trials in trials_by_setting.items()}
    publish({"privacy": "each ε is for one example at δ = 1e-5", "together": together, "cases": cases}, out)


if __name__ == "__main__":
    main()
