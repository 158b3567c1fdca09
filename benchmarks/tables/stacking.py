"""Each site's stack beside scikit-learn's default boosting: `python -m benchmarks.tables.stacking FOLDER…`.

A folder holds `site-*.csv` and `test.csv`, with the target last. Each gets one default run. The stack is fitted on a
site's training rows, and scikit-learn's trees on all its rows. Both are scored on `test.csv`, by AUC or r².
"""

import csv
import json
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory

import click
import numpy as np
from sklearn.ensemble import HistGradientBoostingClassifier, HistGradientBoostingRegressor

import fedbucket
from fedbucket.exchange.settings import Category, Table
from fedbucket.learners.evaluation.table_metrics import measure
from fedbucket.scaffold.trial import federation_from
from fedbucket.tables.columns import Columns
from fedbucket.tables.encoding import Floats
from fedbucket.tables.training_rows import read_all_rows


def predict_by_peer(table: Table, rows: Columns, test: Columns) -> Floats:
    """Return the outputs of scikit-learn's default boosting."""
    known, new = (np.column_stack([each.values[name] for name in table.features]) for each in (rows, test))
    peer = HistGradientBoostingClassifier if table.classes else HistGradientBoostingRegressor
    model = peer(categorical_features=[isinstance(each, Category) for each in table.features.values()], random_state=0)
    model.fit(known, rows.values[table.target])
    return np.asarray(model.predict_proba(new) if table.classes else model.predict(new)[:, None])


def compare(folder: Path, scratch: Path) -> str:
    """Return a folder's line of the table."""
    files, test_file = sorted(folder.glob("site-*.csv")), (folder / "test.csv").resolve()
    with test_file.open(newline="") as file:
        table = federation_from(scratch / "study", files, next(csv.reader(file))[-1])[1].table
    (scratch / "study/local.toml").write_text(f"test = {json.dumps(str(test_file))}")
    summary = fedbucket.run(scratch / "study", out=scratch / "run", simulate=True, quiet=True).summary
    test, name, metrics = read_all_rows(test_file, table), "auc" if table.classes else "r2", summary["metrics"]
    outputs = (predict_by_peer(table, read_all_rows(file, table), test) for file in files)
    peers = [measure(each, test.values[table.target])[name] for each in outputs]
    own, stacks = (
        [by_site[file.stem][name] for file in files]
        for by_site in (metrics["alone_boosting"], summary["personalized"]["test_metrics"])
    )
    means = fmean(peers), fmean(own), metrics["federated"][name], fmean(stacks), metrics["pooled_boosting"][name]
    ahead = f"{np.greater(stacks, peers).sum()} of {len(files)}"
    return f"| {' | '.join([folder.name, *(f'{mean:.4f}' for mean in means), ahead])} |"


@click.command()
@click.argument("folders", type=click.Path(exists=True, file_okay=False, path_type=Path), nargs=-1, required=True)
def main(folders: tuple[Path, ...]) -> None:
    """Print the means over sites, and at how many the stack is ahead of scikit-learn."""
    click.echo("| Table | scikit-learn | Own boosting | Federated | Stack | Pooled boosting | Ahead at |")
    for folder in folders:
        with TemporaryDirectory() as scratch:
            click.echo(compare(folder, Path(scratch)))


if __name__ == "__main__":
    main()
