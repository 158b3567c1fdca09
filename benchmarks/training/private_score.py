"""How often the 95 % intervals of `private_score` cover the truth, and how wide they are. Prints JSON.

    python -m benchmarks.private_score --job churn

Each job is trained by `simulate` with three sites, ε = 4 and 100 rounds. Its test rows are the population, whose exact
score is the truth. A *draw* takes held-out examples from them with replacement, and repeats the scoring rounds with
fedbucket's vectors, noise level and estimators. A *whole run* trains and scores again, with real masks and noise.
"""

import warnings
from collections import defaultdict
from collections.abc import Mapping
from itertools import cycle, islice, product
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any

import click
import numpy as np
import torch
from sklearn.metrics import roc_auc_score
from torch import Tensor, nn

import fedbucket
from benchmarks.printing import publish
from benchmarks.training.small_jobs import JOBS, Job
from fedbucket.learners.results.intervals import Estimate
from fedbucket.networks.tasks.score_estimates import estimate_score
from fedbucket.networks.tasks.score_vectors import encode_accuracy, encode_risks, encode_scores, place_score_edges
from fedbucket.protocol.masking.numbers import mean_noise_sd
from fedbucket.protocol.scoring import ScoredRound, ScoreRecord
from fedbucket.protocol.settings import read_federation
from fedbucket.protocol.settings.private_score import SCORING_ROUNDS

_JOBS = ("clothes", "digits", "churn", "bad-loans", "wages")
_HELD_OUT = (300, 1500, 3000)
_HELD_OUT_OF_RUN = 1500
_SAMPLING_PROBABILITIES = (1.0, 0.2)
_SITES = {"north": 1000, "south": 1000, "west": 1000}  # the noise of a sum does not depend on these sizes


def score_amount(output: Tensor, target: Tensor) -> dict[str, Tensor]:
    """Return a regression's two scores: one of 0 or 1, and one between them."""
    relative_error = (output - target).abs() / target
    return {"within 30 %": (relative_error < 0.3).float(), "closeness": 1 / (1 + relative_error)}


class Population:
    """A model's results on all test rows. `truth` has their exact scores, and `names` those of a regression."""

    def __init__(self, job: Job, model: nn.Module) -> None:
        inputs, targets = job.test
        with torch.no_grad():
            outputs = model.eval()(inputs).double()
        self.size = len(targets)
        self.names: list[str] = []
        self._vectors = None
        if isinstance(job.loss, nn.BCEWithLogitsLoss):
            self._risks = outputs.sigmoid().numpy().ravel()
            self._events = targets.double().numpy().ravel()
            ratio = float(self._risks.sum() / self._events.sum())
            self.truth = {"auc": float(roc_auc_score(self._events, self._risks)), "predicted_over_observed": ratio}
        elif isinstance(job.loss, nn.CrossEntropyLoss):
            correct = (outputs.argmax(dim=1) == targets).double().numpy()
            self._vectors = np.array(list(map(encode_accuracy, correct, targets.numpy()[:, None], strict=True)))
            self.truth = {"accuracy": float(correct.mean())}
        else:
            scores = score_amount(outputs, targets)
            self.names = list(scores)
            self._vectors = np.array(list(map(encode_scores, np.hstack([part.numpy() for part in scores.values()]))))
            self.truth = {name: float(values.mean()) for name, values in scores.items()}

    def sum_vectors(self, rows: Any, edges: tuple[float, ...]) -> Any:
        if self._vectors is not None:
            return self._vectors[rows].sum(axis=0)
        return len(rows) * encode_risks(self._risks[rows], self._events[rows], edges)


def find_noise_sd(sampling_probability: float) -> float:
    """Return the noise of a scoring round's total, in a study with default settings."""
    with TemporaryDirectory() as folder:
        file = fedbucket.new_from_model(
            Path(folder, "study"),
            nn.Linear(2, 2),
            _SITES,
            private_score=True,
            sampling_probability=sampling_probability,
        )
        return sum(_SITES.values()) * mean_noise_sd(read_federation(file), list(_SITES.values()))


