"""`python -m examples.table_study`: from three CSV files to predictions, with the default table model.

The rows are those of the Breast Cancer Wisconsin (Diagnostic) data set (Wolberg, Street and Mangasarian), which
scikit-learn ships. They are divided at random among three sites and a test file.
"""

import csv
import shlex
import subprocess
import sys
from pathlib import Path

import click
import numpy as np
from sklearn.datasets import load_breast_cancer
from sklearn.metrics import roc_auc_score

_SITES = ("site-a", "site-b", "site-c")
_FILES = (*_SITES, "test")
_COLUMNS = 10  # only the first ten columns are used: the mean measurements of the cell nuclei
_MIN_AUC = 0.85


@click.command()
@click.option("--out", type=click.Path(file_okay=False, path_type=Path), default=Path("runs/table-study"))
@click.option(
    "--emulators", type=click.Choice(["gcp", "azure"]), help="Run on cloud emulators. Names the coordinator's cloud."
)
def main(out: Path, emulators: str | None) -> None:
    """Propose a study, run it and score the test file. Exit status 1 if the model is poor."""
    if out.exists():
        raise click.ClickException(f"{out} exists already: remove it, or name another folder with --out")
    malignant = write_files(out)
    run_command(out, "new", "study", "--from", *(f"{site}.csv" for site in _SITES))
    options = ["--emulators", emulators] if emulators else []
    run_command(out, "run", "study/federation.toml", "--out", "run", *options)
    run_command(out, "predict", "run", "test.csv", "--out", "risks.csv")
    with (out / "risks.csv").open(encoding="utf-8-sig", newline="") as file:
        auc = roc_auc_score(malignant, [float(row["probability_malignant"]) for row in csv.DictReader(file)])
    click.echo(f"AUC on the {len(malignant)} test rows: {auc:.3f}")
    if auc < _MIN_AUC:
        raise SystemExit(1)


def write_files(folder: Path) -> list[bool]:
    """Write the sites' files and the test file, and return which test rows are malignant."""
    data = load_breast_cancer()
    rows = [
        [*cells[:_COLUMNS], data.target_names[target]] for cells, target in zip(data.data, data.target, strict=True)
    ]
    parts = np.array_split(np.random.default_rng(0).permutation(len(rows)), len(_FILES))
    folder.mkdir(parents=True)
    for name, part in zip(_FILES, parts, strict=True):
        with (folder / f"{name}.csv").open("w", encoding="utf-8", newline="") as file:
            writer = csv.writer(file)
            writer.writerow([*data.feature_names[:_COLUMNS], "diagnosis"])
            writer.writerows(rows[index] for index in part)
    test_indices = parts[-1]
    test_diagnoses = data.target_names[data.target[test_indices]]
    return [diagnosis == "malignant" for diagnosis in test_diagnoses]


def run_command(folder: Path, *words: str) -> None:
    """Print a fedbucket command and run it in `folder`; exits with its status if it fails."""
    click.echo(f"\n$ fedbucket {shlex.join(words)}")
    status = subprocess.run([sys.executable, "-m", "fedbucket", *words], cwd=folder, check=False).returncode
    if status:
        raise SystemExit(status)


if __name__ == "__main__":
    main()
