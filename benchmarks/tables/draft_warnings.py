"""Count the warnings about units, placeholders and sparse inputs on real sites, whose tables are correct.

    python -m benchmarks.tables.draft_warnings FOLDER … --json OUT

The folders are those of `benchmarks.tables.joining`. As in a consortium, the draft comes from one site's file, the
largest, and every site is checked against it. A table with the columns `time` and `event` gets a survival study. The
output lists each warning, and how often another unit would be found.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click

from benchmarks.printing import publish
from benchmarks.tables.drafting import answering
from benchmarks.tables.joining import run_rounds
from benchmarks.tables.quality import read_last_column
from fedbucket.protocol.errors import FedbucketError
from fedbucket.protocol.settings import FederationSettings, Table
from fedbucket.studies.create.trial import draft_trial
from fedbucket.table_models.proposals.prediction import PredictionRequest
from fedbucket.table_models.proposals.request import ModelRequest, Scope
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.estimates import estimate
from fedbucket.table_models.regression.model import RegressionModel
from fedbucket.table_models.regression.output.notes import list_warnings
from fedbucket.table_models.regression.planning.proposal import RegressionRequest
from fedbucket.table_models.regression.planning.sparse_inputs import find_sparse_inputs
from fedbucket.table_models.sums.learner import study_of
from fedbucket.tables.checks.fitness import assess
from fedbucket.tables.checks.number_profile import NumberProfile
from fedbucket.tables.checks.typical_sizes import describe_other_unit
from fedbucket.tables.formats.sources import Source, read_names
from fedbucket.tables.rows.columns import Split, join_columns, read_split

_FACTORS = (12, 18, 30)  # months and years, mg/dl and mmol/l of glucose, days and months


def draft(files: list[Path], request: ModelRequest, same_units: Sequence[str] = ()) -> FederationSettings:
    """Return the settings that `new` proposes."""
    target = None if request.names_outcome else read_last_column(files[0])
    scope = Scope(target, person="", is_private=request.wants_privacy, same_units=same_units)
    with TemporaryDirectory() as scratch:
        return answering(partial(draft_trial, Path(scratch, "study"), files), request, scope).settings


def request_regression(files: list[Path], table: Table, **options: Any) -> RegressionRequest:
    """Return the regression that suits the columns of a prediction study."""
    if table.target == "event" and "time" in table.columns:
        return RegressionRequest(time="time", event="event", **options)
    if table.classes:
        return RegressionRequest(**options)
    targets = join_columns([rows for file in files for rows in read_split(file, table)]).values[table.target]
    return RegressionRequest(family="gaussian", bounds=(float(targets.min()), float(targets.max())), **options)


def find_changed_units(table: Table, profiles: dict[str, NumberProfile]) -> Iterator[str]:
    """Yield a label for each comparison, and for each that warns once the unit is changed in either direction."""
    for name, size in table.typical_sizes.items():
        yield "sizes compared"
        for factor in _FACTORS:
            for changed in (size * factor, size / factor):
                if describe_other_unit(
                    name, table.model_copy(update={"typical_sizes": {name: changed}}), profiles[name]
                ):
                    yield f"factors of {factor} found, of two per size"


def fit(files: list[Path], request: RegressionRequest) -> RegressionModel:
    """Run a regression on all sites in memory."""
    settings = draft(files, request, same_units=read_names(Source.of(files[0], None)))  # nothing may stop the fit
    table = study_of(settings).table
    splits = {}
    for site, file in zip(settings.roster, files, strict=True):
        training, held_out = read_split(file, table)
        splits[site] = Split(Design(table).at_site(training, site), held_out)
    return RegressionModel(table, run_rounds(settings, splits, seed=0))


def compare_widths(private: RegressionModel, exact: RegressionModel, name: str) -> float | None:
    """Return how many times as wide an input's private interval is; None if either is withheld."""
    private_error, exact_error = (
        {entry.term: entry.standard_error for entry in estimate(model).coefficients}.get(name)
        for model in (private, exact)
    )
    return round(private_error / exact_error, 1) if private_error and exact_error else None


def measure(folder: Path, totals: Counter[str]) -> dict[str, Any]:
    """Return a table's warnings, and add its numbers of comparisons to `totals`."""
    files = sorted(folder.glob("site-*.csv"))
    pilot = [max(files, key=lambda file: file.stat().st_size)]
    prediction = study_of(draft(pilot, PredictionRequest())).table
    table = study_of(draft(pilot, request_regression(files, prediction))).table
    doubts = []
    sparse = Counter[str]()
    for file in files:
        fitness = assess(file, table, is_private=True)
        doubts += [f"{file.stem}: {doubt}" for doubt in fitness.doubts]
        sparse.update(find_sparse_inputs(table, read_split(file, table).training).keys())
        totals.update({"sites": 1, "numeric columns": len(fitness.checked.profiles)})
        totals["dates"] += sum(column.kind == "date" for column in table.columns.values())
        totals["empty levels"] += sum("" in getattr(column, "levels", ()) for column in table.columns.values())
        if file not in pilot:
            totals.update(find_changed_units(table, fitness.checked.profiles))

    private = fit(files, request_regression(files, prediction))
    exact = fit(files, request_regression(files, prediction, private=False))
    for model in (private, exact):
        if model.table.family != "gaussian":
            totals["site effects"] += len(model.design.sites)
    return {
        "doubts": doubts,
        "sparse": {
            name: {"sites": sites, "width": compare_widths(private, exact, name)} for name, sites in sparse.items()
        },
        "results": [notice.sentence for model in (private, exact) for notice in list_warnings(model)],
    }


@click.command()
@click.argument("folders", nargs=-1, required=True, type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON there.")
def main(folders: tuple[Path, ...], out: Path | None) -> None:
    """Measure, and print JSON."""
    totals = Counter[str]()
    tables = {}
    for folder in folders:
        try:
            tables[folder.name] = measure(folder, totals)
        except FedbucketError as error:  # one small site may not suffice for a draft
            tables[folder.name] = {"refused": str(error)}
    publish({"totals": dict(totals), "tables": tables}, out)


if __name__ == "__main__":
    main()
