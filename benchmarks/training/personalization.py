"""Compare personalised, federated and local-only models: `python -m benchmarks.personalization RUN…`.

Each RUN is the folder of a finished run with baselines. Runs of one federation are averaged. "own" scores each client's
models on that client's held-out rows, and "test" scores them on the common test set. Both are means over the clients.
A client is left out unless all three of its models have the metric.
"""

from collections import defaultdict
from pathlib import Path
from statistics import fmean
from typing import Any

import click

from benchmarks.printing import publish
from fedbucket.local.comparison import Comparison
from fedbucket.reports.runs.folder import RunFolder
from fedbucket.reports.runs.lookup import read_recorded_run

_MODELS = ("alone", "federated", "personalized")


def list_scores(comparison: Comparison, metric: str, on_test_set: bool) -> dict[str, list[float]]:
    """Return each client's values of the metric, in the order of `_MODELS`."""
    scores = {}
    for client, personalized in comparison.personalized.items():
        rows_key = "" if on_test_set else client  # a comparison stores the test set's scores under ""
        values = []
        for model_scores in (comparison.alone[client], comparison.federated, personalized):
            if rows_key in model_scores and metric in model_scores[rows_key].metrics:
                values.append(model_scores[rows_key].metrics[metric])
        if len(values) == len(_MODELS):
            scores[client] = values
    return scores


def summarize(comparisons: list[Comparison], metric: str) -> dict[str, Any]:
    """Return each model's mean score. The scores on held-out rows are also averaged by run and by client."""
    held_out_by_run = []
    held_out_by_client = defaultdict(list)
    all_held_out: list[list[float]] = []
    all_test: list[list[float]] = []
    for comparison in comparisons:
        held_out = list_scores(comparison, metric, on_test_set=False)
        held_out_by_run.append(_average(list(held_out.values())))
        for client, scores in held_out.items():
            held_out_by_client[client].append(scores)
        all_held_out += held_out.values()
        all_test += list_scores(comparison, metric, on_test_set=True).values()
    return {
        "own": _average(all_held_out),
        "test": _average(all_test),
        "own_by_run": held_out_by_run,
        "own_by_client": {client: _average(scores) for client, scores in sorted(held_out_by_client.items())},
    }


def _average(rows: list[list[float]]) -> dict[str, float]:
    """Return each model's mean score. Each row has one score per model, in the order of `_MODELS`."""
    if not rows:
        return {}
    columns = zip(*rows, strict=True)
    return {model: round(fmean(column), 4) for model, column in zip(_MODELS, columns, strict=True)}


@click.command()
@click.argument("runs", nargs=-1, required=True, type=click.Path(exists=True, file_okay=False, path_type=Path))
@click.option("--metric", default="accuracy", show_default=True)
@click.option("--json", "out", type=click.Path(dir_okay=False, path_type=Path), help="Also write the results here.")
def main(runs: tuple[Path, ...], metric: str, out: Path | None) -> None:
    """Print the mean scores of the local-only, federated and personalised models of finished runs."""
    by_name = defaultdict(list)
    for run in runs:
        path = RunFolder(run).comparison
        comparison = None
        if path.exists():
            comparison = Comparison.from_bytes(path.read_bytes(), str(path))
        if comparison is None or not comparison.personalized:
            raise click.ClickException(f"{run} has no personalised models: run it with baselines")
        by_name[read_recorded_run(str(run)).summary["name"]].append(comparison)
    publish({name: summarize(comparisons, metric) for name, comparisons in by_name.items()}, out)


if __name__ == "__main__":
    main()
