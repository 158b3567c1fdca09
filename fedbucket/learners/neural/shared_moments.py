"""Choose the tensors of a classifier whose weights share one second moment in AdamW (`train.shared_moments`).

Adam gives every weight a step of about the same length. At a site that lacks a class, it thus magnifies the small
gradients that erase that class. With a shared second moment, small gradients stay small, as in SGD.

Hidden linear layers and embeddings keep plain AdamW, which suits inputs of different units and rare tokens. So do
regressions, which sharing can ruin. Their layers can look exactly like a classifier's, so the loss and the form of the
targets tell them apart. No value of an example enters the choice.
"""

from typing import Any

from torch import Tensor, nn
from torch.utils.data import Dataset, Subset

from fedbucket.learners.neural.data.classes import align_classes
from fedbucket.learners.neural.loss_state import restores_loss
from fedbucket.learners.neural.metrics.evaluation import run_batches
from fedbucket.learners.neural.metrics.risks import LOGITS, find_risk_scale, find_scores
from fedbucket.learners.neural.optimizer import SharedAxes
from fedbucket.learners.neural.task import Task
from fedbucket.protocol.errors import TaskError

_CLASS_AXIS = (0,)


def choose_shared(task: Task, module: nn.Module, dataset: Dataset[Any], device: str) -> SharedAxes:
    """Return the argument `shared` of `LocalOptimizer` for `module.parameters()`; empty unless it is a classifier."""
    axes = _choose_axes(module)
    if not axes or not _is_classifier(task, module, dataset, device):
        return {}
    return {index: axes[parameter] for index, parameter in enumerate(module.parameters()) if parameter in axes}


def _choose_axes(module: nn.Module) -> dict[Tensor, tuple[int, ...]]:
    """Return the shared axes of the convolutions and of the last linear layer."""
    convolutions = [layer for layer in module.modules() if isinstance(layer, nn.Conv1d | nn.Conv2d | nn.Conv3d)]
    linear_layers = [layer for layer in module.modules() if isinstance(layer, nn.Linear)]
    if not convolutions and (not linear_layers or linear_layers[-1].out_features == 1):
        return {}
    layers = nn.ModuleList([*convolutions, *linear_layers[-1:]])
    reads_raw_inputs = not convolutions and len(linear_layers) == 1  # their units may differ, so only the classes share
    embeddings = {layer.weight for layer in module.modules() if isinstance(layer, nn.Embedding)}  # they may be tied
    axes: dict[Tensor, tuple[int, ...]] = {}
    for parameter in layers.parameters():
        if parameter not in embeddings and not parameter.is_complex():
            axes[parameter] = _CLASS_AXIS if reads_raw_inputs else tuple(range(parameter.ndim))
    return axes


@restores_loss
def _is_classifier(task: Task, module: nn.Module, dataset: Dataset[Any], device: str) -> bool:
    """Return whether the targets are class labels, or each output is the logit of a yes-or-no target."""
    try:
        batch, output = next(run_batches(task, module, Subset(dataset, [0]), device))
    except TaskError:  # such a model may still train, and otherwise training reports the error
        return False
    scores = find_scores(output)
    if not isinstance(scores, Tensor) or not isinstance(batch.targets, Tensor) or not scores.numel():
        return False
    targets = batch.targets.to(device)
    if targets.numel() == scores.numel():
        return find_risk_scale(task, output, targets) is LOGITS
    return not targets.is_floating_point() and align_classes(output, targets) is not None
