"""How close a private regression's predictions come to the observed total, and how often it refuses to predict.

    python -m benchmarks.tables.regression_totals FAMILY --seed 1 [--sites 20] [--looseness 5] [--json OUT]

Each study is drafted from a random public table, and fitted in memory with simulated noise, at the default ε.
A logistic model's total is that of the rarer class. A number that can be negative has no total, and is skipped.
"""

from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import click
import numpy as np

from benchmarks.printing import publish
from benchmarks.tables.drafting import prepare_answered
from benchmarks.tables.regression import fit_sites
from benchmarks.tables.sweep.draws import Draw, draw_analysis, list_tables
from fedbucket.protocol.errors import FedbucketError
from fedbucket.table_models.proposals.request import Scope
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.planning.proposal import RegressionRequest
from fedbucket.table_models.regression.private_fit.count_total import has_uncertain_total
from fedbucket.table_models.sums.learner import StudyParameters, study_of
from fedbucket.tables.rows.columns import Columns, read_split

_TOLERANCE = 0.25


class Total(NamedTuple):
    """One fit's predicted total over the observed one, and whether the model withholds those predictions."""

    table: str
    ratio: float
    is_refused: bool


def read_study(draw: Draw, looseness: float) -> tuple[StudyParameters, list[Columns]]:
    """Return the default study and its sites' rows. The agreed upper bound is `looseness` times a tight one."""
    bounds = None if draw.family == "binomial" else (draw.bounds[0], looseness * draw.bounds[1])
    analysis = RegressionRequest(family=draw.family, bounds=bounds, inputs=draw.inputs)
    with TemporaryDirectory() as scratch:
        files = draw.write_files(Path(scratch))
        settings = prepare_answered(Path(scratch) / "study", files, analysis, Scope(target=draw.target)).settings
        study = study_of(settings)
        splits = {file.stem: read_split(file, study.table, per_person=settings.protects_persons) for file in files}
    return study, [Design(study.table).at_site(split.training, site) for site, split in splits.items()]


def measure_totals(name: str, study: StudyParameters, sites: list[Columns], fits: int) -> Iterator[Total]:
    """Yield the total of each fit."""
    complete = [Design(study.table).complete_rows(rows) for rows in sites]
    outcomes = np.concatenate([rows.values[study.table.target] for rows in complete])
    output = 0
    if study.table.classes:
        output = int(np.bincount(outcomes).argmin())
        outcomes = outcomes == output
    for seed in range(fits):
        model = fit_sites(study.table, sites, study.noise_sd, np.random.default_rng(seed), study.rounds)
        predicted = sum(model.outputs(rows.values)[:, output].sum() for rows in complete)
        yield Total(name, round(float(predicted / outcomes.sum()), 3), has_uncertain_total(model))


def sweep_totals(family: str, seed: int, sites: int | None, looseness: float, fits: int) -> Iterator[list[Total]]:
    """Yield the totals of each table that has such an outcome, and that needs no further option or declaration."""
    for name in list_tables(seed):
        draw = draw_analysis(name, seed, family)
        if draw is None or (family == "gaussian" and draw.bounds[0] < 0):
            continue
        if sites is not None:
            draw = draw.among_unequal_sites(sites, seed)
        try:
            study, rows = read_study(draw, looseness)
        except FedbucketError:
            continue
        yield list(measure_totals(name, study, rows, fits))


@click.command()
@click.argument("family", type=click.Choice(["binomial", "poisson", "gaussian"]))
@click.option("--seed", default=1, show_default=True, help="Chooses the tables, targets, inputs and sites.")
@click.option("--tables", default=60, show_default=True)
@click.option("--fits", default=4, show_default=True, help="Fits per table, each with its own noise.")
@click.option("--sites", type=int, help="This many unequal sites, instead of 3 to 10.")
@click.option("--looseness", default=1.0, show_default=True, help="Multiplies the outcome's agreed upper bound.")
@click.option("--json", "out", type=click.Path(path_type=Path))
def main(family: str, seed: int, tables: int, fits: int, sites: int | None, looseness: float, out: Path | None) -> None:
    """Print the refusals, and the errors of the other fits."""
    by_table = islice(sweep_totals(family, seed, sites, looseness, fits), tables)
    totals = [total for found in by_table for total in found]
    given = [total for total in totals if not total.is_refused]
    refused = [total for total in totals if total.is_refused]
    figures = {
        "fits": len(totals),
        "refused": len(refused),
        "refused, although within a quarter": sum(abs(total.ratio - 1) <= _TOLERANCE for total in refused),
        "refused tables": sorted({total.table for total in refused}),
        "root mean square error": round(float(np.sqrt(np.mean([(total.ratio - 1) ** 2 for total in given]))), 3),
        "off by over a quarter": [total[:2] for total in given if abs(total.ratio - 1) > _TOLERANCE],
    }
    publish(figures, out)


if __name__ == "__main__":
    main()
