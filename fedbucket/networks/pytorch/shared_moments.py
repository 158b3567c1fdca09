"""Choose the tensors of a classifier whose weights share one second moment in AdamW.

Adam gives every weight a step of about the same length. At a site that lacks a class, it thus magnifies the small
gradients that erase that class. With a shared second moment, small gradients stay small, as in SGD.

Only a linear output layer shares, and only with `train.moment_weights`. In a convolution, channels in small units would
never be learned, and a segmentation's head would lose its rare classes.

Hidden linear layers and embeddings keep plain AdamW, which suits inputs of different units and rare tokens. So do
regressions, which sharing can ruin. Their layers can look exactly like a classifier's, so a trial tells them apart: it
replaces the output layer's values by made-up ones, and checks whether the loss has the slopes of a cross entropy.
"""

import math
from collections.abc import Callable, Sized
from contextlib import ExitStack
from functools import partial
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from fedbucket.networks.pytorch.data.collation import collate_examples, compute_loss
from fedbucket.networks.pytorch.loss_state import restores_loss
from fedbucket.networks.pytorch.optimizer import SharedAxes
from fedbucket.networks.pytorch.target_scale import OutputLayer
from fedbucket.networks.pytorch.task import Task
from fedbucket.protocol.errors import TaskError

_TRIAL_ROWS = 2  # a model may squeeze or normalise its batch
_TRIAL_LOGITS = (-2.0, 0.0, 1.0)
_TOLERANCE = 0.03  # relative; it allows for half precision


@restores_loss
def choose_shared(task: Task, module: nn.Module, dataset: Dataset[Any], device: str) -> SharedAxes:
    """Return the argument `shared` of `LocalOptimizer` for `module.parameters()`; empty unless it is a classifier."""
    layers = [layer for layer in module.modules() if isinstance(layer, OutputLayer)]
    examples = len(cast(Sized, dataset))
    try:
        with task.blamed("training"):
            parts = collate_examples(task, [dataset[row % examples] for row in range(_TRIAL_ROWS)])
            run = partial(compute_loss, task, module.to(device).eval(), parts, device)
            last = _find_last_called(run, layers)
            if not isinstance(last, nn.Linear) or not (_is_softmax(run, last) or _is_logistic(run, last)):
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


def _find_last_called(run: Callable[[], Tensor], layers: list[OutputLayer]) -> OutputLayer | None:
    called: list[OutputLayer] = []
    with ExitStack() as hooks, torch.no_grad():
        for layer in layers:
            hooks.enter_context(layer.register_forward_hook(lambda caller, *_: called.append(caller)))
        run()
    return called[-1] if called else None


def _is_softmax(run: Callable[[], Tensor], layer: OutputLayer) -> bool:
    """Return whether the loss depends only on the differences among a row's outputs."""
    generator = torch.Generator().manual_seed(0)
    slopes = _measure_slopes(run, layer, lambda output: torch.randn(output.shape, generator=generator, device="cpu"))
    return bool(slopes.sum(dim=-1).abs().sum() < _TOLERANCE * slopes.abs().sum())


def _is_logistic(run: Callable[[], Tensor], layer: OutputLayer) -> bool:
    """Return whether the loss's slope is a straight line in the outputs' sigmoid, whatever the targets are."""
    slopes = []
    for logit in _TRIAL_LOGITS:
        slopes.append(_measure_slopes(run, layer, partial(torch.full_like, fill_value=logit)).sum())
    risks = torch.tensor(_TRIAL_LOGITS).sigmoid()
    first, second = (torch.stack(slopes).diff() / risks.diff()).tolist()
    return first > 0 and math.isclose(first, second, rel_tol=_TOLERANCE)


@torch.enable_grad()
def _measure_slopes(run: Callable[[], Tensor], layer: OutputLayer, make_up: Callable[[Tensor], Tensor]) -> Tensor:
    """Return the gradient of the loss by the layer's last output, if `make_up` replaces each of its outputs."""
    outputs: list[Tensor] = []

    def replace_output(_layer: nn.Module, _inputs: Any, output: Tensor) -> Tensor:
        outputs.append(make_up(output.detach()).to(output).requires_grad_())
        return outputs[-1].clone()  # the model may change it in place

    with layer.register_forward_hook(replace_output):
        (slopes,) = torch.autograd.grad(run(), outputs[-1], materialize_grads=True)
    return slopes.cpu().double()
