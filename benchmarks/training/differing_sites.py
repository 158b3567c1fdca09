"""What a site gains from joining and personalising, if the sites differ. Prints JSON.

    python -m benchmarks.differing_sites --job computers --runs 1

Each run is a default `fedbucket.simulate`. Scores are unweighted means over the sites, each on its own test set.
"from_initial" personalises the study's initial weights, which shows what the method achieves without joining.
"time_ratio" is the CPU time of personalising over that of tuning the local-only models.
"outcomes" counts the jobs that each model wins, ties and loses against the local-only models.
"""

import re
import time
import warnings
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest.mock import patch

import click
from torch import nn
from torch.utils.data import TensorDataset

import fedbucket
from benchmarks.margin import count_outcomes
from benchmarks.printing import publish
from benchmarks.training.differing_jobs import HELD_OUT_JOBS, JOBS, DifferingJob
from fedbucket.comparisons.evaluators.rehearsal import RehearsalEvaluator
from fedbucket.networks.pytorch.metrics.measures import compute_measures, total_batches
from fedbucket.networks.pytorch.user_task.task import task_of

_SIMULATED = ("alone", "federated", "personalized")
_ALL_JOBS = JOBS | HELD_OUT_JOBS


@contextmanager
def time_calls(method: str, owner: type = RehearsalEvaluator) -> Iterator[list[float]]:
    """Record the CPU seconds of each call of a method."""
    original = getattr(owner, method)
    seconds: list[float] = []

    def timed(*arguments: Any) -> Any:
        start = time.process_time()
        result = original(*arguments)
        seconds.append(time.process_time() - start)
        return result

    with patch.object(owner, method, timed):
        yield seconds


def _score_from_initial(job: DifferingJob, initial: nn.Module, site: str) -> float:
    model = fedbucket.personalize(initial, job.train[site], job.loss)
    task = task_of({"model": lambda: model, "data": lambda *_: None, "loss": job.loss}, version="")
    return compute_measures(total_batches(task, model, TensorDataset(*job.test[site])))[job.metric]


def run_once(job: DifferingJob, seed: int) -> dict[str, float]:
    """Return the mean score of each model, the smallest gain of a site's personalised model, and the CPU seconds."""
    initial = job.build(seed)
    with (
        time_calls("fit_rival") as rival_seconds,
        time_calls("personalize") as personalizing_seconds,
        warnings.catch_warnings(action="ignore", category=fedbucket.StudyWarning),
    ):
        run = fedbucket.simulate(initial, job.train, job.loss, test=job.test, quiet=True)
    if any(re.search("limit of work|out of time", notice["sentence"]) for notice in run.summary.get("notices", [])):
        raise click.ClickException("a model reached its limit of work, which makes the comparison unfair")
    _, *alone_seconds = rival_seconds  # the pooled model is trained first

    scores = defaultdict(list)
    gains = []
    for site, entry in run.summary["by_client"].items():
        for model in _SIMULATED:
            scores[model].append(entry["metrics"][model][job.metric])
        scores["from_initial"].append(_score_from_initial(job, initial, site))
        gains.append(entry["personalized_gains"][job.metric]["gain"])
    return {model: fmean(values) for model, values in scores.items()} | {
        "worst_gain": min(gains),
        "alone_seconds": sum(alone_seconds),
        "personalizing_seconds": sum(personalizing_seconds),
    }


def measure(job: DifferingJob, runs: int) -> dict[str, Any]:
    """Return a job's mean figures, and those of each run."""
    results = [run_once(job, seed) for seed in range(runs)]
    means = {name: fmean(result[name] for result in results) for name in results[0]}
    time_ratio = means["personalizing_seconds"] / means["alone_seconds"]
    return {"metric": job.metric, **means, "time_ratio": time_ratio, "runs": results}


def compare_with_local(figures: Sequence[Mapping[str, Any]]) -> dict[str, dict[str, int]]:
    """Count each model's wins, ties and losses over the figures of several jobs."""
    outcomes = {}
    for model in ("federated", "personalized", "from_initial"):
        outcomes[model] = count_outcomes(job[model] - job["alone"] for job in figures)._asdict()
    return outcomes


@click.command(help=__doc__)
@click.option("--job", "jobs", type=click.Choice(list(_ALL_JOBS)), multiple=True, help="Repeatable.  [default: all]")
@click.option("--runs", type=click.IntRange(min=1), default=3, show_default=True)
@click.option("--out", type=click.Path(path_type=Path), help="Also write the JSON to this file.")
def main(jobs: tuple[str, ...], runs: int, out: Path | None) -> None:
    figures = {name: measure(_ALL_JOBS[name](), runs) for name in jobs or _ALL_JOBS}
    outcomes = {}
    for group, names in {"tuned": JOBS, "held_out": HELD_OUT_JOBS}.items():
        outcomes[group] = compare_with_local([figures[name] for name in names if name in figures])
    publish(figures | {"outcomes": outcomes}, out)


if __name__ == "__main__":
    main()
