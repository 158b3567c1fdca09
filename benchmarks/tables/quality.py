"""Compare the default table model with local-only and pooled models.

    python -m benchmarks.tables [FOLDER …] --json OUT

A folder holds one `site-*.csv` per client and a `test.csv`, with the target in the last column. Without folders,
scikit-learn's bundled tables are divided among four sites.

- The federated model comes from `fedbucket new --from` and `fedbucket run`, with default settings except for ε. Each
  client adds its own noise.
- A local-only model is the same learner without noise, on one site's rows.
- The pooled models are scikit-learn's, with their defaults and without privacy, on all rows of all sites.

The metric is the AUC (the one-vs-rest mean for several classes), or r² for a regression.
"""

import csv
from pathlib import Path
from statistics import mean, stdev
from tempfile import TemporaryDirectory
from typing import Any

import click
import numpy as np
from sklearn.compose import make_column_transformer
from sklearn.datasets import load_breast_cancer, load_diabetes, load_digits
from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor
from sklearn.impute import SimpleImputer
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler

import fedbucket
from benchmarks.printing import publish
from benchmarks.tables.drafting import write_default_study
from fedbucket.comparisons.baselines.additive import fit_without_noise
from fedbucket.learners.evaluation.table_metrics import measure
from fedbucket.protocol.settings import Category, Table
from fedbucket.protocol.weights import layout
from fedbucket.studies.create.protection import DEFAULT_EPSILON
from fedbucket.table_models.additive.model import AdditiveModel
from fedbucket.table_models.proposals.request import Scope
from fedbucket.tables.rows.columns import Columns, join_columns, read_split
from fedbucket.tables.rows.encoding import Floats

_SITES = 4
_TEST_SHARE = 0.3


def read_last_column(path: Path) -> str:
    """Return the name of a CSV file's last column."""
    with path.open(newline="") as file:
        header = next(csv.reader(file))
    return header[-1]


def write_shipped_tables(folder: Path) -> list[Path]:
    """Write one folder of site files for each of three scikit-learn tables, and return the folders."""
    tables = {"breast-cancer": load_breast_cancer(), "diabetes": load_diabetes(scaled=False), "digits": load_digits()}
    for name, data in tables.items():
        rows = np.random.default_rng(0).permutation(np.column_stack([data.data, data.target]))
        test, rest = np.split(rows, [int(_TEST_SHARE * len(rows))])
        (folder / name).mkdir()
        parts = {f"site-{site}": rest[site::_SITES] for site in range(_SITES)} | {"test": test}
        header = ",".join([*data.feature_names, "target"])
        for part, part_rows in parts.items():
            np.savetxt(folder / name / f"{part}.csv", part_rows, fmt="%.8g", delimiter=",", header=header, comments="")
    return [folder / name for name in tables]


def compare(folder: Path, epsilons: tuple[float, ...], repeats: int) -> dict[str, Any]:
    """Return each model's score on the folder's test rows."""
    files = sorted(folder.glob("site-*.csv"))
    target = read_last_column(folder / "test.csv")
    with TemporaryDirectory() as scratch:
        study = Path(scratch, "study")
        proposal = write_default_study(study, files, Scope(target), DEFAULT_EPSILON)
        table = proposal.table
        test = _read_all_rows(folder / "test.csv", table)
        runs_by_epsilon = {}
        for epsilon in epsilons:
            runs_by_epsilon[epsilon] = [_run_federated(study, table, test, epsilon, run) for run in range(repeats)]

    sites = [_read_all_rows(file, table) for file in files]
    metric = "auc" if table.classes else "r2"
    local_models = [fit_without_noise(table, site) for site in sites]
    local_scores = [_measure(table, test, model.outputs(test.values))[metric] for model in local_models]
    pooled_scores = {
        kind: _measure(table, test, outputs)[metric] for kind, outputs in _predict_pooled(table, sites, test).items()
    }
    return {
        "rows": sum(map(len, sites)),
        "sites": len(sites),
        "metric": metric,
        "federated": {f"{epsilon:g}": _summarize(runs, metric) for epsilon, runs in runs_by_epsilon.items()},
        "local_only": {"mean": round(mean(local_scores), 4), "best": round(max(local_scores), 4)},
        **{kind: round(value, 4) for kind, value in pooled_scores.items()},
    }


