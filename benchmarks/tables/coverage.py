"""How often the intervals of evaluations and baseline tables contain the exact figure, and how many are withheld.

    python -m benchmarks.tables.coverage FOLDER … --runs 40 --json OUT

An evaluation holds a model's metrics on held-out rows. A baseline table describes the study's rows by counts, means and
quartiles. A figure is any one of these numbers, and a level is one value of a categorical column. A trial compares one
figure from one run with its exact value.

A folder holds one `site-*.csv` per client, with the target in the last column unless its options.txt names another.
`fedbucket new --from` proposes the schema.

The learners run in memory, and each client adds its own noise. Each study is repeated with a narrow inclusion
criterion that keeps only about a seventh of the rows. The row counts in the settings still include the excluded rows.

The exact figure is computed without noise on the same rows. No value is clipped, not even for a mean. The error is
averaged over the figures that are not withheld ("given" in the output). It is relative to the column's standard
deviation for means and quantiles, and to the number of rows for counts.
"""

import json
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import click
import numpy as np

from benchmarks.printing import publish
from benchmarks.tables.drafting import write_default_study
from benchmarks.tables.quality import read_last_column
from fedbucket.learners.evaluation.figures import Evaluation
from fedbucket.learners.evaluation.table_metrics import measure
from fedbucket.learners.results.intervals import Estimate
from fedbucket.protocol.settings import Category, FederationSettings, Numeric, Table, validate
from fedbucket.protocol.settings.reading import read_federation
from fedbucket.protocol.settings.tables.cohort import Baseline, Criterion
from fedbucket.studies.create.protection import DEFAULT_EPSILON
from fedbucket.table_models.additive.evaluation import read_evaluation
from fedbucket.table_models.additive.learner import AdditiveLearner
from fedbucket.table_models.additive.model import AdditiveModel
from fedbucket.table_models.proposals.request import Scope
from fedbucket.table_models.statistics.baseline import baseline_table
from fedbucket.table_models.statistics.estimates import plan_statistics_study
from fedbucket.table_models.sums.learner import State, Total, run_in_memory, study_of
from fedbucket.tables.rows.columns import Columns, Split, join_columns, read_split
from fedbucket.tables.rows.encoding import Floats

_EXCLUDED_SHARE = 0.85  # the share of the rows that a narrow inclusion criterion excludes
_EVALUATIONS_PER_FIT = 10
_QUARTILES = {"lower quartile": 0.25, "median": 0.5, "upper quartile": 0.75}


class Trial(NamedTuple):
    """The comparison of one released figure with its exact value.

    Attributes:
        covers: whether the figure's interval contains the exact value, or None if the figure was withheld.
        error: the absolute error in multiples of `score_estimate`'s `unit`, or None if the figure was withheld.
    """

    kind: str
    covers: bool | None = None
    error: float | None = None


def score_estimate(kind: str, estimate: Estimate | None, exact: float, unit: float = 1.0) -> Trial:
    """Compare an estimate with the exact figure. The error is measured in multiples of `unit`."""
    if estimate is None:
        return Trial(kind)
    low, high = estimate.ends
    slack = 1e-9 * abs(exact) + 1e-12  # for rounding errors
    covers = bool(low - slack <= exact <= high + slack)
    return Trial(kind, covers, error=abs(estimate.value - exact) / unit)


def score_evaluation(evaluation: Evaluation, outputs: Floats, targets: Floats) -> Iterator[Trial]:
    """Compare each figure of a private evaluation with its exact value for these predictions and targets."""
    exact = {name: value for name, value in measure(outputs, targets).items() if name in ("auc", "log_loss", "r2")}
    num_classes = outputs.shape[1]  # 1 for a regression
    if num_classes == 2 and targets.any():
        exact["predicted_over_observed"] = outputs[:, 1].sum() / targets.sum()
    yield from (score_estimate(name, evaluation.metrics.get(name), value) for name, value in exact.items())
    yield score_estimate("held-out rows", evaluation.row_count, len(targets), unit=max(len(targets), 1))

    if num_classes > 1:
        # This trial only records whether enough risk groups were released to draw a calibration plot.
        if len(evaluation.calibration) >= 2:
            yield Trial("calibration plot", covers=True, error=0.0)
        else:
            yield Trial("calibration plot")
    first_class = 1 if num_classes == 2 else 0  # with two classes, only the second (the event) is plotted
    risks = outputs[:, first_class:]
    is_true_class = targets[:, None] == np.arange(first_class, num_classes)
    for group in evaluation.calibration:
        low = group.predicted_from or 0.0
        high = group.predicted_below or 1.0
        in_group = (risks >= low) & ((risks < high) | (high == 1))  # the last group includes a risk of exactly 1
        # No interval contains NaN, so a released group without rows counts as a miss.
        observed_share = is_true_class[in_group].mean() if in_group.any() else np.nan
        yield score_estimate("calibration", group.observed_share, observed_share)


