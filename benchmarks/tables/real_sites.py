"""Whether real sites gain from joining, with every row scored once over four folds.

    python -m benchmarks.tables.real_sites FOLDER … --json OUT

The folders and the models are those of `benchmarks.tables.joining`. A site's rows are its `site-NAME.csv`, together
with its `test-NAME.csv` if that exists. Each fold is a new study with new noise. A table's score is the mean over its
sites. A site with fewer than `MIN_EVENTS` rows of a class trains like any other, but its AUC is left out of that mean.
"""

from collections import defaultdict
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import click
import numpy as np
import pandas as pd
from sklearn.metrics import r2_score, roc_auc_score

from benchmarks.margin import count_outcomes
from benchmarks.printing import publish
from benchmarks.tables.joining import explain_deviance, predict_models, read_sites
from fedbucket.protocol.settings import Table
from fedbucket.table_models.sums.plans import learner_of
from fedbucket.tables.rows.encoding import Floats

FOLDS = 4
MIN_EVENTS = 10  # with fewer, an AUC's standard error is about 0.1 or more

Fold = tuple[Floats, Floats]
"""A site's test rows in one fold: their targets, and a model's outputs."""


def read_frames(folder: Path) -> dict[str, pd.DataFrame]:
    """Return all rows of each site, as text."""
    frames = {}
    for file in sorted(folder.glob("site-*.csv")):
        site = file.stem.removeprefix("site-")
        files = [file, *folder.glob(f"test-{site}.csv")]
        frames[site] = pd.concat([pd.read_csv(path, dtype=str, keep_default_na=False) for path in files])
    return frames


def write_fold(frames: dict[str, pd.DataFrame], fold: int, folder: Path) -> None:
    """Write each site's training and test rows. The folds of a two-class target are stratified."""
    tests = []
    for site, frame in frames.items():
        rows = frame.sample(frac=1, random_state=0)
        target = rows.columns[-1]
        if rows[target].nunique() == 2:
            rows = rows.sort_values(target, kind="stable")
        is_test = np.arange(len(rows)) % FOLDS == fold
        rows[~is_test].sample(frac=1, random_state=fold).to_csv(folder / f"site-{site}.csv", index=False)
        rows[is_test].to_csv(folder / f"test-{site}.csv", index=False)
        tests.append(rows[is_test])
    pd.concat(tests).to_csv(folder / "test.csv", index=False)


def name_measure(table: Table) -> str:
    """Return the measure of quality that suits a table's target."""
    if table.classes:
        return "auc"
    return "explained_deviance" if table.has_log_link else "r2"


def score_site(measure: str, folds: list[Fold]) -> float | None:
    """Return a model's quality at one site; None if the site has too few rows of a class."""
    all_targets = np.concatenate([targets for targets, _ in folds])
    all_outputs = np.concatenate([outputs for _, outputs in folds])
    if measure == "r2":
        return float(r2_score(all_targets, all_outputs[:, 0]))
    if measure == "explained_deviance":
        return explain_deviance(all_outputs, all_targets)
    events = int(all_targets.sum())
    if min(events, len(all_targets) - events) < MIN_EVENTS:
        return None
    # Rows are ranked only within a fold, because the folds' models have different intercepts.
    return float(np.mean([roc_auc_score(targets, outputs[:, 1]) for targets, outputs in folds]))


def compare(folder: Path, epsilon: float) -> dict[str, Any]:
    """Return each model's mean quality, its quality by site, and its outcomes against the sites' own models."""
    frames = read_frames(folder)
    folds = defaultdict[tuple[str, str], list[Fold]](list)  # by model and site
    measures = []
    for fold in range(FOLDS):
        with TemporaryDirectory() as scratch:
            write_fold(frames, fold, Path(scratch))
            settings, splits, tests = read_sites(Path(scratch), epsilon)
        table = learner_of(settings).study.table
        measures.append(name_measure(table))
        for model, (run,) in predict_models(settings, splits, tests, seeds=[fold]).items():
            for site, test, outputs in zip(frames, tests, run, strict=True):
                folds[model, site].append((test.values[table.target], outputs))

    measure = measures[0]  # `new` may propose the log link in only some folds
    scores = defaultdict[str, dict[str, float]](dict)
    for (model, site), site_folds in folds.items():
        score = score_site(measure, site_folds)
        if score is not None:
            scores[model][site] = round(score, 4)
    report = {"rows": sum(map(len, frames.values())), "sites": len(frames), "measure": measure}
    for model, by_site in scores.items():
        gains = [score - scores["alone"][site] for site, score in by_site.items()]
        report[model] = {
            "mean": round(float(np.mean(list(by_site.values()))), 4),
            "sites": count_outcomes(gains)._asdict(),
            "by_site": by_site,
        }
    return report


@click.command()
@click.argument("folders", nargs=-1, required=True, type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--epsilon", default=4.0, show_default=True, type=click.FloatRange(0, min_open=True))
@click.option("--json", "out", type=click.Path(path_type=Path), help="Also write the JSON there.")
def main(folders: tuple[Path, ...], epsilon: float, out: Path | None) -> None:
    """Measure, and print JSON."""
    tables = {folder.name: compare(folder, epsilon) for folder in folders}
    publish({"privacy": f"ε = {epsilon:g} for one row at δ = 1e-5", "tables": tables}, out)


if __name__ == "__main__":
    main()
