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
from collections.abc import Collection, Iterator
from typing import NamedTuple

from torch import Tensor, nn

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


def choose_relative_rates(
    module: nn.Module, norms: Collection[nn.Module], recorded: TensorRates, share: float
) -> RelativeRates:
    """Return the rates of the pretrained `norms`, and of the layers before them.

    Args:
        recorded: the rates in model 0.
        share: the rate of a filter whose weights have a root mean square of 1.
    """
    names = {weight: name for name, weight in module.named_parameters() if name in recorded.rates}
    rates: dict[str, float | Tensor] = {}
    centred = set()
    for weight in filter(names.__contains__, _find_normalised_weights(module, norms)):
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
        if scale in names and scale.any():
            rate = _NORM_SHARE * share * float(_measure_size(scale))
            rates |= {names[weight]: rate for weight in norm.parameters(recurse=False) if weight in names}
    return RelativeRates(rates, centred)


def _find_normalised_weights(module: nn.Module, norms: Collection[nn.Module]) -> Iterator[nn.Parameter]:
    """Yield, for each of the `norms`, the last free matrix or kernel of its width before it, in the modules' order."""
    free_weights: defaultdict[int, list[nn.Parameter]] = defaultdict(list)  # by their number of outputs
    for layer in module.modules():
        if isinstance(layer, _LAYERS):
            for weight in layer.parameters(recurse=False):
                if weight.ndim > 1:
                    free_weights[len(weight)].append(weight)
        elif layer in norms:
            candidates = free_weights[len(layer.get_buffer("running_mean"))]
            if candidates:
                yield candidates.pop()


def _measure_size(weights: Tensor) -> Tensor:
    """Return the root mean square along the last axis."""
    return weights.detach().float().square().mean(dim=-1).sqrt()
