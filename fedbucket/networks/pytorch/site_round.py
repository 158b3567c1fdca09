"""A client's round with a PyTorch task: load the task and its data, evaluate the global model, and train it.

With example-level privacy, training is `privacy.one_step` or `privacy.dp_sgd`. Otherwise, it is FedAvg's local epochs
or the task's own train() (`local_epochs.fedavg_update`).
"""

import logging
from collections.abc import Sized
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import numpy as np
from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.client.assignment import Assignment
from fedbucket.client.consent import require_agreement
from fedbucket.client.device import check_device, find_unverified_device
from fedbucket.client.preflight import PreflightResult
from fedbucket.client.privacy.disposable import Disposable
from fedbucket.client.privacy.mechanisms import Difference, Mechanism
from fedbucket.client.privacy.noise import NoiseSource
from fedbucket.client.update import Learned
from fedbucket.learners.built_in import task_file
from fedbucket.learners.ranks import Ranks
from fedbucket.networks.pytorch.checks.data_checks import describe_mismatch
from fedbucket.networks.pytorch.checks.examples import NoExamples, list_data_warnings
from fedbucket.networks.pytorch.checks.model_checks import check_custom_training_allowed, check_declared_rows
from fedbucket.networks.pytorch.checks.preflight import check_task
from fedbucket.networks.pytorch.checks.site_checks import check_site
from fedbucket.networks.pytorch.distributed.rank_sums import open_round
from fedbucket.networks.pytorch.local_epochs.fedavg_update import LocalEpochs
from fedbucket.networks.pytorch.model_weights.frozen_weights import watch_frozen
from fedbucket.networks.pytorch.model_weights.model_building import GlobalModels
from fedbucket.networks.pytorch.model_weights.weights import (
    find_ties,
)
from fedbucket.networks.pytorch.per_example.path_choice import OwnModel
from fedbucket.networks.pytorch.per_example.supported_layers import (
    start_training,
)
from fedbucket.networks.pytorch.preparation.model_comparison import ModelComparison
from fedbucket.networks.pytorch.privacy.batch_norm import hold_statistics
from fedbucket.networks.pytorch.privacy.level_plan import has_squared_error, start_predicting
from fedbucket.networks.pytorch.privacy.methods import check_model_for_privacy, find_method
from fedbucket.networks.pytorch.privacy.safeguards import Safeguards, check_private_device
from fedbucket.networks.pytorch.private_score.site_scorer import SiteScorer
from fedbucket.networks.pytorch.scaling.exact_scales import average_statistics
from fedbucket.networks.pytorch.scaling.placement import balance_targets
from fedbucket.networks.pytorch.shared_metrics import evaluate_global_model
from fedbucket.networks.pytorch.user_task.script_modes import find_default_device
from fedbucket.networks.pytorch.user_task.site_data import SiteData
from fedbucket.networks.pytorch.user_task.task import Load, Task, load_task, take_first
from fedbucket.protocol.added_scaling import ScaleQuery
from fedbucket.protocol.clipping import (
    STATISTICS,
    read_input_query,
)
from fedbucket.protocol.errors import TaskError, UnsupportedModel
from fedbucket.protocol.level import Level
from fedbucket.protocol.settings import Agreement, ClientSettings, FederationSettings
from fedbucket.protocol.weights import layout
from fedbucket.tables.formats.sources import require_made_up_rows

log = logging.getLogger(__name__)


