"""Decide how batch normalisation treats its statistics in a round of FedAvg.

While a site normalises with its own batches' statistics, it trains another function than the other sites do. The
weights must come to fit the averaged statistics, with which the model predicts (Zhong et al. 2023). An untrained
network needs the batches' statistics for most of its rounds. A pretrained one needs them only to measure its inputs.
"""

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch.nn import Module

from fedbucket.networks.pytorch.model_weights.pretrained_layers import list_pretrained
from fedbucket.networks.pytorch.torch_internals import is_batch_norm
from fedbucket.protocol.moment_weights import allows_moment_weights
from fedbucket.protocol.scales import USUAL_ROUNDS, list_scaling_layers
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.strategy import Pretrained
from fedbucket.protocol.tuning_record import read_tensor_rates
from fedbucket.protocol.weights.layout import Layout

_OWN_STATISTICS_SHARE = 0.75  # of an untrained network's rounds
_WARMUP_STEPS = 4  # a new Adam first moves every weight by the full rate, which upsets a network with fixed statistics


class StatisticsPlan(NamedTuple):
    """What batch normalisation does in a round. By default, it follows PyTorch.

    Attributes:
        fixed_layers: the layers that use their stored statistics, and leave them unchanged.
        warmup_steps: the number of first steps over which the learning rate rises.
        pretrained_layers: the layers for which the rules of fine-tuning apply.
        measuring_layers: the layers whose stored statistics are replaced by those of the round's batches.
    """

    fixed_layers: tuple[Module, ...] = ()
    warmup_steps: int = 0
    pretrained_layers: tuple[Module, ...] = ()
    measuring_layers: tuple[Module, ...] = ()


PYTORCH_STATISTICS = StatisticsPlan()


def plan_statistics(module: Module, settings: FederationSettings, model: Layout, round_: int) -> StatisticsPlan:
    """Return the plan of the round that trains the global `model`. It is the same at every site."""
    if not allows_moment_weights(settings):
        return PYTORCH_STATISTICS
    is_late = round_ >= _OWN_STATISTICS_SHARE * settings.rounds
    norms = _list_norms(module)
    pretrained = _select_pretrained(norms, module, model, settings.strategy.pretrained)
    if not pretrained:
        return StatisticsPlan(norms if is_late else ())

    fixes_early = pretrained == norms  # a new decoder learns badly on fixed statistics, even the backbone's
    # Fitting `Standardize` takes a varying number of rounds, and the round after the most of them surely trains.
    last_measuring_round = USUAL_ROUNDS if list_scaling_layers(model.tensors) else 0
    if is_late or (fixes_early and round_ > last_measuring_round):
        return StatisticsPlan(norms, _WARMUP_STEPS, pretrained)
    return StatisticsPlan((), _WARMUP_STEPS if fixes_early else 0, pretrained, measuring_layers=norms)


@contextmanager
def replace_statistics(layers: Iterable[Any], device: str) -> Iterator[None]:
    """Remove the earlier statistics from the moving averages of these layers, once they have trained.

    After three steps at the usual momentum, 73 % of a moving average would still describe the pretraining's data.
    """
    earlier = {}
    for layer in layers:
        if layer.momentum:  # otherwise, it has no moving average
            earlier[layer] = (layer.running_mean.to(device, copy=True), layer.running_var.to(device, copy=True))
            layer.num_batches_tracked.zero_()
    yield
    for layer, (mean, variance) in earlier.items():
        earlier_share = (1 - layer.momentum) ** int(layer.num_batches_tracked)
        if earlier_share == 1:  # the layer has not run, or the model holds it in evaluation mode
            continue
        resolution = torch.finfo(variance.dtype).eps * variance  # a smaller remainder is lost to rounding
        layer.running_mean.sub_(mean, alpha=earlier_share).div_(1 - earlier_share)
        layer.running_var.sub_(variance, alpha=earlier_share).clamp_(min=resolution).div_(1 - earlier_share)


def _list_norms(module: Module) -> tuple[Module, ...]:
    """Return the layers of batch normalisation that store statistics."""
    return tuple(layer for layer in module.modules() if is_batch_norm(layer) and layer.running_mean is not None)


def _select_pretrained(
    norms: tuple[Module, ...], module: Module, model: Layout, choice: Pretrained
) -> tuple[Module, ...]:
    """Return those of the `norms` that are pretrained, if the study has automatic rates."""
    rates = read_tensor_rates(model.metadata)
    if rates is None:  # fixed statistics can ruin a model at a higher rate, which the user may have chosen
        return ()
    own = {weight for layer in norms for weight in layer.parameters(recurse=False) if not weight.requires_grad}
    frozen = [(name, weight) for name, weight in module.named_parameters() if weight in own]
    names = {*rates.pretrained, *list_pretrained(frozen, choice)}
    pretrained = {weight for name, weight in module.named_parameters() if name in names}

    def is_pretrained(layer: Module) -> bool:
        weights = list(layer.parameters(recurse=False))
        if not weights:  # it counts as the rest of the model does
            return bool(rates.pretrained)
        return not pretrained.isdisjoint(weights)

    return tuple(filter(is_pretrained, norms))
