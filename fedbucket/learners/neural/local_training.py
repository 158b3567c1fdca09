"""One round of local training, and the first model."""

import logging
from collections.abc import Callable, Iterable, Mapping, Sized
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, cast

import numpy as np
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.client.assignment import Assignment
from fedbucket.client.checkpoints import Checkpointer
from fedbucket.client.consent import agreed
from fedbucket.client.data import client_source
from fedbucket.client.device import check_device, unshown
from fedbucket.client.preflight import PreflightResult
from fedbucket.client.privacy.mechanisms import Difference, Mechanism, mechanism_of
from fedbucket.client.privacy.noise import Source
from fedbucket.client.update import Learned
from fedbucket.learners.built_in import task_file
from fedbucket.learners.neural.accumulation import limit_micro_batch
from fedbucket.learners.neural.checks.data_checks import misfit
from fedbucket.learners.neural.checks.examples import NoExamples, notes, refuse_leaking_split, training_data
from fedbucket.learners.neural.checks.model_checks import (
    drop_undefined_metrics,
    is_finite,
    refuse_non_finite_weights,
    refuse_rows_out_of_sight,
    refuse_undeclared_rows,
    refuse_unfit_metrics,
)
from fedbucket.learners.neural.checks.preflight import check_order, check_own_training, check_rows, check_task
from fedbucket.learners.neural.data.batches import in_memory
from fedbucket.learners.neural.distributed.rank_messages import describe_setup
from fedbucket.learners.neural.distributed.rank_sums import DividedSums, open_round
from fedbucket.learners.neural.frozen_weights import base_of, digest_of, frozen, watch_frozen
from fedbucket.learners.neural.model_building import GlobalModels
from fedbucket.learners.neural.peft.peft_export import warn_of_failing_export
from fedbucket.learners.neural.peft.peft_models import has_adapter
from fedbucket.learners.neural.per_example.non_raising import quietly
from fedbucket.learners.neural.per_example.path_choice import OwnModel
from fedbucket.learners.neural.per_example.slots import enough_slots, random_slots
from fedbucket.learners.neural.per_example.supported_layers import start_training
from fedbucket.learners.neural.privacy.batch_norm import convert_batch_norms, hold_statistics
from fedbucket.learners.neural.privacy.correct_count import count_correct
from fedbucket.learners.neural.privacy.derived_buffers import list_spectral_vectors
from fedbucket.learners.neural.privacy.private_training import (
    Examples,
    digest_rows,
    private_rows,
    refuse_unfit_model,
    train_privately,
)
from fedbucket.learners.neural.task import Load, Task, first, load_task, seed_torch
from fedbucket.learners.neural.tensor_digests import checksum_of
from fedbucket.learners.neural.training import derive_seed, evaluate, fit, seed_secretly
from fedbucket.learners.neural.weights import (
    arrays_of,
    fitted,
    floating,
    refuse_changed_base,
    tied,
    views_of,
)
from fedbucket.learners.ranks import Ranks
from fedbucket.learners.tasks.tensor_roles import list_declared_untrained
from fedbucket.protocol.errors import TaskError, UnsupportedModel
from fedbucket.protocol.public import BASE, name_buffers
from fedbucket.protocol.records import Metrics
from fedbucket.protocol.settings import Agreement, ClientSettings, FederationSettings
from fedbucket.protocol.weights import layout

log = logging.getLogger(__name__)


def initial_model(
    task: Task,
    settings: FederationSettings,
    given: Mapping[str, NDArray[Any]] | None = None,
    load: Callable[[Module], object] | None = None,
) -> bytes:
    """Return global model 0: the task's model, initialised from the seed in the settings, or with the weights `given`.

    Args:
        load: puts the initial weights into the module, instead of `given`.

    Raises:
        InvalidTensorFile: a weight is not finite.
        TaskError: the given weights are those of another model.
        UnsupportedModel: clients would refuse to train this model, and a federation keeps the model that it began with.
    """
    seed = settings.train.seed
    module = task.model(derive_seed(seed, "initial weights"))
    base = base_of(task, module, derive_seed(seed, "other weights"))
    metadata = {"federation": settings.name, "round": "0"} | ({BASE: digest_of(base)} if base else {})
    if load is not None:
        before = {name: checksum_of(tensor) for name, tensor in base.items()}
        load(module)
        after = frozen(module)
        refuse_changed_base(task.path, [name for name in base if checksum_of(after[name]) != before[name]])
    if given is not None:
        fitted(module, given, task.path, base)
    left_out = set(base)
    mechanism = mechanism_of(settings, settings.roster[0])
    if mechanism is not None:
        convert_batch_norms(module, settings.train.batch_norm)
        refuse_unfit_model(task, module, mechanism)
        left_out |= list_spectral_vectors(module)  # no round would update them, and stale ones give a wrong model
    refuse_non_finite_weights(module)
    weights = views_of({name: tensor for name, tensor in module.state_dict().items() if name not in left_out})
    buffers = floating(module).keys() - dict(module.named_parameters(remove_duplicate=False)).keys() - left_out
    buffers |= list_declared_untrained(settings, weights)
    return layout.dump(weights, metadata | name_buffers(settings, buffers))


