"""Decide how batch normalisation treats its statistics in a round of FedAvg.

While a site normalises with its own batches' statistics, it trains another function than the other sites do. The
weights must come to fit the averaged statistics, with which the model predicts (Zhong et al. 2023). An untrained
network needs the batches' statistics for most of its rounds. A pretrained one needs them only to measure its inputs.
"""

from typing import NamedTuple

from torch import Tensor
from torch.nn import Module

from fedbucket.learners.neural.torch_internals import is_batch_norm
from fedbucket.protocol.moment_weights import allows_moment_weights, follows_version_3
from fedbucket.protocol.scales import USUAL_ROUNDS, list_scaling_layers
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.tuning_record import read_tensor_rates
from fedbucket.protocol.weights.layout import Layout

_OWN_STATISTICS_SHARE = 0.75  # of an untrained network's rounds
_WARMUP_STEPS = 4  # a new Adam first moves every weight by the full rate, which upsets a network with fixed statistics
_PRETRAINED_FACTOR = 3  # a sixfold rate does worse, and a tenfold one can ruin a network with fixed statistics


class StatisticsPlan(NamedTuple):
    """What batch normalisation does in a round. By default, it follows PyTorch.

    Attributes:
        fixed_layers: the layers that use their stored statistics, and leave them unchanged.
        warmup_steps: the number of first steps over which the learning rate rises.
        pretrained_factor: the factor on the automatic rate of the pretrained weights.
    """

    fixed_layers: tuple[Module, ...] = ()
    warmup_steps: int = 0
    pretrained_factor: float = 1.0


PYTORCH_STATISTICS = StatisticsPlan()


def plan_statistics(module: Module, settings: FederationSettings, model: Layout, round_: int) -> StatisticsPlan:
    """Return the plan of the round that trains the global `model`. It is the same at every site."""
    if not allows_moment_weights(settings):
        return PYTORCH_STATISTICS
    is_late = round_ >= _OWN_STATISTICS_SHARE * settings.rounds
    fixed_layers = _list_norms(module) if is_late else ()
    pretrained_layers = _list_pretrained_norms(module, model) if follows_version_3(settings) else ()
    if not pretrained_layers:
        return StatisticsPlan(fixed_layers)
    # Fitting `Standardize` takes a varying number of rounds, and the round after the most of them surely trains.
    last_adapting_round = USUAL_ROUNDS if list_scaling_layers(model.tensors) else 0
    if not is_late and round_ > last_adapting_round:
        fixed_layers = pretrained_layers
    return StatisticsPlan(fixed_layers, _WARMUP_STEPS, _PRETRAINED_FACTOR)


def _list_norms(module: Module) -> tuple[Module, ...]:
    """Return the layers of batch normalisation that store statistics."""
    return tuple(layer for layer in module.modules() if is_batch_norm(layer) and layer.running_mean is not None)


def _list_pretrained_norms(module: Module, model: Layout) -> tuple[Module, ...]:
    """Return the layers of batch normalisation, if all are pretrained or frozen, and the study has automatic rates.

    One that directly follows a new layer is left out, because the scale of its inputs changes fast.
    """
    rates = read_tensor_rates(model.metadata)
    if rates is None:  # fixed statistics can ruin a model at a higher rate, which the user may have chosen
        return ()
    pretrained = {weight for name, weight in module.named_parameters() if name in rates.pretrained}

    def is_pretrained(layer: Module) -> bool:
        weights = list(layer.parameters(recurse=False))
        if not weights:  # it counts as the rest of the model does
            return bool(pretrained)
        return any(weight in pretrained or _is_frozen_after_training(weight) for weight in weights)

    norms = set(_list_norms(module))
    if not all(map(is_pretrained, norms)):  # a new decoder learns badly on fixed statistics, even the backbone's
        return ()
    layers = []
    follows_new_layer = False
    for layer in module.modules():
        if layer in norms and not follows_new_layer:
            layers.append(layer)
        matrices = [weight for weight in layer.parameters(recurse=False) if weight.ndim > 1]
        if matrices or layer in norms:
            follows_new_layer = any(weight.requires_grad and weight not in pretrained for weight in matrices)
    return tuple(layers)


def _is_frozen_after_training(weight: Tensor) -> bool:
    return not weight.requires_grad and bool(weight.min() < weight.max())  # a new layer has only ones, or only zeros
