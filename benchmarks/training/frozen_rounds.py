"""CPU time of a site's private step on a frozen base, in plain gradients of the same sample. Needs Transformers.

    OMP_NUM_THREADS=1 python -m benchmarks.training.frozen_rounds [JOB…]

A site has 500 examples (1,000 for BERT), and samples a tenth of them. The weights are random, because only time counts.
The step includes building the model and checking its base, but no noise or masks, which are small here. It is repeated
as at a real site, after the rounds that probe for hidden state, and alternates with a plain gradient.
"""

import gc
import statistics
import time
import warnings
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any
from unittest.mock import patch

import click
import torch
from torch import Tensor, nn
from transformers import BertConfig, BertForSequenceClassification, ResNetConfig, ResNetForImageClassification

import fedbucket
from fedbucket.client.assignment import Assignment
from fedbucket.networks.pytorch import site_round
from fedbucket.networks.pytorch.privacy.safeguards import Safeguards

JOBS = ("head", "norms", "bert", "features")
_SAMPLED_SHARE = 0.1
_PROBED_ROUNDS = 3
_REPEATS = 7
_FEATURES = 512  # of a ResNet-18


class _Measured(BaseException):
    """Ends the rehearsal once its first site has been measured."""


def build_job(job: str) -> tuple[nn.Module, dict[str, Tensor]]:
    """Return a model with only the job's weights unfrozen, and one site's inputs."""
    torch.manual_seed(0)
    model: Any
    if job == "bert":
        bert_config = BertConfig(hidden_size=128, num_hidden_layers=2, num_attention_heads=2, intermediate_size=512)
        model = BertForSequenceClassification(bert_config)
        tokens = torch.randint(30000, (1000, 24))
        inputs = {"input_ids": tokens, "attention_mask": torch.ones_like(tokens)}
    else:
        widths = [64, 128, 256, _FEATURES]
        config = ResNetConfig(layer_type="basic", depths=[2] * 4, hidden_sizes=widths)
        config.num_labels = 10
        model = ResNetForImageClassification(config)
        inputs = {"pixel_values": torch.randn(500, 3, 32, 32)}
        with torch.no_grad():
            model(inputs["pixel_values"][:16])  # with trained statistics, batch normalisation is not converted

    model.requires_grad_(requires_grad=False)
    model.classifier.requires_grad_()
    for layer in model.modules():
        if job in {"norms", "bert"} and isinstance(layer, nn.LayerNorm | nn.BatchNorm2d):
            layer.requires_grad_()
        if job == "bert" and isinstance(layer, nn.Linear):
            layer.bias.requires_grad_()
    return model.train(job == "bert"), inputs


def take_plain_gradient(model: nn.Module, inputs: dict[str, Tensor], labels: Tensor) -> None:
    count = round(_SAMPLED_SHARE * len(labels))
    sample = {name: tensor[:count] for name, tensor in inputs.items()}
    model.zero_grad()
    torch.autograd.backward(nn.functional.cross_entropy(model(**sample).logits, labels[:count]))


def measure_cpu_seconds(function: Callable[[], object]) -> float:
    started = time.process_time()
    function()
    return time.process_time() - started


def make_real_safeguards(*arguments: Any) -> Safeguards:
    *others, _is_rehearsal = arguments
    return Safeguards(*others)


def measure(job: str) -> tuple[float, float]:
    """Return the median CPU seconds of the private step and of the plain gradient."""
    model, inputs = build_job(job)
    labels = torch.randint(2, (len(next(iter(inputs.values()))),))
    plain = partial(take_plain_gradient, model, inputs, labels)
    rows: Any = []
    for index, label in enumerate(labels):
        rows.append({name: tensor[index] for name, tensor in inputs.items()} | {"labels": label})
    if job == "features":  # a head on the base's outputs, which are computed once
        model = nn.Linear(_FEATURES, 10)
        rows = (torch.randn(len(labels), _FEATURES), labels)

    private_seconds = []
    plain_seconds = []
    train = site_round.LocalTraining.__call__

    def repeat(training: site_round.LocalTraining, assignment: Assignment) -> None:
        gc.unfreeze()  # only a rehearsal freezes the garbage collector
        for _ in range(_PROBED_ROUNDS + _REPEATS):
            private_seconds.append(measure_cpu_seconds(partial(train, training, assignment)))
            plain_seconds.append(measure_cpu_seconds(plain))
        raise _Measured

    with (
        patch.object(site_round.LocalTraining, "__call__", repeat),
        patch.object(site_round, "Safeguards", make_real_safeguards),
        warnings.catch_warnings(action="ignore"),
        suppress(_Measured),
    ):
        sites = {"north": rows, "south": rows}
        fedbucket.simulate(model, sites, epsilon=4, sampling_probability=_SAMPLED_SHARE, baselines=False, quiet=True)
    return statistics.median(private_seconds[_PROBED_ROUNDS:]), statistics.median(plain_seconds[_PROBED_ROUNDS:])


@click.command(help=__doc__)
@click.argument("jobs", nargs=-1, type=click.Choice(JOBS))
def main(jobs: tuple[str, ...]) -> None:
    for job in jobs or JOBS:
        private, plain = measure(job)
        click.echo(f"{job}: {private:.3f} s against {plain:.3f} s, or {private / plain:.2f} plain gradients")


if __name__ == "__main__":
    main()