def _run_federated(study: Path, table: Table, test: Columns, epsilon: float, run: int) -> dict[str, float]:
    out = study / f"run-{epsilon}-{run}"
    fedbucket.run(study, out=out, changes={"privacy.epsilon": epsilon}, baselines=False, simulate=True, quiet=True)
    model = AdditiveModel.from_state(table, layout.load((out / "model.safetensors").read_bytes()))
    return _measure(table, test, model.outputs(test.values))


def _measure(table: Table, test: Columns, outputs: Floats) -> dict[str, float]:
    targets = test.values[table.target]
    metrics = measure(outputs, targets)
    if len(table.classes) == 2:
        metrics["predicted_over_observed"] = float(outputs[:, 1].mean() / targets.mean())
    return metrics


def _summarize(runs: list[dict[str, float]], main_metric: str) -> dict[str, float]:
    """Return each metric's mean over the runs and, with several runs, the main metric's standard deviation."""
    if len(runs) > 1:
        spread = {"sd": round(stdev(run[main_metric] for run in runs), 4)}
    else:
        spread = {}
    means = {}
    for metric in runs[0]:
        scores = [run[metric] for run in runs]
        means[metric] = round(mean(scores), 4)
    return means | spread


def _predict_pooled(table: Table, sites: list[Columns], test: Columns) -> dict[str, Floats]:
    """Return the outputs of scikit-learn's linear model and gradient boosting on the test rows."""
    rows = join_columns(sites)
    is_category = [isinstance(column, Category) for column in table.features.values()]
    is_number = [not flag for flag in is_category]
    inputs = np.column_stack([rows.values[name] for name in table.features])
    test_inputs = np.column_stack([test.values[name] for name in table.features])
    encoder = make_column_transformer(
        (OneHotEncoder(handle_unknown="ignore"), is_category),
        (make_pipeline(SimpleImputer(add_indicator=True), StandardScaler()), is_number),
    )
    if table.classes:
        linear = LogisticRegression(max_iter=2000)
        boosting = HistGradientBoostingClassifier(categorical_features=is_category, random_state=0)
    else:
        linear = Ridge()
        boosting = HistGradientBoostingRegressor(categorical_features=is_category, random_state=0)

    models = {"pooled_linear": make_pipeline(encoder, linear), "pooled_boosting": boosting}
    outputs = {}
    for kind, model in models.items():
        model.fit(inputs, rows.values[table.target])
        if table.classes:
            outputs[kind] = model.predict_proba(test_inputs)
        else:
            outputs[kind] = model.predict(test_inputs)[:, None]
    return outputs


def _read_all_rows(file: Path, table: Table) -> Columns:
    training, held_out = read_split(file, table)
    return join_columns([training, held_out])


@click.command()
@click.argument("folders", nargs=-1, type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--epsilon", "epsilons", multiple=True, default=(4.0, 1.5), type=click.FloatRange(0, 4, min_open=True))
@click.option("--repeats", "--splits", "repeats", default=5, show_default=True, help="Runs per ε, each with new noise.")
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON there.")
def main(folders: tuple[Path, ...], epsilons: tuple[float, ...], repeats: int, out: Path | None) -> None:
    """Measure, and print JSON."""
    with TemporaryDirectory() as scratch:
        table_folders = folders or write_shipped_tables(Path(scratch))
        tables = {folder.name: compare(folder, epsilons, repeats) for folder in table_folders}
    publish({"privacy": "each ε is the total, for one example at δ = 1e-5", "repeats": repeats, "tables": tables}, out)
