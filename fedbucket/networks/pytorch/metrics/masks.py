"""Recognise a segmentation. Its accuracy counts mostly background, so another metric must judge it."""

from typing import Any

import torch
from torch import Tensor
from torch.nn import Module
from torch.utils.data import Dataset, Subset

from fedbucket.networks.pytorch.data.classes import IGNORED
from fedbucket.networks.pytorch.data.collation import collate_examples
from fedbucket.networks.pytorch.data.structures import list_tensors, to_device
from fedbucket.networks.pytorch.metrics.evaluation import has_integer_inputs, run_batches
from fedbucket.networks.pytorch.metrics.labels import MAX_LABELS
from fedbucket.networks.pytorch.metrics.risks import find_scores
from fedbucket.networks.pytorch.user_task.task import Task

_UNLABELLED = (-1, IGNORED, 255)  # the usual marks of a pixel without a label
_MIN_PIXELS = 16  # fewer labels are taken for several outcomes


def predicts_masks(task: Task, module: Module, dataset: Dataset[Any], device: str) -> bool:
    """Return whether a model labels each pixel, voxel or sample of a signal. The first example decides."""
    with task.blamed("evaluation"):
        (example,) = collate_examples(task, [dataset[0]])
    candidates = [tensor for tensor in list_tensors(to_device(example.targets, "cpu")) if _may_be_mask(tensor)]
    if not candidates:
        return False
    _, output = next(run_batches(task, module, Subset(dataset, [0]), device))
    outputs = list_tensors(find_scores(output))
    if has_integer_inputs(example.inputs):  # it may label tokens
        outputs = [scores for scores in outputs if scores.ndim > 3]
    return any(_is_mask(scores, targets) for scores in outputs for targets in candidates)


def _may_be_mask(targets: Tensor) -> bool:
    if targets.shape[1:].numel() < _MIN_PIXELS:
        return False
    values = targets.float().nan_to_num()
    return bool((values == values.round()).all())


def _is_mask(scores: Tensor, targets: Tensor) -> bool:
    if scores.squeeze().shape == targets.squeeze().shape:  # one yes or no per output
        is_binary = torch.isin(targets.float().nan_to_num(), torch.tensor([0, 1, *_UNLABELLED])).all()
        is_one_hot = (targets.sum(dim=-1) == 1).all()
        is_flat_mask = targets.shape[1:].numel() > MAX_LABELS and not is_one_hot
        return bool(is_binary) and (scores.ndim > 2 or is_flat_mask)
    if scores.ndim < 3:
        return False
    positions = scores.shape[2:]
    if targets.shape[1:] in (positions, (1, *positions)):
        return True
    return scores.ndim > 3 and targets.ndim > 2  # the classes come last, or the scores have a lower resolution