class LocalTraining:
    """Trains a client's task on its data. It implements `Learn`, the function that a client calls in each round.

    Args:
        settings: the client's settings.
        folder: the folder that the paths of the task and the data are relative to.
        normals: noise for DP-SGD; `client.privacy.noise.system_normals` in production.
        uniforms: the draws for DP-SGD's samples and dropout; `client.privacy.noise.system_uniforms` in production.
        cache: the folder for data that are downloaded from a bucket.
        load: returns the task at a path, for the agreed [table].
        cache_bytes: the maximum size in bytes of a data set that is cached between rounds; 0 if the data may change.
        logs_data_warnings: whether to check the data, and log warnings, before the first training for a federation.
        ranks: the other processes under torchrun. Pass them only if the federation sums clipped gradients.
        is_rehearsal: whether the updates are never released. It must not depend on anything that the parent sends.
        comparison: compares the examples with the global model in a few rounds, once the update is computed.
    """

    def __init__(
        self,
        settings: ClientSettings,
        folder: Path,
        normals: NoiseSource,
        uniforms: NoiseSource,
        cache: Path | None = None,
        load: Load = load_task,
        cache_bytes: int = 0,
        logs_data_warnings: bool = False,
        ranks: Ranks | None = None,
        is_rehearsal: bool = False,
        comparison: ModelComparison | None = None,
    ) -> None:
        self._comparison = comparison
        self._client = settings
        self._folder = folder
        self._uniforms = uniforms
        self._load = load
        self._ranks = ranks
        self._logs_data_warnings = logs_data_warnings
        self._checked_federations: set[str] = set()
        self._tasks: dict[tuple[str, str], Task] = {}
        self._models = GlobalModels()
        self._data = SiteData(settings, folder, download_folder=cache, cache_bytes=cache_bytes)
        self._scorer = SiteScorer(settings, self._models, uniforms)
        self._safeguards = Safeguards(settings, normals, uniforms, ranks, is_rehearsal)
        self._local_epochs = LocalEpochs(settings)
        self._has_reported_rounding = False

    def __call__(self, assignment: Assignment, /) -> Learned:
        """Train the global model, or resume from a checkpoint, and return the update.

        Raises:
            TaskError: the task failed.
            InvalidTensorFile: the model holds values that are not finite.
            UnsupportedModel: the privacy guarantee would not hold for the task's model.
            TrainingPaused, RoundClosed: from `assignment.checkpointer`.
        """
        task = self._get_task(assignment.agreement, assignment.settings)
        source = self._find_source(assignment.settings)
        if task.trains_itself:  # it defines train(), which reads the data itself
            return self._evaluate_and_train(task, source, dataset=None, assignment=assignment)
        if self._ranks is None or assignment.is_scoring:  # this process works alone
            return self._learn_from_examples(task, source, assignment)
        # Within this block, the other processes hold the task, the rows and the global model too.
        with open_round(self._ranks, assignment, self._client.table_name, source):
            return self._learn_from_examples(task, source, assignment)

    def run_preflight(self, settings: FederationSettings) -> PreflightResult:
        """Run the preflight checks.

        Raises:
            SettingsError: there is no such device.
            TaskError: the task, its data or its model could not be trained on.
        """
        check_device(self._client.device, self._client.id)
        task = self._get_task(require_agreement(self._client, settings.name), settings)
        source = self._find_source(settings)
        check_custom_training_allowed(task, settings)
        examples = None
        if not task.trains_itself:
            examples = self._data.load_examples(task, source, settings)
        result = check_site(task, source, examples, settings, self._client)
        if examples is None:
            return result
        return result._replace(notes=[*result.notes, *self._scorer.check(task, source, examples, settings)])

    def _find_source(self, settings: FederationSettings) -> str:
        source = self._data.find_source()
        if settings.has_made_up_rows:  # a task may read the file by itself
            require_made_up_rows(source)
        return source

    def _learn_from_examples(self, task: Task, source: str, assignment: Assignment) -> Learned:
        """Load the examples and train on them. If training fails, add a diagnosis of the data to the error."""
        examples = self._data.load_examples(task, source, assignment.settings)
        declared = assignment.settings.declared(self._client.id)
        check_declared_rows(task, len(cast(Sized, examples)), assignment.settings, self._client.id)
        if self._logs_data_warnings:
            self._log_data_warnings(task, source, examples, assignment)
        if assignment.is_first:  # the parent chooses which kind of round that is
            for note in self._scorer.check(task, source, examples, assignment.settings):
                log.warning("%s: %s", self._client.id, note)

        dataset = take_first(examples, declared.examples)  # at most the number that the client has declared
        try:
            return self._evaluate_and_train(task, source, dataset, assignment)
        except UnsupportedModel:  # a subclass of TaskError, which is passed on without a diagnosis
            raise
        except TaskError as error:
            with suppress(RuntimeError):  # after one GPU error, all GPU calls fail, so the diagnosis may fail too
                mismatch = describe_mismatch(task, task.model(seed=0), dataset, self._client.device, failed=True)
                if mismatch:
                    raise TaskError(f"{mismatch}\n({error})") from error
            raise

    def _log_data_warnings(self, task: Task, source: str, examples: Dataset[Any], assignment: Assignment) -> None:
        """Check the data once per federation in this process, and the task only in the client's first round."""
        settings = assignment.settings
        if settings.name not in self._checked_federations:
            declared = settings.declared(self._client.id)
            for note in list_data_warnings(task, source, examples, settings, declared):
                log.warning("%s: %s", self._client.id, note)
            # Record this only after the checks have passed, so that a failing check raises again at every attempt.
            self._checked_federations.add(settings.name)
        if assignment.is_first:
            for note in check_task(task, examples, settings, self._client.device):
                log.warning("%s: %s", self._client.id, note)

    def _evaluate_and_train(
        self, task: Task, source: str, dataset: Dataset[Any] | None, assignment: Assignment
    ) -> Learned:
        check_custom_training_allowed(task, assignment.settings)
        # Evaluation and training each build and drop their own module, so the frozen weights are in memory only once.
        metrics, correct_predictions = evaluate_global_model(
            task, source, assignment, self._client, self._models, self._uniforms
        )
        if dataset is not None and assignment.is_scoring:
            learned = self._scorer.answer(task, source, dataset, assignment)
        else:
            learned = self._train(task, source, dataset, assignment)
        if isinstance(dataset, NoExamples) and not assignment.settings.protects_examples:
            # Training in batches has no slots. It still ran, so that it refuses the same models as with real rows.
            no_change = {name: np.zeros_like(change) for name, change in learned.difference.items()}
            learned = replace(learned, difference=Disposable(no_change))
        if self._comparison is not None and not isinstance(dataset, NoExamples):
            self._comparison.run_if_due(task, source, dataset, assignment, self._client)
        return replace(learned, metrics=metrics, correct=correct_predictions)

    def _train(self, task: Task, source: str, dataset: Dataset[Any] | None, assignment: Assignment) -> Learned:
        """Return the round's update, without metrics. `dataset` is None if the task trains itself."""
        settings = assignment.settings
        device = self._client.device
        mechanism = assignment.mechanism  # None without differential privacy
        # `own_model` is the model as the task built it, before the global weights were loaded.
        # Only example-level privacy needs it, and it is None otherwise.
        module, own_model = self._models.build(task, settings, assignment.model)
        balance_targets(task, module, device)
        self._warn_of_16_bit_study(module, assignment.model)

        # A changed task or row count invalidates the checkpoints.
        row_count = 0 if dataset is None else len(cast(Sized, dataset))
        checkpointer = assignment.checkpointer.with_identity(task_sha256=task.version, examples=str(row_count))
        assignment = replace(assignment, checkpointer=checkpointer)
        if mechanism is not None:
            hold_statistics(module, settings.train.batch_norm, settings.strategy.pretrained)
            check_model_for_privacy(task, module, mechanism)

        # The caller refuses example-level privacy for a task that trains itself, so that unit always has a `dataset`.
        if dataset is not None and mechanism is not None and mechanism.privacy.unit == "example":
            with watch_frozen(task, module):  # raises TaskError if training changes a frozen weight
                difference = self._train_per_example(task, module, own_model, dataset, mechanism, assignment)
            ties = find_ties(module)
            return Learned(Disposable(difference), tied=ties, unverified_device=find_unverified_device(device))
        query = read_input_query(settings, layout.layout_of(assignment.model))
        if dataset is not None and mechanism is None and isinstance(query, ScaleQuery):
            statistics = average_statistics(task, module, dataset, query, device)
            return Learned({STATISTICS: settings.train.learning_rate * statistics})
        return self._local_epochs.train(task, module, source, dataset, assignment)

    def _train_per_example(
        self,
        task: Task,
        module: Module,
        own_model: OwnModel | None,
        dataset: Dataset[Any],
        mechanism: Mechanism,
        assignment: Assignment,
    ) -> Difference:
        """Train with each example's contribution bounded, and return the change of the weights."""
        device = self._client.device
        check_private_device(device)
        start_training(module.to(device), private=True)
        level = assignment.clipping.query
        if isinstance(level, Level):
            if not has_squared_error(task, len(level.outputs), device):
                return _report_nothing(module, level)
            start_predicting(module)
        train = find_method(mechanism)  # from `privacy.one_step` or `privacy.dp_sgd`
        with self._safeguards.open_examples(task, module, own_model, dataset, assignment) as examples:
            return train(mechanism, module, examples)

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

    def _get_task(self, agreement: Agreement, settings: FederationSettings) -> Task:
        key = (settings.name, agreement.task)
        if key not in self._tasks:
            self._tasks[key] = self._load(task_file(self._folder, agreement.task), settings.table)
        task = self._tasks[key]
        default_device = find_default_device()
        if default_device.type != "cpu" and not task.trains_itself:
            raise TaskError(
                f'{task.path}: torch\'s default device is "{default_device}", expected the CPU: remove '
                "torch.set_default_device(), and set `device` in client.toml instead; nothing was charged"
            )
        return task


def _report_nothing(module: Module, level: Level) -> Difference:
    """Return a level round's update before noise, at a site whose loss does not aim at the mean."""
    zeros = {name: np.zeros(weight.shape) for name, weight in module.named_parameters() if weight.requires_grad}
    return zeros | {STATISTICS: np.zeros(level.size)}
