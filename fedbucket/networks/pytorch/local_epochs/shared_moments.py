"""Choose the tensors of a classifier whose weights share one second moment in AdamW.

Adam gives every weight a step of about the same length. At a site that lacks a class, it thus magnifies the small
gradients that erase that class. With a shared second moment, small gradients stay small, as in SGD.

Only a linear output layer shares, and only with `train.moment_weights`. In a convolution, channels in small units would
never be learned, and a segmentation's head would lose its rare classes.

Hidden linear layers and embeddings keep plain AdamW, which suits inputs of different units and rare tokens. So do
regressions, which sharing can ruin. Their layers can look exactly like a classifier's, so a trial tells them apart: it
replaces the output layer's values by made-up ones, and checks whether the loss has the slopes of a cross entropy.
"""

from collections.abc import Callable, Sized
from contextlib import ExitStack
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from fedbucket.networks.pytorch.data.collation import collate_examples, compute_loss
from fedbucket.networks.pytorch.local_epochs.target_scale import OutputLayer
from fedbucket.networks.pytorch.optimizer import SharedAxes
from fedbucket.networks.pytorch.user_task.loss_probe import LossProbe
from fedbucket.networks.pytorch.user_task.loss_state import restores_loss
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError

_TRIAL_ROWS = 2  # a model may squeeze or normalise its batch


@restores_loss
def choose_shared(task: Task, module: nn.Module, dataset: Dataset[Any], device: str) -> SharedAxes:
    """Return the argument `shared` of `LocalOptimizer` for `module.parameters()`; empty unless it is a classifier."""
    layers = [layer for layer in module.modules() if isinstance(layer, OutputLayer)]
    examples = len(cast(Sized, dataset))
    try:
        with task.blamed("training"):
            parts = collate_examples(task, [dataset[row % examples] for row in range(_TRIAL_ROWS)])
            run = partial(compute_loss, task, module.to(device).eval(), parts, device)
            last, output = _find_last_called(run, layers)
            if (
                not isinstance(last, nn.Linear)
                or not LossProbe(partial(_run_with, run, last), output, None).is_cross_entropy()
            ):
                return {}
    except TaskError:  # such a model may still train, and otherwise training reports the error
        return {}
    if len(last.weight) == 1:  # no class has weights of its own
        return {}

    reads_raw_inputs = len(layers) == 1  # their units may differ, so only the classes share
    chosen = set(last.parameters())
    chosen -= {layer.weight for layer in module.modules() if isinstance(layer, nn.Embedding)}  # they may be tied
    shared = {}
    for index, parameter in enumerate(module.parameters()):
        if parameter in chosen and not parameter.is_complex():
            shared[index] = (0,) if reads_raw_inputs else tuple(range(parameter.ndim))
    return shared


def _find_last_called(run: Callable[[], Tensor], layers: list[OutputLayer]) -> tuple[OutputLayer | None, Any]:
    """Return the last of the `layers` to run, and its output."""
    called: dict[str, Any] = {}
    with ExitStack() as hooks, torch.no_grad():
        for layer in layers:
            hooks.enter_context(layer.register_forward_hook(lambda own, _, output: called.update(last=(own, output))))
        run()
    return cast(tuple[OutputLayer | None, Any], called.get("last", (None, None)))


def _run_with(run: Callable[[], Tensor], layer: OutputLayer, scores: Tensor, _: None) -> Tensor:
    """Return the loss if `scores` replace the layer's output. They are copied, because the model may change them."""
    with layer.register_forward_hook(lambda _, __, output: scores.clone() if output.shape == scores.shape else None):
        return run()
