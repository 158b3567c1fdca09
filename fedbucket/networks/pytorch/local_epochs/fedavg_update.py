"""A site's update in FedAvg (McMahan et al. 2017): epochs of mini-batch steps from the global model.

Nothing is clipped per example. Any privacy mechanism later protects the update as a whole.
"""

import logging
from collections.abc import Iterable, Mapping
from contextlib import nullcontext
from dataclasses import replace
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.client.assignment import Assignment
from fedbucket.client.heap import trim_heap
from fedbucket.client.privacy.disposable import Disposable
from fedbucket.client.privacy.mechanisms import Difference
from fedbucket.client.update import Learned
from fedbucket.networks.pytorch.checks.broadcast_check import require_paired_loss
from fedbucket.networks.pytorch.checks.model_checks import is_finite
from fedbucket.networks.pytorch.local_epochs.accumulation import limit_micro_batch
from fedbucket.networks.pytorch.local_epochs.fixed_statistics import plan_statistics, replace_statistics
from fedbucket.networks.pytorch.local_epochs.gradient_descent import (
    EpochPlan,
    fit,
    list_denominators,
    list_exact_weights,
)
from fedbucket.networks.pytorch.local_epochs.lookup_tables import find_lookup_tables
from fedbucket.networks.pytorch.local_epochs.moment_weights import compute_moment_weights
from fedbucket.networks.pytorch.local_epochs.rate_factors import choose_rate_factors
from fedbucket.networks.pytorch.local_epochs.shared_moments import choose_shared
from fedbucket.networks.pytorch.model_weights.frozen_weights import watch_frozen
from fedbucket.networks.pytorch.model_weights.master_weights import is_16_bit
from fedbucket.networks.pytorch.model_weights.weights import (
    find_ties,
    keep_values,
    list_floating,
    views_of,
)
from fedbucket.networks.pytorch.per_example.non_raising import nan_instead_of_errors
from fedbucket.networks.pytorch.torch_internals import run_eagerly
from fedbucket.networks.pytorch.user_task.task import Task, seed_torch
from fedbucket.networks.tasks.code import derive_seed
from fedbucket.networks.tasks.local_rates import choose_damping, may_share_moments
from fedbucket.networks.tasks.site_steps import FINE_TUNING_STEPS, plan_site_steps
from fedbucket.protocol.clipping import (
    has_moment_weights,
)
from fedbucket.protocol.moment_weights import allows_moment_weights
from fedbucket.protocol.settings import ClientSettings
from fedbucket.protocol.tuning_record import read_tensor_rates
from fedbucket.protocol.weights import layout

log = logging.getLogger(__name__)


