"""Train the global model for one round at a client. `LocalTraining` calls this after it has loaded the task and data.

There are three ways to train: with example-level privacy, with the built-in trainer, or with the task's own train().
"""

import logging
from collections.abc import Iterable, Mapping, Sized
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Any, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.client.assignment import Assignment
from fedbucket.client.checkpoints import Checkpointer
from fedbucket.client.device import find_unverified_device
from fedbucket.client.heap import trim_heap
from fedbucket.client.privacy.disposable import Disposable
from fedbucket.client.privacy.mechanisms import Difference, Mechanism
from fedbucket.client.privacy.noise import NoiseSource
from fedbucket.client.update import Learned
from fedbucket.learners.ranks import Ranks
from fedbucket.networks.pytorch.accumulation import limit_micro_batch
from fedbucket.networks.pytorch.checks.broadcast_check import require_paired_loss
from fedbucket.networks.pytorch.checks.loss_checks import explaining_shapes
from fedbucket.networks.pytorch.checks.model_checks import is_finite
from fedbucket.networks.pytorch.checks.state_probe import StateProbe, is_probed_in_rehearsal
from fedbucket.networks.pytorch.devices import has_float64
from fedbucket.networks.pytorch.distributed.rank_messages import describe_setup
from fedbucket.networks.pytorch.distributed.rank_sums import DividedSums
from fedbucket.networks.pytorch.exact_scales import average_statistics
from fedbucket.networks.pytorch.fixed_statistics import plan_statistics, replace_statistics
from fedbucket.networks.pytorch.frozen_weights import watch_frozen
from fedbucket.networks.pytorch.lookup_tables import find_lookup_tables
from fedbucket.networks.pytorch.master_weights import is_16_bit
from fedbucket.networks.pytorch.model_building import GlobalModels
from fedbucket.networks.pytorch.moment_weights import compute_moment_weights
from fedbucket.networks.pytorch.per_example.non_raising import nan_instead_of_errors
from fedbucket.networks.pytorch.per_example.path_choice import OwnModel
from fedbucket.networks.pytorch.per_example.supported_layers import start_training
from fedbucket.networks.pytorch.privacy.batch_norm import hold_statistics
from fedbucket.networks.pytorch.privacy.level_plan import has_squared_error, start_predicting
from fedbucket.networks.pytorch.privacy.private_training import (
    Examples,
    check_model_for_privacy,
    digest_rows,
    private_rows,
    train_privately,
)
from fedbucket.networks.pytorch.rate_factors import choose_rate_factors
from fedbucket.networks.pytorch.scaling.placement import balance_targets
from fedbucket.networks.pytorch.shared_moments import choose_shared
from fedbucket.networks.pytorch.task import Task, seed_torch
from fedbucket.networks.pytorch.torch_internals import run_eagerly
from fedbucket.networks.pytorch.training import fit, seed_secretly
from fedbucket.networks.pytorch.weights import (
    find_ties,
    keep_values,
    list_floating,
    views_of,
)
from fedbucket.networks.tasks.code import derive_seed
from fedbucket.networks.tasks.local_rates import choose_damping, may_share_moments
from fedbucket.networks.tasks.site_steps import FINE_TUNING_STEPS, plan_site_steps
from fedbucket.protocol.added_scaling import ScaleQuery
from fedbucket.protocol.clipping import STATISTICS, has_moment_weights, read_input_query
from fedbucket.protocol.errors import UnsupportedModel
from fedbucket.protocol.level import Level
from fedbucket.protocol.moment_weights import allows_moment_weights
from fedbucket.protocol.settings import ClientSettings
from fedbucket.protocol.settings.private_score import count_training_rounds
from fedbucket.protocol.tuning_record import read_tensor_rates
from fedbucket.protocol.weights import layout

log = logging.getLogger(__name__)