class LocalTraining:
    """A client's `Learn`: its task, on its data.

    Args:
        settings: the client's own.
        folder: what the task's and the data's paths are relative to.
        normals: noise for DP-SGD; `client.privacy.noise.system_normals` in production.
        uniforms: for the samples of DP-SGD and for dropout; `client.privacy.noise.system_uniforms` in production.
        cache: a folder for data that lie in a bucket.
        load: returns the task of a path, for the agreed [table].
        keeps: bytes of examples that stay in memory from round to round; 0 where data may change between two rounds.
        tells: whether it looks, before its first training for a federation, at what the client's people should know of
            their data.
        ranks: the other processes under torchrun, for a federation of which `sums_clipped_gradients` holds.
    """

    def __init__(
        self,
        settings: ClientSettings,
        folder: Path,
        normals: Source,
        uniforms: Source,
        cache: Path | None = None,
        load: Load = load_task,
        keeps: int = 0,
        tells: bool = False,
        ranks: Ranks | None = None,
    ) -> None:
        self._tells = tells
        self._told: set[str] = set()
        self._diverged = False
        self._settings = settings
        self._cache = cache
        self._folder = folder
        self._normals = normals
        self._uniforms = uniforms
        self._load = load
        self._tasks: dict[tuple[str, str], Task] = {}
        self._models = GlobalModels()
        self._ranks = ranks
        self._keeps = keeps
        self._kept: dict[str, Dataset[Any]] = {}

    def __call__(self, assignment: Assignment, /) -> Learned:
        """Train from the assignment's model, or go on where it was saved, and return what came of it.

        Raises:
            TaskError: the task failed.
            InvalidTensorFile: the model holds values that are not finite.
            UnsupportedModel: the mechanism has no proof for the task's model.
            TrainingPaused, RoundClosed: from `assignment.saves`.
        """
        task = self._task(assignment.agreement, assignment.settings)
        source = self._source()
        if task.trains_itself:
            return self._learn(task, source, None, assignment)
        if self._ranks is None:
            return self._learn_from_examples(task, source, assignment)
        with open_round(self._ranks, assignment, self._settings.table_name, source):
            return self._learn_from_examples(task, source, assignment)

    def _learn_from_examples(self, task: Task, source: str, assignment: Assignment) -> Learned:
        everything = self._everything(task, source, assignment.settings)
        declared = assignment.settings.declared(self._settings.id)
        refuse_undeclared_rows(task, len(cast(Sized, everything)), assignment.settings, self._settings.id)
        if self._tells and assignment.settings.name not in self._told:
            for note in notes(task, source, everything, assignment.settings, declared):
                log.warning("%s: %s", self._settings.id, note)
            self._told.add(assignment.settings.name)  # and not before: what is refused is refused at every try
        if self._tells and assignment.is_first:
            for note in check_task(task, everything, assignment.settings, self._settings.device):
                log.warning("%s: %s", self._settings.id, note)
        dataset = first(everything, declared.examples)
        try:
            return self._learn(task, source, dataset, assignment)
        except UnsupportedModel:
            raise
        except TaskError as error:
            with suppress(RuntimeError):  # a GPU that has failed once fails at everything that follows
                told = misfit(task, task.model(0), dataset, self._settings.device, failed=True)
                if told:
                    raise TaskError(f"{told}\n({error})") from error
            raise

    def look(self, settings: FederationSettings) -> PreflightResult:
        """Look before anything begins.

        Raises:
            SettingsError: there is no such device.
            TaskError: the task, its data or its model could not be trained on.
        """
        check_device(self._settings.device, self._settings.id)
        task = self._task(agreed(self._settings, settings.name), settings)
        source = self._source()
        refuse_rows_out_of_sight(task, settings)
        if task.trains_itself:
            everything = None
        else:
            everything = self._everything(task, source, settings)
        if everything is not None:
            check_order(task, everything, settings, self._settings.device)
        module = task.model(0)
        shapes = {name: tuple(tensor.shape) for name, tensor in module.state_dict().items()}
        base = digest_of(still) if (still := frozen(module)) else None  # before rows go through it, and may change it
        found = [] if everything is None else self._look_at_rows(task, module, source, everything, settings)
        is_adapted = has_adapter(module)
        del module, still  # the other checks build their own, and a base may be large
        if everything is None:
            found += check_own_training(task, source, settings)
        else:
            found += self._try_training(task, everything, settings)
        if is_adapted:
            found += warn_of_failing_export(task, settings.train.batch_norm if settings.guarantee else None)
        return PreflightResult(found, shapes, base)

    def _look_at_rows(
        self, task: Task, module: Module, source: str, everything: Dataset[Any], settings: FederationSettings
    ) -> list[str]:
        told = misfit(task, module, everything, self._settings.device)
        if told:
            raise TaskError(told)
        if not isinstance(everything, NoExamples):
            refuse_leaking_split(task, source, everything)
        refuse_undeclared_rows(task, len(cast(Sized, everything)), settings, self._settings.id)
        found = notes(task, source, everything, settings, settings.declared(self._settings.id))
        mechanism = mechanism_of(settings, self._settings.id)
        if mechanism is not None:
            convert_batch_norms(module, settings.train.batch_norm)
            refuse_unfit_model(task, module, mechanism)
        return found

    def _try_training(self, task: Task, everything: Dataset[Any], settings: FederationSettings) -> list[str]:
        found = check_task(task, everything, settings, self._settings.device)
        if isinstance(everything, NoExamples):
            return found
        declared = settings.declared(self._settings.id)
        return found + check_rows(task, first(everything, declared.examples), settings, self._settings)

    def _learn(self, task: Task, source: str, dataset: Dataset[Any] | None, assignment: Assignment) -> Learned:
        """Train on `dataset`; None where the task trains itself."""
        settings = assignment.settings
        mechanism = assignment.mechanism
        refuse_rows_out_of_sight(task, settings)
        metrics, correct = self._evaluate(task, source, settings, assignment.model)
        module, own = self._models.build(task, settings, assignment.model)  # only now: one base is in memory at a time
        # Whoever mends the task, or has other data, begins anew.
        examples = len(cast(Sized, dataset)) if dataset is not None else 0
        saves = assignment.saves.with_identity(task_sha256=task.version, examples=str(examples))
        if mechanism is not None:
            hold_statistics(module, settings.train.batch_norm)
            refuse_unfit_model(task, module, mechanism)
        if dataset is not None and mechanism is not None and mechanism.privacy.unit == "example":
            with watch_frozen(task, module):
                difference = self._private(task, module, own, dataset, mechanism, saves, assignment.round)
            return Learned(difference, metrics, correct, tied(module), unshown(self._settings.device))
        # Noise on weights that training leaves alone would change them all the same, and hide nothing.
        trained = [name for name, parameter in module.named_parameters() if parameter.requires_grad]
        moving = list(floating(module))
        hidden = mechanism is not None or settings.secure_aggregation is not None
        before = arrays_of(floating(module)) if hidden else {}
        with watch_frozen(task, module), quietly() if mechanism is not None else nullcontext():
            if dataset is None:
                seed_torch(derive_seed(settings.train.seed, self._settings.id, assignment.round))
                task.train(module, source, assignment.round)
            else:
                train = settings.train.for_round(assignment.round, settings.rounds)
                device = self._settings.device
                train = limit_micro_batch(train, self._settings.micro_batch)
                seed = derive_seed(train.seed, self._settings.id, assignment.round)
                fit(task, module, dataset, train, seed, train.local_epochs, device, saves, mechanism is not None)
        state = module.state_dict()
        after = views_of({name: state[name] for name in moving})  # whatever the task's own train() has frozen since
        self._warn_of_divergence(state[name] for name in moving)
        if not hidden:
            return Learned({}, metrics, weights=after)
        difference = {name: np.subtract(weights, before[name], dtype=np.float64) for name, weights in after.items()}
        if mechanism is None:
            return Learned(difference, metrics)
        return Learned({name: difference[name] for name in trained}, metrics, tied=tied(module))

    def _evaluate(
        self, task: Task, source: str, settings: FederationSettings, model: bytes
    ) -> tuple[Metrics, int | None]:
        """Return the global model's metrics and the number of its right answers, each only if it is shared."""
        share = settings.metrics.share
        if share == "none":
            return {}, None
        declared = settings.declared(self._settings.id).validation_examples
        held_out = task.data(source, "validation", declared)
        if share == "noised" and not held_out:
            return {}, 0  # whether there is a row at all is as secret as any row
        if held_out is None:
            return {}, None
        # Training must not see what this module keeps of its rows. It builds its own, and checks the base's digest.
        module, own = self._models.build(task, settings, model, checks_base=False)
        if share == "noised" and declared is not None:
            slots = random_slots(len(cast(Sized, held_out)), enough_slots(declared), self._uniforms)
            return {}, count_correct(task, module, held_out, self._settings.device, slots, own)
        metrics = evaluate(task, module, held_out, self._settings.device)
        refuse_unfit_metrics(task, metrics, settings.stop)
        return drop_undefined_metrics(metrics, self._settings.id), None

    def _warn_of_divergence(self, trained: Iterable[Tensor]) -> None:
        if not self._diverged and not all(map(is_finite, trained)):
            self._diverged = True  # said once: most often every later round ends so, too
            log.warning(
                "%s: training produced weights that are not finite: look for NaN in the data, or use a smaller "
                "train.learning_rate",
                self._settings.id,
            )

    def _private(
        self,
        task: Task,
        module: Module,
        own: OwnModel | None,
        dataset: Dataset[Any],
        mechanism: Mechanism,
        saves: Checkpointer,
        round_: int,
    ) -> Difference:
        """Return the difference of a training that is private to one example, or that the release makes so."""
        if self._settings.device == "mps":
            raise UnsupportedModel('device: "mps" lacks float64, in which gradients are clipped and summed; use "cpu"')
        kind = unshown(self._settings.device)
        if kind:
            log.warning(
                'device: on "%s" it is not verified that a row\'s rounding is independent of the other rows, which '
                'unit "example" assumes; test it (python -m tests.places --device %s, in a checkout), or use "cpu"',
                kind,
                self._settings.device,
            )
        start_training(module.to(self._settings.device), private=True)
        # What dropout drops and augmentation changes must not hang on a row's place: by a seed that others know, one
        # row less would change it for all rows after it. Drawn from a secret, it goes with the row.
        seed_secretly(self._uniforms)
        with task.blamed("training"):
            micro_batch = self._settings.micro_batch
            draws = (self._normals, self._uniforms)
            rows = private_rows(task, dataset, self._settings.device, micro_batch)
            examples = Examples(*rows, task.loss, micro_batch, *draws, saves, round_, own)
            if self._ranks is not None:
                sha256 = digest_rows(*rows)
                setup = describe_setup(task, module, micro_batch, sha256)
                examples = replace(examples, divide=partial(DividedSums, self._ranks, module, setup), sha256=sha256)
            return train_privately(mechanism, module, examples)

    def _everything(self, task: Task, source: str, settings: FederationSettings | None = None) -> Dataset[Any]:
        """Return all training examples."""
        if source in self._kept:
            return self._kept[source]
        found = training_data(
            task, source, self._folder, may_be_empty=bool(settings and settings.guarantee and settings.table)
        )
        tensors = in_memory(found) if self._keeps else None
        if tensors is not None and sum(tensor.nbytes for tensor in tensors) <= self._keeps:
            self._kept = {source: found}
        return found

    def _source(self) -> str:
        if self._kept:  # then it cannot have changed
            return next(iter(self._kept))
        return client_source(self._folder, self._settings, self._cache)

    def _task(self, agreement: Agreement, settings: FederationSettings) -> Task:
        key = (settings.name, agreement.task)
        if key not in self._tasks:
            self._tasks[key] = self._load(task_file(self._folder, agreement.task), settings.table)
        return self._tasks[key]
