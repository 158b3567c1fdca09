"""Choose the rates of the layers before pretrained batch normalisation, relative to their weights.

Normalisation makes the size of a filter arbitrary. One pretrained network has weights of 0.25 and another of 0.03, and
both can have dead filters near 0. One rate for all is then too low for most filters, or ruins the smallest ones once
the statistics are fixed.

A filter's inputs are mostly positive, so Adam's first steps move its weights together, and shift its output by much
of its deviation. Fixed statistics pass that shift on, which can switch a whole layer off. Such a filter therefore keeps
its mean, as in gradient centralisation (Yong et al. 2020).
"""

import math
from collections import defaultdict
from collections.abc import Collection, Iterable
from contextlib import ExitStack
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.utils.data import Dataset

from fedbucket.networks.pytorch.data.collation import collate_examples
from fedbucket.networks.pytorch.data.structures import call_model, to_device
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.tuning_record import TensorRates

_LAYERS = (nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d)
_NORM_SHARE = 0.15  # of the relative rate; the whole rate ruins networks with depthwise convolutions
_MIN_ROW_SHARE = 1e-3  # of the layer's largest row
_MAX_UNCENTRED_CHANNELS = 4  # a filter of an image's colours, or a depthwise one, must be able to change its mean


class RelativeRates(NamedTuple):
    """The rates that replace those of model 0, by the parameter's name, and the parameters whose rows keep their means.

    A rate that is a tensor has one value per row.
    """

    rates: dict[str, float | Tensor]
    centred: set[str]


def find_normalised_weights(
    task: Task, module: nn.Module, dataset: Dataset[Any], norms: Collection[nn.Module], device: str
) -> list[nn.Parameter]:
    """Return, for each of the `norms`, the last unpaired matrix or kernel of its width that runs before it."""
    if not norms:
        return []
    layers = [layer for layer in module.modules() if isinstance(layer, _LAYERS) or layer in norms]
    unpaired: defaultdict[int, list[nn.Parameter]] = defaultdict(list)  # by their number of outputs
    paired = []
    for layer in _sort_by_first_call(task, module, dataset, layers, device):
        for weight in layer.parameters(recurse=False):
            if weight.ndim > 1:
                unpaired[len(weight)].append(weight)
        if layer in norms:
            candidates = unpaired[len(layer.get_buffer("running_mean"))]
            if candidates:
                paired.append(candidates.pop())
    return paired


def choose_relative_rates(
    module: nn.Module,
    norms: Iterable[nn.Module],
    normalised: Iterable[nn.Parameter],
    recorded: TensorRates,
    share: float,
) -> RelativeRates:
    """Return the rates of the pretrained `norms`, and of the `normalised` weights before them.

    Args:
        recorded: the rates in model 0.
        share: the rate of a filter whose weights have a root mean square of 1.
    """
    names = {weight: name for name, weight in module.named_parameters() if name in recorded.rates}
    rates: dict[str, float | Tensor] = {}
    centred = set()
    for weight in filter(names.__contains__, normalised):
        name = names[weight]
        if name not in recorded.pretrained:
            initial_size = 1 / math.sqrt(3 * weight[0].numel())  # PyTorch's; the layer itself may start at 0
            rates[name] = min(recorded.rates[name], share * initial_size)
            continue
        row_sizes = _measure_size(weight.flatten(1))
        rates[name] = share * row_sizes.clamp(min=_MIN_ROW_SHARE * row_sizes.max())
        if weight.shape[1] > _MAX_UNCENTRED_CHANNELS:
            centred.add(name)

    for norm in norms:
        scale = getattr(norm, "weight", None)
        if scale is not None and scale in names and scale.any():
            rate = _NORM_SHARE * share * float(_measure_size(scale))
            rates |= {names[weight]: rate for weight in norm.parameters(recurse=False) if weight in names}
    return RelativeRates(rates, centred)


def _sort_by_first_call(
    task: Task, module: nn.Module, dataset: Dataset[Any], layers: Iterable[nn.Module], device: str
) -> list[nn.Module]:
    """Return those of the `layers` that run on the first example, in their order. That of declaration can differ."""
    calls: list[nn.Module] = []
    with task.blamed("evaluation"), torch.no_grad(), ExitStack() as hooks:
        for layer in layers:
            hooks.enter_context(layer.register_forward_pre_hook(lambda called, _: calls.append(called)))
        (first,) = collate_examples(task, [dataset[0]])
        call_model(module.to(device).eval(), to_device(first.inputs, device))
    return list(dict.fromkeys(calls))


def _measure_size(weights: Tensor) -> Tensor:
    """Return the root mean square along the last axis."""
    return weights.detach().float().square().mean(dim=-1).sqrt()