def draw_score(
    population: Population, examples: int, sampling_probability: float, noise_sd: float, generator: np.random.Generator
) -> Mapping[str, Estimate]:
    """Return the estimates of one draw."""
    held_out = generator.integers(population.size, size=examples)
    record = ScoreRecord()
    for _ in range(SCORING_ROUNDS):
        sample = held_out[generator.random(examples) < sampling_probability]
        sums = generator.normal(population.sum_vectors(sample, record.edges) / sampling_probability, noise_sd)
        scored = ScoredRound(sums=tuple(sums.tolist()), noise_sd=noise_sd, sites=len(_SITES))
        edges = record.edges
        if not edges and not population.names:
            edges = tuple(place_score_edges(scored))
        record = ScoreRecord(rounds=(*record.rounds, scored), edges=edges)
    return estimate_score(record, population.names, sampling_probability).evaluation.metrics


def summarise_draws(draws: list[Mapping[str, Estimate]], truth: Mapping[str, float]) -> dict[str, dict[str, float]]:
    """Return the share of the draws that report each score and, among those, its coverage and median half-width."""
    figures: dict[str, dict[str, float]] = defaultdict(dict)
    for name, true_value in truth.items():
        intervals = [draw[name].ends for draw in draws if name in draw]
        figures[name]["reported"] = len(intervals) / len(draws)
        if intervals:
            figures[name]["coverage"] = sum(low <= true_value <= high for low, high in intervals) / len(intervals)
            figures[name]["half_width"] = median((high - low) / 2 for low, high in intervals)
    return figures


def run_study(job: Job, sampling_probability: float) -> tuple[Population, dict[str, Any]]:
    """Return the population of a whole run's model, and the run's estimates beside the truth."""
    inputs, targets = job.test
    held_out = torch.randint(len(targets), (_HELD_OUT_OF_RUN,))
    with warnings.catch_warnings(action="ignore"):
        run = fedbucket.simulate(
            job.build(),
            job.train,
            job.loss,
            test=(inputs[held_out], targets[held_out]),
            sites=len(_SITES),
            sampling_probability=sampling_probability,
            private_score=True,
            scores=score_amount if isinstance(job.loss, nn.MSELoss) else None,
            baselines=False,
            quiet=True,
        )
    population = Population(job, run.model())
    estimates = run.summary["private_score"]["metrics"]
    return population, {name: {"truth": truth, **estimates.get(name, {})} for name, truth in population.truth.items()}


@click.command(help=__doc__)
@click.option("--job", "jobs", type=click.Choice(_JOBS), multiple=True, help="Repeatable.  [default: all]")
@click.option("--draws", default=1000, show_default=True)
@click.option("--runs", type=click.IntRange(1), default=1, show_default=True, help="Whole runs; every second samples.")
@click.option("--out", type=click.Path(path_type=Path), help="Also write the JSON to this file.")
def main(jobs: tuple[str, ...], draws: int, runs: int, out: Path | None) -> None:
    generator = np.random.default_rng(0)
    figures = []
    noise_sds = {probability: find_noise_sd(probability) for probability in _SAMPLING_PROBABILITIES}
    for name in jobs or _JOBS:
        job = JOBS[name]()
        probabilities = islice(cycle(_SAMPLING_PROBABILITIES), runs)
        populations, whole_runs = zip(*(run_study(job, probability) for probability in probabilities), strict=True)
        by_design = {}
        for (probability, noise_sd), examples in product(noise_sds.items(), _HELD_OUT):
            scores = [draw_score(populations[0], examples, probability, noise_sd, generator) for _ in range(draws)]
            by_design[f"{examples} examples, q = {probability:g}"] = summarise_draws(scores, populations[0].truth)
        figures.append({"job": name, "draws": by_design, "runs": whole_runs})
    publish(figures, out)


if __name__ == "__main__":
    main()
