"""What a private network gains over a site alone, by the number of alike sites. Prints JSON.

    python -m benchmarks.many_sites --job wages --sites 3 --sites 10
    python -m benchmarks.many_sites --out docs/images/many-sites.json --picture docs/images/many-sites.svg

Each run is a default `fedbucket.simulate`, at ε = 4 per example. Every site has 500 random examples, and all share a
test set of 4,000. "alone" is the mean score of the sites' tuned local-only models, which have no noise.
"""

import warnings
from collections.abc import Mapping
from pathlib import Path
from statistics import fmean
from typing import Any

import click
import torch

import fedbucket
from benchmarks.margin import count_outcomes
from benchmarks.printing import publish
from benchmarks.training.alike_jobs import HELD_OUT_JOBS, JOBS, AlikeJob
from benchmarks.training.many_sites_picture import draw

SITE_COUNTS = (3, 10, 20)
_EXAMPLES = 500
_TEST_EXAMPLES = 4000
_ALL_JOBS = JOBS | HELD_OUT_JOBS


def measure(job: AlikeJob, site_count: int) -> dict[str, Any]:
    """Return the scores of one run, its privacy statement and its warnings."""
    if site_count * _EXAMPLES + _TEST_EXAMPLES > len(job.inputs):
        raise click.ClickException(f"{len(job.inputs)} examples are too few for {site_count} sites and the test set")
    sites = {}
    for number in range(site_count):
        rows = slice(number * _EXAMPLES, (number + 1) * _EXAMPLES)
        sites[f"site-{number + 1}"] = (job.inputs[rows], job.targets[rows])
    test = (job.inputs[-_TEST_EXAMPLES:], job.targets[-_TEST_EXAMPLES:])
    torch.manual_seed(0)
    with warnings.catch_warnings(action="ignore", category=fedbucket.StudyWarning):
        summary = fedbucket.simulate(job.build(), sites, job.loss, test=test, epsilon=4, quiet=True).summary

    sentences = [notice["sentence"] for notice in summary.get("notices", [])]
    if any("limit of work" in sentence and "site-" in sentence for sentence in sentences):
        raise click.ClickException("a site reached its limit of work, which makes the comparison unfair")
    alone = [scores[job.metric] for scores in summary["metrics"]["alone"].values()]
    return {
        "metric": job.metric,
        "federated": summary["metrics"]["federated"][job.metric],
        "alone": fmean(alone),
        "alone_models": len(alone),
        "privacy": summary["privacy"]["statement"].partition(". Not covered")[0],
        "warnings": sentences,
    }


def compare_with_local(figures: Mapping[str, Mapping[str, Any]]) -> dict[str, dict[str, int]]:
    """Count the wins, ties and losses of several jobs, for each number of sites."""
    gains: dict[str, list[float]] = {}
    for by_count in figures.values():
        for count, run in by_count.items():
            gains.setdefault(count, []).append(run["federated"] - run["alone"])
    return {count: count_outcomes(values)._asdict() for count, values in gains.items()}


def summarize(figures: Mapping[str, Mapping[str, Any]]) -> dict[str, Any]:
    """Return the jobs' runs, with the outcomes of all jobs and of the held-out ones."""
    held_out = {name: runs for name, runs in figures.items() if name in HELD_OUT_JOBS}
    outcomes = {"all": compare_with_local(figures), "held_out": compare_with_local(held_out)}
    return {"jobs": figures, "held_out": list(held_out), "outcomes": outcomes}


@click.command(help=__doc__)
@click.option("--job", "jobs", type=click.Choice(list(_ALL_JOBS)), multiple=True, help="Repeatable.  [default: all]")
@click.option("--sites", "site_counts", type=click.IntRange(min=3), multiple=True, default=SITE_COUNTS)
@click.option("--out", type=click.Path(path_type=Path), help="Also write the JSON to this file.")
@click.option("--picture", type=click.Path(path_type=Path), help="Draw the gains into this SVG file.")
def main(jobs: tuple[str, ...], site_counts: tuple[int, ...], out: Path | None, picture: Path | None) -> None:
    figures = {}
    for name in jobs or _ALL_JOBS:
        job = _ALL_JOBS[name]()
        figures[name] = {str(count): measure(job, count) for count in sorted(site_counts)}
    measurements = summarize(figures)
    publish(measurements, out)
    if picture is not None:
        picture.write_text(draw(measurements), encoding="utf-8")


if __name__ == "__main__":
    main()
