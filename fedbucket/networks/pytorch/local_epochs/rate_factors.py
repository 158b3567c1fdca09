"""Turn a study's automatic rates (`train.auto_rates`) into each parameter's factor on the rate of a site's round."""

from collections.abc import Sequence
from typing import Any, NamedTuple

from torch import Tensor
from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.client.assignment import Assignment
from fedbucket.networks.pytorch.local_epochs.relative_rates import choose_relative_rates, find_normalised_weights
from fedbucket.networks.pytorch.local_epochs.sparse_inputs import choose_sparse_factor
from fedbucket.networks.pytorch.local_epochs.target_scale import adapt_output_layer
from fedbucket.networks.pytorch.user_task.task import Task, seed_torch
from fedbucket.networks.tasks.local_rates import choose_relative_rate, chooses_local_rates
from fedbucket.protocol.moment_weights import allows_moment_weights
from fedbucket.protocol.scales import USUAL_ROUNDS
from fedbucket.protocol.tuning_record import read_tensor_rates
from fedbucket.protocol.weights import layout


class RateFactors(NamedTuple):
    """The arguments `rate_factors`, `undecayed` and `centred` of `LocalOptimizer`."""

    factors: Sequence[float | Tensor] | None = None
    undecayed: tuple[int, ...] = ()
    centred: tuple[int, ...] = ()


def choose_rate_factors(
    task: Task,
    module: Module,
    dataset: Dataset[Any],
    assignment: Assignment,
    pretrained_norms: Sequence[Module],
    device: str,
    seed: int,
) -> RateFactors:
    """Return the factors on `train.learning_rate`. A regression's bias may be moved."""
    settings = assignment.settings
    recorded = read_tensor_rates(layout.layout_of(assignment.model).metadata) if chooses_local_rates(settings) else None
    if recorded is None:
        return RateFactors()
    default = settings.train.learning_rate
    normalised = find_normalised_weights(task, module, dataset, pretrained_norms, device)
    relative = choose_relative_rates(module, pretrained_norms, normalised, recorded, choose_relative_rate(settings))
    rates = recorded.rates | relative.rates
    names = [name for name, _ in module.named_parameters()]
    factors = [rates.get(name, default) / default for name in names]
    centred = tuple(index for index, name in enumerate(names) if name in relative.centred)

    seed_torch(seed)  # a resumed round must find the same scale, also if the examples are augmented
    is_early = assignment.round <= USUAL_ROUNDS  # those before may have fitted `Standardize`
    if allows_moment_weights(settings):
        sparse_factor = choose_sparse_factor(task, module, dataset, device)
        factors = [sparse_factor * factor for factor in factors]
    scale = adapt_output_layer(task, module, dataset, device, may_centre=is_early)
    if scale is None:
        return RateFactors(factors, centred=centred)
    return RateFactors(scale.multiply(factors), scale.indices, centred)
