"""Fit a regression's output layer to the unit of its targets, for baselines and local epochs without noise.

Adam moves a weight by about its rate per step, whatever the gradient, so a usual rate never reaches a target such as a
price. Multiplying an output's rate by a constant trains it as if its targets were divided by that constant.
Moving its bias to the targets' mean, once, trains it as if they were centred.
"""

from collections.abc import Sequence, Sized
from contextlib import ExitStack
from dataclasses import dataclass
from typing import Any, TypeAlias, cast

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset, Subset

from fedbucket.networks.pytorch.data.collation import collate_examples
from fedbucket.networks.pytorch.metrics.evaluation import run_batches
from fedbucket.networks.pytorch.metrics.risks import find_scores
from fedbucket.networks.pytorch.model_weights.master_weights import is_16_bit
from fedbucket.networks.pytorch.user_task.loss_probe import LossProbe
from fedbucket.networks.pytorch.user_task.loss_state import restores_loss
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.added_scaling import TARGET_SCALING

OutputLayer: TypeAlias = nn.Linear | nn.Conv1d | nn.Conv2d | nn.Conv3d

_MAX_EXAMPLES = 256


@dataclass(frozen=True)
class OutputScale:
    """The output layer's parameters, as indices in `module.parameters()`, and each output's factor on its rate."""

    indices: tuple[int, ...]
    factor: float | Tensor

    def multiply(self, factors: Sequence[float | Tensor]) -> list[float | Tensor]:
        """Return the factors of all parameters, with this scale applied to those of the output layer."""
        return [factor * self.factor if index in self.indices else factor for index, factor in enumerate(factors)]


@restores_loss
def adapt_output_layer(
    task: Task, module: nn.Module, dataset: Dataset[Any], device: str, *, may_centre: bool
) -> OutputScale | None:
    """Return the scale of a linear layer that predicts targets larger than 1 on average, and centre it if allowed."""
    with task.blamed("data()"):
        (first,) = collate_examples(task, [dataset[0]])
    if not isinstance(first.targets, Tensor) or not first.targets.is_floating_point():
        return None
    layer = find_output_layer(task, module, dataset, device)
    if layer is None or type(layer) is not nn.Linear or hasattr(layer, TARGET_SCALING):
        return None

    examples = len(cast(Sized, dataset))
    rows = torch.randperm(examples, generator=torch.Generator().manual_seed(0))[:_MAX_EXAMPLES]
    sizes = []
    batch_errors = []
    is_regression = False
    for batch, output in run_batches(task, module, Subset(dataset, rows.tolist()), device):
        targets = batch.targets.to(device)
        if not isinstance(output, Tensor) or targets.numel() != output.numel():
            return None
        perfect_output = targets.reshape(output.shape).to(output)
        sizes.append(perfect_output.abs().reshape(-1, layer.out_features))
        batch_errors.append((perfect_output - output).reshape(-1, layer.out_features))
        if (sizes[-1].nanmean(dim=0) > 1).any():
            is_regression = LossProbe(task.loss, output, targets).find_amounts() is not None

    size = torch.cat(sizes).nanmean(dim=0)
    if not (is_regression and (size > 1).any()):
        return None
    errors = torch.cat(batch_errors)
    if may_centre and _has_initial_bias(layer):
        shift = errors.nanmean(dim=0).nan_to_num()  # a site may lack one of the targets
        layer.bias.detach().add_(shift)
        errors = errors - shift
    factors = torch.minimum(size, errors.abs().nanmean(dim=0)).nan_to_num().clamp(min=1)
    own = {id(parameter) for parameter in layer.parameters()}
    indices = tuple(index for index, parameter in enumerate(module.parameters()) if id(parameter) in own)
    return OutputScale(indices, factor=factors if len(factors) > 1 else float(factors))


def _has_initial_bias(layer: nn.Linear) -> bool:
    """Return whether the bias is trained, and still within the range from which PyTorch draws it."""
    return layer.bias is not None and layer.bias.requires_grad and bool(layer.bias.abs().max() <= 1)


def find_output_layer(task: Task, module: nn.Module, dataset: Dataset[Any], device: str) -> OutputLayer | None:
    """Return the layer whose output is the model's, up to its shape."""
    outputs: dict[Any, Tensor] = {}

    def record(layer: nn.Module, _inputs: Any, output: Any) -> None:
        if isinstance(output, Tensor):  # a subclass may return anything
            outputs[layer] = output

    with ExitStack() as hooks:
        for layer in module.modules():
            if isinstance(layer, OutputLayer):
                hooks.enter_context(layer.register_forward_hook(record))
        _, output = next(run_batches(task, module, Subset(dataset, [0]), device))
    output = find_scores(output)
    if not isinstance(output, Tensor):
        return None
    for candidate, own_output in outputs.items():
        if own_output.numel() == output.numel() and _is_same_output(own_output, output):
            return cast(OutputLayer, candidate)
    return None


def _is_same_output(own_output: Tensor, output: Tensor) -> bool:
    if is_16_bit(own_output) and not is_16_bit(output):  # widening has copied it
        return torch.equal(own_output.flatten().to(output), output.flatten())
    return own_output.data_ptr() == output.data_ptr()