def score_baseline(baseline: dict[str, Any], table: Table, rows: Columns) -> Iterator[Trial]:
    """Compare each cell of a baseline table with its exact value for `rows`.

    Dates are skipped, and so are levels that the schema does not list.
    """
    group_column = baseline["by"]
    levels = getattr(table.columns.get(group_column), "levels", ())  # empty if the baseline table is not grouped
    groups = {"all": rows}
    for index, level in enumerate(levels):
        groups[f"{group_column}: {level}"] = rows.take(rows.values[group_column] == index)
    for line in baseline["lines"]:
        for group, cell in zip(baseline["groups"], line["cells"], strict=True):
            if group in groups and len(groups[group]):
                yield from _judge_cell(line, cell, table, groups[group])


def _judge_cell(line: dict[str, Any], cell: dict[str, Any], table: Table, rows: Columns) -> Iterator[Trial]:
    def read(name: str = "value") -> Estimate | None:
        """Return one of the cell's figures with its interval; None if the figure is withheld.

        The main figure has the keys "value", "noise", "low" and "high". Any other figure, such as "share", has its
        name as a prefix: "share", "share_noise", "share_low" and "share_high".
        """
        prefix = "" if name == "value" else f"{name}_"
        ends = {end: cell.get(prefix + end) for end in ("low", "high")}
        if name in cell:
            return Estimate(value=cell[name], error=cell[f"{prefix}noise"], **ends)
        return None

    if not line["column"]:  # the line with the number of rows
        yield score_estimate("count", read(), len(rows), unit=len(rows))
        return
    column = table.columns[line["column"]]
    statistic = line["statistic"]
    values = rows.values[line["column"]]
    levels = column.levels if isinstance(column, Category) else ()
    if statistic == "missing" or line["level"] in levels:
        if statistic == "missing":
            is_counted = np.isnan(values)
        else:
            is_counted = np.equal(values, levels.index(line["level"]))
        yield score_estimate("count", read(), int(is_counted.sum()), unit=len(rows))
        yield score_estimate("share", read("share"), is_counted.mean())
    elif isinstance(column, Numeric) and not np.isnan(values).all():
        values = values[~np.isnan(values)]
        unit = values.std() or 1.0
        if statistic in _QUARTILES:
            yield score_estimate("quantile", read(), np.quantile(values, _QUARTILES[statistic]), unit)
            return
        yield score_estimate("mean", read(), values.mean(), unit)
        low = cell.get("clipped_low", -np.inf)
        high = cell.get("clipped_high", np.inf)
        is_outside = (values < low) | (values >= high)
        yield score_estimate("share outside", read("outside"), np.mean(is_outside))


def evaluate_repeatedly(settings: FederationSettings, split: Split, runs: int, seed: int) -> Iterator[Trial]:
    """Yield the trials of `runs` evaluations with fresh noise. To save time, several evaluations share one fit."""
    learner = AdditiveLearner(study_of(settings))
    normals = np.random.default_rng(seed).standard_normal
    table = learner.study.table
    initial_state = learner.initial_state()
    empty_evaluation = {name: tensor for name, tensor in initial_state.items() if name.startswith("evaluation.")}
    for run in range(runs):
        if run % _EVALUATIONS_PER_FIT == 0:
            fitted = run_in_memory(learner, split, normals)
            outputs = AdditiveModel.from_state(table, fitted).outputs(split.held_out.values)
        # Keep the fitted model, reset its evaluation, and repeat only the rounds that use the held-out rows.
        state: State = {**fitted, **empty_evaluation}
        for round_, planned in enumerate(learner.plan):
            if planned.held_out:
                noise_sd = learner.study.noise_at(planned.share)
                total = learner.row_sum(round_, state, split) + noise_sd * normals(planned.size)
                state = learner.advance(round_, state, Total(total, noise_sd))
        yield from score_evaluation(read_evaluation(table, state), outputs, split.held_out.values[table.target])


def tabulate_repeatedly(settings: FederationSettings, rows: Columns, runs: int, seed: int) -> Iterator[Trial]:
    """Yield the trials of `runs` baseline tables.

    Every second table is computed from histograms only. The others also have means, and are grouped by the target if
    it is binary.
    """
    assert settings.guarantee is not None, "without noise there is nothing to repeat"
    table = study_of(settings).table
    normals = np.random.default_rng(seed).standard_normal
    with_means = Baseline(by=table.target if len(table.classes) == 2 else None)
    epsilon = settings.guarantee.epsilon
    histogram_study = plan_statistics_study(settings, epsilon, None)
    study_with_means = plan_statistics_study(settings, epsilon, with_means)
    for run in range(runs):
        study = histogram_study if run % 2 == 0 else study_with_means
        split = Split(training=rows, held_out=rows.take(slice(0)))  # no row is held out
        state = run_in_memory(study.learner, split, normals)
        yield from score_baseline(baseline_table(study, state), table, rows)