class LocalEpochs:
    """Computes one client's updates, and logs each of its warnings once."""

    def __init__(self, client: ClientSettings) -> None:
        self._client = client
        self._has_reported_divergence = False
        self._has_reported_clipping = False

    def train(
        self, task: Task, module: Module, source: str, dataset: Dataset[Any] | None, assignment: Assignment
    ) -> Learned:
        """Train `module`, which holds the global model, and return the update. Without a `dataset`, the task trains."""
        settings = assignment.settings
        is_private = assignment.mechanism is not None
        # A 16-bit module has rounded the global model. Sending only the change keeps the digits that it has lost.
        has_16_bits = any(map(is_16_bit, list_floating(module).values()))
        sends_difference = is_private or settings.secure_aggregation is not None or has_16_bits
        # List the names now, because a task's own train() may freeze weights.
        trained_names = [name for name, parameter in module.named_parameters() if parameter.requires_grad]
        floating_names = list(list_floating(module))
        before = keep_values(list_floating(module), assignment.model) if sends_difference else {}

        seed = derive_seed(settings.train.seed, self._client.id, assignment.round)
        # Under DP, the data must not be able to raise an error, because the parent would notice the missing update.
        error_handling = nan_instead_of_errors() if is_private else nullcontext()
        exact_weights: dict[str, Tensor] = {}
        denominators: dict[str, Tensor] | None = None
        with watch_frozen(task, module), error_handling:
            if dataset is None:
                seed_torch(seed)
                task.train(module, source, assignment.round)
            else:
                exact_weights, denominators = self._fit(task, module, dataset, assignment, seed)

        trim_heap(len(assignment.model))  # the optimizer's state and the activations
        state = module.state_dict() | exact_weights
        after = views_of({name: state[name] for name in floating_names})
        self._warn_of_divergence(module, (state[name] for name in floating_names))
        difference = {name: np.subtract(after[name], weights, dtype=np.float64) for name, weights in before.items()}
        if is_private:
            # Leave out untrained tensors: adding noise would corrupt them without protecting anything.
            return Learned(Disposable({name: difference[name] for name in trained_names}), tied=find_ties(module))
        learned = Learned(Disposable(difference), weights={} if sends_difference else after)
        if denominators is None:
            return learned
        return replace(learned, moment_weights=self._find_moment_weights(denominators, difference, assignment))

    def _fit(
        self, task: Task, module: Module, dataset: Dataset[Any], assignment: Assignment, seed: int
    ) -> tuple[dict[str, Tensor], dict[str, Tensor] | None]:
        """Train with the built-in trainer.

        Returns:
            The parameters before any rounding to 16 bits, and their denominators if the round has moment weights.
        """
        settings = assignment.settings
        device = self._client.device
        model = layout.layout_of(assignment.model)
        statistics = plan_statistics(module, settings, model, assignment.round)
        min_steps = FINE_TUNING_STEPS if statistics.pretrained_layers else 1
        site_steps = plan_site_steps(settings, min_steps)[self._client.id]
        train = settings.train.for_round(assignment.round, settings.rounds)
        train = train.model_copy(update={"learning_rate": site_steps.rate_factor * train.learning_rate})
        train = limit_micro_batch(train, self._client.micro_batch)

        is_weighted = has_moment_weights(settings, model)
        may_be_weighted = allows_moment_weights(settings)
        with run_eagerly():  # these trials use hooks, and must give the same result at a site that compiles its model
            if assignment.is_first:
                require_paired_loss(task, module, dataset, device)
            lookup_tables = find_lookup_tables(task, module, dataset, device) if may_be_weighted else set()
            shared = choose_shared(task, module, dataset, device) if _may_share_moments(assignment) else None
            rates = choose_rate_factors(task, module, dataset, assignment, statistics.pretrained_layers, device, seed)
        plan = EpochPlan(
            is_private=assignment.mechanism is not None,
            steps=site_steps.steps if may_be_weighted else None,
            statistics=statistics,
            rates=rates,
            damping=0.0 if is_weighted else choose_damping(settings, assignment.round),
            shared=shared,
        )

        with replace_statistics(statistics.measuring_layers, device):
            fitted = fit(task, module, dataset, train, seed, train.local_epochs, device, assignment.checkpointer, plan)
        exact_weights = list_exact_weights(module, fitted.optimizer)
        if not is_weighted:
            return exact_weights, None
        denominators = list_denominators(module, fitted.optimizer)
        return exact_weights, {name: value for name, value in denominators.items() if name not in lookup_tables}

    def _find_moment_weights(
        self, denominators: Mapping[str, Tensor], difference: Difference, assignment: Assignment
    ) -> NDArray[np.float32]:
        """Return the update's s, and warn once if most of it does not fit the format."""
        model = layout.layout_of(assignment.model)
        moment_weights = compute_moment_weights(denominators, difference, assignment.settings, model)
        warning = moment_weights.describe_clipping()
        if warning and not self._has_reported_clipping:
            self._has_reported_clipping = True
            log.warning("%s: %s", self._client.id, warning)
        return moment_weights.values

    def _warn_of_divergence(self, module: Module, weights: Iterable[Tensor]) -> None:
        if self._has_reported_divergence or all(map(is_finite, weights)):
            return
        self._has_reported_divergence = True  # later rounds usually diverge too
        advice = "look for NaN in the data, or use a smaller train.learning_rate"
        if any(weight.dtype == torch.float16 for weight in module.parameters()):
            advice = f"float16 overflows above 65,504, so load the model in bfloat16 or float32. Otherwise, {advice}"
        log.warning("%s: training produced weights that are not finite: %s", self._client.id, advice)


def _may_share_moments(assignment: Assignment) -> bool:
    """Return whether the study's model may share second moments, as the coordinator found in model 0."""
    if not may_share_moments(assignment.settings):
        return False
    chosen = read_tensor_rates(layout.layout_of(assignment.model).metadata)
    return chosen is not None and chosen.shared_moments
