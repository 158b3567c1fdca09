"""Personalised models beside the federated and local-only ones: `python -m benchmarks.personalization RUN…`.

Each RUN is the folder of a finished run with baselines. Runs of one federation are averaged. "own" is the mean over
clients on their own held-out rows, and "test" the mean over their models on the common test set. A client counts only
where all three models have the metric.
"""

from collections import defaultdict
from pathlib import Path
from statistics import fmean
from typing import Any

import click

from benchmarks.printing import publish
from fedbucket.local.comparison import Comparison
from fedbucket.reports.runs.folder import RunFolder
from fedbucket.reports.runs.lookup import recorded

_MODELS = ("alone", "federated", "personalized")


def list_scores(comparison: Comparison, metric: str, on_test_set: bool) -> dict[str, list[float]]:
    """Return, by client, the metric of each of `_MODELS`."""
    scores = {}
    for client, personalized in comparison.personalized.items():
        place = "" if on_test_set else client
        models = [places.get(place) for places in (comparison.alone[client], comparison.federated, personalized)]
        values = [each.metrics[metric] for each in models if each and metric in each.metrics]
        if len(values) == len(_MODELS):
            scores[client] = values
    return scores


def summarize(comparisons: list[Comparison], metric: str) -> dict[str, Any]:
    """Return the means over runs and clients, and the means of each run and of each client on its own rows."""
    own, test = ([list_scores(each, metric, on_test_set) for each in comparisons] for on_test_set in (False, True))
    clients = sorted({client for run in own for client in run})
    return {
        "own": _average([values for run in own for values in run.values()]),
        "test": _average([values for run in test for values in run.values()]),
        "own_by_run": [_average(list(run.values())) for run in own],
        "own_by_client": {client: _average([run[client] for run in own if client in run]) for client in clients},
    }


def _average(rows: list[list[float]]) -> dict[str, float]:
    return {model: round(fmean(row[at] for row in rows), 4) for at, model in enumerate(_MODELS) if rows}


@click.command()
@click.argument("runs", nargs=-1, required=True, type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--metric", default="accuracy", show_default=True)
@click.option("--json", "out", type=click.Path(dir_okay=False, path_type=Path), help="Also write the results here.")
def main(runs: tuple[Path, ...], metric: str, out: Path | None) -> None:
    """Average what personalisation achieved in finished runs."""
    by_name = defaultdict(list)
    for run in runs:
        path = RunFolder(run).comparison
        if not path.exists() or not (comparison := Comparison.from_bytes(path.read_bytes(), str(path))).personalized:
            raise click.ClickException(f"{run} has no personalised models: run it with baselines")
        by_name[recorded(str(run)).summary["name"]].append(comparison)
    publish({name: summarize(comparisons, metric) for name, comparisons in by_name.items()}, out)


if __name__ == "__main__":
    main()
