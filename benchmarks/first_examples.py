"""Measure how often the federated model beats the sites' tuned models in the first examples of the docs.

    python -m benchmarks.first_examples [EXAMPLE]... [--runs 10]

The code and the `new` commands are read from the pages. Every run draws fresh noise, and needs no emulator.
"""

import re
import runpy
import shlex
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import chdir, redirect_stdout
from functools import partial
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import click

from benchmarks.margin import count_outcomes
from fedbucket.local.run import run_federation
from fedbucket.ui.cli import main as command_line

_ROOT = Path(__file__).resolve().parents[1]

Summary = dict[str, Any]  # the content of a run's summary.json


class ScorePair(NamedTuple):
    """The federated model's score and a local-only score, on the same rows."""

    federated: float
    local: float


def _read_scripts(page: str) -> list[str]:
    return re.findall(r"^```python\n(.*?)^```$", page, re.MULTILINE | re.DOTALL)


def _run_script(code: str) -> dict[str, Any]:
    Path("example.py").write_text(code, encoding="utf-8")
    return runpy.run_path("example.py")


def _run_study(page: str, number: int, baselines: bool) -> Summary:
    """Create and run the page's first study."""
    options = re.findall(r"(?m)^(?:\$ |\.venv/bin/)fedbucket new \w+(.*)$", page)[0]
    name = f"study-{number}"
    command_line(["new", name, *shlex.split(options)], standalone_mode=False)
    _, summary = run_federation(Path(name, "federation.toml"), baselines=baselines, simulate=True, report=False)
    return summary


def _repeat_task_study(page: str, runs: int) -> Iterator[Summary]:
    """Only the first run trains the baselines, which have no noise."""
    first = _run_study(page, 0, baselines=True)
    yield first
    for number in range(1, runs):
        summary = _run_study(page, number, baselines=False)
        for site, scores in first["by_client"].items():
            summary["by_client"][site]["metrics"]["alone"] = scores["metrics"]["alone"]
        yield summary | {"alone": first["alone"]}


def _repeat_table_study(page: str, runs: int) -> Iterator[Summary]:
    _run_script(_read_scripts(page)[0])
    for number in range(runs):
        yield _run_study(page, number, baselines=True)


def _repeat_rehearsal(page: str, runs: int, scripts: int) -> Iterator[Summary]:
    """Run the page's first scripts as one. Only the first run trains the baselines, which have no noise."""
    code = "".join(_read_scripts(page)[:scripts])
    code = re.sub(r"from digits_model import .*", "", code)
    first = _run_script(code)["run"].summary
    yield first
    for _run in range(runs - 1):
        summary = _run_script(code.replace("epsilon=", "baselines=False, epsilon="))["run"].summary
        yield summary | {"alone": first["alone"]}


EXAMPLES: dict[str, tuple[str, Callable[[str, int], Iterator[Summary]]]] = {
    "first-screen": ("README.md", _repeat_task_study),
    "simulate": ("README.md", partial(_repeat_rehearsal, scripts=1)),
    "table-tutorial": ("docs/tutorial/csv-to-predictions.md", _repeat_table_study),
    "loop-tutorial": ("docs/tutorial/the-loop-by-hand.md", partial(_repeat_rehearsal, scripts=2)),
    "task-guide": ("docs/how-to/pytorch-task.md", _repeat_task_study),
}


def run_example(name: str, runs: int) -> list[Summary]:
    """Run an entry of `EXAMPLES` in a temporary folder."""
    file, repeat = EXAMPLES[name]
    page = (_ROOT / file).read_text(encoding="utf-8")
    with TemporaryDirectory() as folder, chdir(folder), redirect_stdout(sys.stderr):
        return list(repeat(page, runs))


def compare_with_sites(summary: Summary) -> dict[str, ScorePair]:
    """Return each comparison that a run prints, by the rows on which it is made."""
    pairs = {}
    row_counts = []  # the printed mean weights the sites by their held-out rows
    for site, scores in (summary.get("by_client") or {}).items():
        if not scores["own"]:
            continue
        row_counts.append(scores["rows"])
        metrics = scores["metrics"]
        if "best_alone" in metrics:  # a table study
            pairs[site] = ScorePair(metrics["federated"]["auc"], metrics["best_alone"]["auc"])
        else:
            pairs[site] = ScorePair(metrics["federated"]["accuracy"], metrics["alone"]["accuracy"])
    if pairs:
        federated, local = zip(*pairs.values(), strict=True)
        pairs["mean of the sites"] = ScorePair(fmean(federated, row_counts), fmean(local, row_counts))
    if summary["alone"]:
        pairs["test set, best site"] = ScorePair(summary["federated_accuracy"], max(summary["alone"].values()))
        pairs["test set, mean site"] = ScorePair(summary["federated_accuracy"], fmean(summary["alone"].values()))
    return pairs


def _describe_runs(pairs: Sequence[ScorePair]) -> str:
    federated, local = zip(*pairs, strict=True)
    gains = [pair.federated - pair.local for pair in pairs]
    wins, ties, losses = count_outcomes(gains)
    outcomes = f"{wins} wins, {ties} ties, {losses} losses"
    return f"{fmean(federated):.3f} against {fmean(local):.3f}; {outcomes}; smallest gain {min(gains):.3f}"


@click.command(help=__doc__)
@click.argument("examples", type=click.Choice(list(EXAMPLES)), nargs=-1)
@click.option("--runs", type=click.IntRange(min=1), default=10, show_default=True)
def main(examples: Sequence[str], runs: int) -> None:
    for name in examples or EXAMPLES:
        summaries = run_example(name, runs)
        comparisons = [compare_with_sites(summary) for summary in summaries]
        notices = Counter(notice["code"] for summary in summaries for notice in summary.get("notices", []))
        click.echo(f"{name}, {runs} runs; notes and warnings: {dict(notices)}")
        for rows in comparisons[0]:
            click.echo(f"  {rows}: {_describe_runs([pairs[rows] for pairs in comparisons])}")


if __name__ == "__main__":
    main()