def summarise_trials(trials: list[Trial]) -> dict[str, dict[str, Any]]:
    """For each kind of figure, return the share that was released, and the released figures' coverage and error."""
    by_kind = defaultdict(list)
    for trial in trials:
        by_kind[trial.kind].append(trial)
    summary = {}
    for kind, kind_trials in by_kind.items():
        released = [trial for trial in kind_trials if trial.covers is not None]
        summary[kind] = {"figures": len(released), "given": round(len(released) / len(kind_trials), 3)}
        if released:
            summary[kind]["coverage"] = round(float(np.mean([trial.covers for trial in released])), 3)
            summary[kind]["error"] = round(float(np.nanmean([trial.error for trial in released])), 5)
    return summary


def read_sites(files: list[Path], table: Table) -> Split:
    """Return the rows of all files together."""
    splits = [read_split(file, table) for file in files]
    training = join_columns([split.training for split in splits])
    held_out = join_columns([split.held_out for split in splits])
    return Split(training, held_out)


def _find_target(folder: Path, file: Path) -> str:
    """Return the column that --target or --event names in the folder's options.txt, or else the last column."""
    options = []
    if (folder / "options.txt").exists():
        options = (folder / "options.txt").read_text().split()
    for flag in ("--target", "--event"):
        if flag in options:
            argument = options[options.index(flag) + 1]  # COLUMN or COLUMN=LEVEL
            column, _, _level = argument.partition("=")
            return column
    return read_last_column(file)


def list_studies(
    folder: Path, epsilons: tuple[float, ...]
) -> Iterator[tuple[dict[str, Any], FederationSettings, Split]]:
    """Yield the labels, the settings and the rows of a folder's studies.

    Each ε has a study on all rows. If the table has numeric inputs, a second study has a narrow inclusion criterion on
    the one with the most distinct values.
    """
    files = sorted(folder.glob("site-*.csv"))
    target = _find_target(folder, files[0])
    with TemporaryDirectory() as scratch:
        scope = Scope(target, person="")  # "" turns off the detection of persons
        write_default_study(Path(scratch, "study"), files, scope, DEFAULT_EPSILON)
        settings = read_federation(Path(scratch, "study/federation.toml"))
    table = study_of(settings).table

    all_rows = read_sites(files, table)
    by_criteria = {"none": (table, all_rows)}
    values = all_rows.training.values
    numeric_inputs = [name for name, column in table.features.items() if isinstance(column, Numeric)]
    if numeric_inputs:
        name = max(numeric_inputs, key=lambda name: len(np.unique(values[name])))
        criterion = Criterion(at_least=float(np.nanquantile(values[name], _EXCLUDED_SHARE)))
        narrow = table.model_copy(update={"include": {name: criterion}})
        by_criteria["narrow"] = narrow, read_sites(files, narrow)
    for criteria, (schema, split) in by_criteria.items():
        for epsilon in epsilons:
            content = json.loads(settings.to_bytes()) | {"table": json.loads(schema.to_bytes())}
            content["privacy"]["epsilon"] = epsilon
            case = {"table": folder.name, "rows": sum(map(len, split)), "criteria": criteria, "epsilon": epsilon}
            yield case, validate(FederationSettings, content, folder.name), split


@click.command()
@click.argument("folders", nargs=-1, required=True, type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--epsilon", "epsilons", multiple=True, default=(1.0, 4.0), type=click.FloatRange(0, 4, min_open=True))
@click.option("--runs", default=40, show_default=True, help="Runs with new noise, per table, ε and set of criteria.")
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON there.")
def main(folders: tuple[Path, ...], epsilons: tuple[float, ...], runs: int, out: Path | None) -> None:
    """Measure, and print JSON."""
    cases: list[dict[str, Any]] = []
    trials_by_setting: dict[str, list[Trial]] = defaultdict(list)
    for folder in folders:
        for case, settings, split in list_studies(folder, epsilons):
            # A baseline table also describes the held-out rows.
            baseline_rows = join_columns(list(split))
            trials = list(evaluate_repeatedly(settings, split, runs, seed=len(cases)))
            trials += tabulate_repeatedly(settings, baseline_rows, runs, seed=len(cases))
            cases.append(case | {"figures": summarise_trials(trials)})
            trials_by_setting[f"ε = {case['epsilon']:g}, criteria: {case['criteria']}"] += trials
    together = {name: summarise_trials(trials) for name, trials in trials_by_setting.items()}
    publish({"privacy": "each ε is for one example at δ = 1e-5", "together": together, "cases": cases}, out)


if __name__ == "__main__":
    main()
