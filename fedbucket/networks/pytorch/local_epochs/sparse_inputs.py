"""Raise the rate of a linear model whose inputs are mostly 0, as in a bag of words.

The automatic rate is proportional to 1/√n for a layer with n inputs, but an input of 0 moves no output. Each site
counts the others in its own examples, and sends no such figure. The scores that tell K classes apart grow with log K,
so the factor is at most log₂ K. With two classes, a higher rate only learns the rare words by heart.
"""

import math
from collections.abc import Sized
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, Subset

from fedbucket.networks.pytorch.metrics.evaluation import run_batches
from fedbucket.networks.pytorch.user_task.task import Task

_MAX_EXAMPLES = 256
_DENSE_SHARE = 0.2  # with this share of non-zero inputs, or more, the rate stays as it is


def choose_sparse_factor(task: Task, module: nn.Module, dataset: Dataset[Any], device: str) -> float:
    """Return the factor on the rates of a model that has only one `nn.Linear`; 1 for any other model."""
    layers = [layer for layer in module.modules() if list(layer.parameters(recurse=False))]
    if len(layers) != 1 or type(layers[0]) is not nn.Linear:
        return 1.0
    non_zero = 0
    total = 0

    def count(_layer: nn.Module, arguments: tuple[Tensor, ...], keywords: dict[str, Tensor]) -> None:
        nonlocal non_zero, total
        inputs = arguments[0] if arguments else keywords["input"]
        non_zero += int(inputs.to_dense().count_nonzero())
        total += inputs.numel()

    examples = len(cast(Sized, dataset))
    rows = torch.randperm(examples, generator=torch.Generator().manual_seed(0))[:_MAX_EXAMPLES]
    with layers[0].register_forward_pre_hook(count, with_kwargs=True):
        for _ in run_batches(task, module, Subset(dataset, rows.tolist()), device):
            pass
    if not non_zero:
        return 1.0
    factor = math.sqrt(_DENSE_SHARE * total / non_zero)
    return max(1.0, min(factor, math.log2(layers[0].out_features)))