class RoundTrainer:
    """Trains the global model of each round at one client.

    Args:
        normals: standard normals, for the noise of DP-SGD.
        uniforms: uniforms on [0, 1), for secret samples and for dropout.
        ranks: the other processes under torchrun, if any.
        is_rehearsal: whether the updates are never released, so that most rounds need no probe for hidden state.
    """

    def __init__(
        self,
        client: ClientSettings,
        models: GlobalModels,
        normals: NoiseSource,
        uniforms: NoiseSource,
        ranks: Ranks | None,
        is_rehearsal: bool = False,
    ) -> None:
        self._client = client
        self._models = models
        self._normals = normals
        self._uniforms = uniforms
        self._ranks = ranks
        self._is_rehearsal = is_rehearsal
        self._state_probe = StateProbe(client.device)
        self._has_reported_divergence = False
        self._has_reported_rounding = False
        self._has_reported_clipping = False

    def train(self, task: Task, source: str, dataset: Dataset[Any] | None, assignment: Assignment) -> Learned:
        """Return the round's update, without metrics. `dataset` is None if the task trains itself."""
        settings = assignment.settings
        mechanism = assignment.mechanism  # None without differential privacy
        # `own_model` is the model as the task built it, before the global weights were loaded.
        # Only example-level privacy needs it, and it is None otherwise.
        module, own_model = self._models.build(task, settings, assignment.model)
        balance_targets(task, module, self._client.device)
        self._warn_of_16_bit_study(module, assignment.model)

        # A changed task or row count invalidates the checkpoints.
        row_count = 0 if dataset is None else len(cast(Sized, dataset))
        checkpointer = assignment.checkpointer.with_identity(task_sha256=task.version, examples=str(row_count))
        if mechanism is not None:
            hold_statistics(module, settings.train.batch_norm, settings.strategy.pretrained)
            check_model_for_privacy(task, module, mechanism)

        # The caller refuses example-level privacy for a task that trains itself, so that unit always has a `dataset`.
        if dataset is not None and mechanism is not None and mechanism.privacy.unit == "example":
            with watch_frozen(task, module):  # raises TaskError if training changes a frozen weight
                difference = self._train_per_example(
                    task, module, own_model, dataset, mechanism, checkpointer, assignment
                )
            ties = find_ties(module)
            unverified_device = find_unverified_device(self._client.device)
            return Learned(Disposable(difference), tied=ties, unverified_device=unverified_device)
        query = read_input_query(settings, layout.layout_of(assignment.model))
        if dataset is not None and mechanism is None and isinstance(query, ScaleQuery):
            statistics = average_statistics(task, module, dataset, query, self._client.device)
            return Learned({STATISTICS: settings.train.learning_rate * statistics})
        return self._train_whole_update(task, module, source, dataset, assignment, checkpointer)

    def _train_per_example(
        self,
        task: Task,
        module: Module,
        own_model: OwnModel | None,
        dataset: Dataset[Any],
        mechanism: Mechanism,
        checkpointer: Checkpointer,
        assignment: Assignment,
    ) -> Difference:
        """Train with each example's contribution bounded, and return the change of the weights."""
        device = self._client.device
        micro_batch = self._client.micro_batch
        _check_private_device(device)
        start_training(module.to(device), private=True)
        level = assignment.clipping.query
        if isinstance(level, Level):
            if not has_squared_error(task, len(level.outputs), device):
                return _report_nothing(module, level)
            start_predicting(module)
        # Dropout and augmentation must not depend on a row's position. With a public seed, removing one row would
        # change the draws of all later rows in a known way. With a secret seed, each row gets independent, unknown
        # draws, whatever its position.
        seed_secretly(self._uniforms)

        with explaining_shapes(), task.blamed("training"):
            inputs, targets = private_rows(task, dataset, device, micro_batch)
            examples = Examples(
                inputs,
                targets,
                loss=task.loss,
                micro_batch=micro_batch,
                normals=self._normals,
                uniforms=self._uniforms,
                checkpointer=checkpointer,
                round=assignment.round,
                clipping=assignment.clipping,
                own_model=own_model,
            )
            if self._ranks is not None:
                rows_digest = digest_rows(inputs, targets)
                setup = describe_setup(task, module, micro_batch, rows_digest)
                distribute_sums = partial(DividedSums, self._ranks, module, setup)
                examples = replace(examples, distribute_sums=distribute_sums, sha256=rows_digest)
            if own_model is None or not self._needs_probe(task, module, assignment):
                return train_privately(mechanism, module, examples)
            with self._state_probe.watch(task, module, own_model, dataset):
                return train_privately(mechanism, module, examples)

    def _needs_probe(self, task: Task, module: Module, assignment: Assignment) -> bool:
        rounds = count_training_rounds(assignment.settings)
        if self._is_rehearsal:
            return is_probed_in_rehearsal(assignment.round, rounds)
        if not assignment.settings.is_external:  # all parties review a task, but nobody else reviews a site's script
            return False
        return self._state_probe.is_due(task, module, is_last_round=assignment.round >= rounds - 1)

    def _train_whole_update(
        self,
        task: Task,
        module: Module,
        source: str,
        dataset: Dataset[Any] | None,
        assignment: Assignment,
        checkpointer: Checkpointer,
    ) -> Learned:
        """Train without per-example clipping. Any privacy mechanism later protects the update as a whole."""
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
                exact_weights, denominators = self._fit(task, module, dataset, assignment, checkpointer, seed)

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

    def _fit(
        self,
        task: Task,
        module: Module,
        dataset: Dataset[Any],
        assignment: Assignment,
        checkpointer: Checkpointer,
        seed: int,
    ) -> tuple[dict[str, Tensor], dict[str, Tensor] | None]:
        """Train with the built-in trainer.

        Returns:
            The parameters before any rounding to 16 bits, and their denominators if the round has moment weights.
        """
        settings = assignment.settings
        model = layout.layout_of(assignment.model)
        statistics = plan_statistics(module, settings, model, assignment.round)
        min_steps = FINE_TUNING_STEPS if statistics.pretrained_layers else 1
        plan = plan_site_steps(settings, min_steps)[self._client.id]
        train_settings = settings.train.for_round(assignment.round, settings.rounds)
        site_rate = plan.rate_factor * train_settings.learning_rate
        train_settings = train_settings.model_copy(update={"learning_rate": site_rate})
        train_settings = limit_micro_batch(train_settings, self._client.micro_batch)
        device = self._client.device
        is_weighted = has_moment_weights(settings, model)
        may_be_weighted = allows_moment_weights(settings)
        shared = None
        with run_eagerly():  # these trials use hooks, and must give the same result at a site that compiles its model
            if assignment.is_first:
                require_paired_loss(task, module, dataset, device)
            lookup_tables = find_lookup_tables(task, module, dataset, device) if may_be_weighted else set()
            if _may_share_moments(assignment):
                shared = choose_shared(task, module, dataset, device)
            rates = choose_rate_factors(task, module, dataset, assignment, statistics.pretrained_layers, device, seed)
        exact_weights: dict[str, Tensor] = {}
        denominators: dict[str, Tensor] = {}
        with replace_statistics(statistics.measuring_layers, device):
            fit(
                task,
                module,
                dataset,
                train_settings,
                seed,
                train_settings.local_epochs,
                device,
                checkpointer,
                private=assignment.mechanism is not None,
                rate_factors=rates.factors,
                damping=0.0 if is_weighted else choose_damping(settings, assignment.round),
                undecayed=rates.undecayed,
                exact_weights=exact_weights,
                shared=shared,
                denominators=denominators if is_weighted else None,
                steps=plan.steps if may_be_weighted else None,
                statistics=statistics,
                centred=rates.centred,
            )
        if not is_weighted:
            return exact_weights, None
        return exact_weights, {name: value for name, value in denominators.items() if name not in lookup_tables}

    def _warn_of_divergence(self, module: Module, weights: Iterable[Tensor]) -> None:
        if self._has_reported_divergence or all(map(is_finite, weights)):
            return
        self._has_reported_divergence = True  # later rounds usually diverge too
        advice = "look for NaN in the data, or use a smaller train.learning_rate"
        if any(weight.dtype == torch.float16 for weight in module.parameters()):
            advice = f"float16 overflows above 65,504, so load the model in bfloat16 or float32. Otherwise, {advice}"
        log.warning("%s: training produced weights that are not finite: %s", self._client.id, advice)

    def _warn_of_16_bit_study(self, module: Module, model: bytes) -> None:
        """Warn once if the global model stores a trained weight in float16, as studies of earlier versions did."""
        if self._has_reported_rounding:
            return
        stored = layout.load(model)
        trained_names = [name for name, weight in module.named_parameters() if weight.requires_grad]
        if any(name in stored and stored[name].dtype == np.float16 for name in trained_names):
            self._has_reported_rounding = True
            log.warning(
                "%s: this study stores its weights in float16, which rounds small steps away: a new study stores "
                "them in float32",
                self._client.id,
            )


def _report_nothing(module: Module, level: Level) -> Difference:
    """Return a level round's update before noise, at a site whose loss does not aim at the mean."""
    zeros = {name: np.zeros(weight.shape) for name, weight in module.named_parameters() if weight.requires_grad}
    return zeros | {STATISTICS: np.zeros(level.size)}


def _may_share_moments(assignment: Assignment) -> bool:
    """Return whether the study's model may share second moments, as the coordinator found in model 0."""
    if not may_share_moments(assignment.settings):
        return False
    chosen = read_tensor_rates(layout.layout_of(assignment.model).metadata)
    return chosen is not None and chosen.shared_moments


def _check_private_device(device: str) -> None:
    """Refuse a device that cannot give example-level privacy, and warn of one that is not verified."""
    if not has_float64(device):
        raise UnsupportedModel(
            f'device: "{device}" lacks float64, in which gradients are clipped and summed; use "cpu"'
        )
    unverified_type = find_unverified_device(device)
    if unverified_type:
        log.warning(
            'device: on "%s" it is not verified that a row\'s rounding is independent of the other rows, which '
            'unit "example" assumes; test it (python -m tests.places --device %s, in a checkout), or use "cpu"',
            unverified_type,
            device,
        )
