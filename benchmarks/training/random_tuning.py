"""Compare fine-tuning by default FedAvg with pooled training, on random jobs. Prints JSON.

    python -m benchmarks.random_tuning --seed 1 --jobs 16

The score is the accuracy, or a decoder's mean Dice. A job's *gap* is the pooled score minus the federated one. Pooled
training uses AdamW for 20 epochs, at the better of two falling rates, which is chosen on the test set. The *ratio* is
the predicted over the observed count of the class for which it is furthest from 1. *Overconfidence* is the predicted
class's mean probability minus the accuracy. It needs the images of `make pretrained` and the texts of `make lora-text`.
"""

import warnings
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Any
from unittest.mock import patch

import click
import torch
from torch import Tensor, nn
from torch.nn import functional

import fedbucket
from benchmarks.printing import publish
from benchmarks.training.small_jobs import join_rows
from benchmarks.training.tuning_jobs import TEXT_MODEL, TuningJob, draw_job
from fedbucket.api.script_study import write_script_study
from fedbucket.api.simulation import simulate

Measures = dict[str, float]

_EPOCHS = 20
_BATCH_SIZE = 32
_POOLED_RATES = (3e-4, 2e-3)
_POOLED_HEAD_RATES = (2e-3, 2e-2)  # if the backbone is frozen
_MIN_CLASS_SHARE = 0.03  # a rarer class has no reliable ratio


def measure_outputs(logits: Tensor, labels: Tensor) -> Measures:
    """Return the measures of logits of shape (n, classes) or, for masks, (n, classes, height, width)."""
    is_mask = labels.ndim > 1
    logits = logits.movedim(1, -1).flatten(0, -2).nan_to_num()
    labels = labels.flatten()
    probabilities = logits.softmax(dim=1)
    confidences, predicted = probabilities.max(dim=1)
    accuracy = (predicted == labels).double().mean()

    classes = logits.shape[1]
    counts = labels.bincount(minlength=classes)
    hits = labels[predicted == labels].bincount(minlength=classes)
    dice = 2 * hits / (counts + predicted.bincount(minlength=classes))
    ratios = (probabilities.sum(dim=0) / counts)[counts >= _MIN_CLASS_SHARE * len(labels)]
    return {
        "score": float(dice[1:].nanmean() if is_mask else accuracy),  # class 0 is a mask's background
        "log_loss": float(functional.cross_entropy(logits, labels)),
        "ratio": float(ratios[(ratios - 1).abs().argmax()]),
        "overconfidence": float(confidences.mean() - accuracy),
    }


def _measure_model(job: TuningJob, model: nn.Module) -> Measures:
    inputs, labels = job.test
    with torch.no_grad():
        return measure_outputs(torch.cat([model.eval()(part) for part in torch.split(inputs, 256)]), labels)


def _build(job: TuningJob) -> nn.Module:
    torch.manual_seed(0)
    return job.build().train()


def train_pooled(job: TuningJob) -> Measures:
    """Return the measures of pooled training at the better rate."""
    inputs, labels = join_rows(job.sites.values())
    results = []
    for rate in _POOLED_HEAD_RATES if job.change == "frozen backbone" else _POOLED_RATES:
        model = _build(job)
        optimizer = torch.optim.AdamW(model.parameters(), rate, fused=True)
        for epoch in range(_EPOCHS):
            optimizer.param_groups[0]["lr"] = rate * (1 - epoch / _EPOCHS)
            for batch in torch.randperm(len(labels)).tensor_split(round(len(labels) / _BATCH_SIZE)):
                optimizer.zero_grad()
                torch.autograd.backward(functional.cross_entropy(model(inputs[batch]), labels[batch]))
                optimizer.step()
        results.append(_measure_model(job, model) | {"rate": rate})
    return max(results, key=lambda measures: measures["score"])


def train_federated(job: TuningJob) -> Measures:
    """Return the measures of FedAvg. Secure aggregation is left out, because it would only cost time."""

    def write_unmasked(folder: Path, request: Any, *arguments: Any) -> Any:
        return write_script_study(folder, replace(request, masked=False), *arguments)

    with (
        patch.object(simulate, "write_script_study", write_unmasked),  # `simulate` has no argument for this
        warnings.catch_warnings(action="ignore", category=fedbucket.StudyWarning),
    ):
        run = fedbucket.simulate(_build(job), job.sites, epsilon=None, local_epochs=1, baselines=False, quiet=True)
    return _measure_model(job, run.model())


def summarise(results: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return each method's medians over these jobs."""
    summary: dict[str, Any] = {"jobs": len(results)}
    for method in ("pooled", "default"):
        gaps = [result["pooled"]["score"] - result[method]["score"] for result in results]
        summary[method] = {
            "median_gap": median(gaps),
            "largest_gap": max(gaps),
            "log_loss": median(result[method]["log_loss"] for result in results),
            "ratio_error": median(abs(result[method]["ratio"] - 1) for result in results),
            "overconfidence": median(result[method]["overconfidence"] for result in results),
        }
    return summary


@click.command(help=__doc__)
@click.option("--seed", type=click.IntRange(min=0), default=1, show_default=True)
@click.option("--jobs", type=click.IntRange(min=1), default=16, show_default=True)
@click.option("--out", type=click.Path(path_type=Path), help="Also write the JSON to this file.")
def main(seed: int, jobs: int, out: Path | None) -> None:
    results: list[dict[str, Any]] = []
    for number in range(jobs):
        job = draw_job(seed, number)
        result = {"model": job.model, "change": job.change, "sites": len(job.sites), "difference": job.difference}
        results.append({**result, "pooled": train_pooled(job), "default": train_federated(job)})
        click.echo(f"{number}: {results[-1]}", err=True)
    groups = {
        "images": [result for result in results if result["model"] != TEXT_MODEL],
        "texts": [result for result in results if result["model"] == TEXT_MODEL],
    }
    publish({"jobs": results, **{name: summarise(group) for name, group in groups.items() if group}}, out)


if __name__ == "__main__":
    main()
