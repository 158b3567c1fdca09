"""A client's rounds with a NumPy task, and their preflight."""

import logging
from collections.abc import Callable
from pathlib import Path

import numpy as np

from fedbucket.client.assignment import Assignment
from fedbucket.client.consent import require_agreement
from fedbucket.client.data import client_source
from fedbucket.client.preflight import PreflightResult
from fedbucket.client.privacy.disposable import Disposable
from fedbucket.client.update import Learned
from fedbucket.learners.built_in import task_file
from fedbucket.networks.arrays.task import ArrayTask, load_array_task
from fedbucket.networks.arrays.weights import Weights, is_unchanged, list_non_finite, select_floating
from fedbucket.networks.tasks.code import drop_undefined_metrics, require_usable_metrics
from fedbucket.protocol.errors import FedbucketError, InvalidTensorFile, TaskError
from fedbucket.protocol.records import Metrics
from fedbucket.protocol.settings import Agreement, ClientSettings, FederationSettings, Table
from fedbucket.protocol.visible import escape_invisible

log = logging.getLogger(__name__)


class ArrayTraining:
    """A client's local training with a NumPy task. It implements the `Learn` protocol.

    Args:
        folder: the folder that the paths of the task and the data are relative to.
        cache: the folder for data that are downloaded from a bucket.
        load: returns the task at a path, for the agreed [table].
    """

    def __init__(
        self,
        settings: ClientSettings,
        folder: Path,
        cache: Path | None = None,
        load: Callable[[Path, Table | None], ArrayTask] = load_array_task,
    ) -> None:
        self._client = settings
        self._folder = folder
        self._cache = cache
        self._load = load
        self._tasks: dict[tuple[str, str], ArrayTask] = {}

    def __call__(self, assignment: Assignment, /) -> Learned:
        """Train from the assignment's model. Under differential privacy, no row can make this raise.

        Raises:
            TaskError: the task cannot be loaded, its arrays do not match the global model, or its code failed in a
                study without differential privacy.
            InvalidTensorFile: the model holds values that are not finite.
            UnsupportedModel: the settings ask for privacy per row or person, which a NumPy task cannot provide.
        """
        settings = assignment.settings
        task = self._get_task(assignment.agreement, settings)
        task.check_privacy_settings(settings)
        before = task.read_weights(assignment.model)
        non_finite = list_non_finite(before)
        if non_finite:
            raise InvalidTensorFile(
                f"the global model has values that are not finite in {non_finite}; nothing was learned"
            )

        source = client_source(self._folder, self._client, self._cache)
        # The shared metrics describe the global model, so they use the weights from before local training.
        try:
            metrics = self._compute_shared_metrics(task, before, source, settings)
        except FedbucketError as error:
            self._log_or_raise(error, assignment, source, "no metrics are shared")
            metrics = {}
        try:
            after = task.train(before, source, settings, self._client.id, assignment.round)
        except FedbucketError as error:
            self._log_or_raise(error, assignment, source, "the update counts as 0 and is charged")
            after = before
        if list_non_finite(after):
            log.warning("%s: train() returned weights that are not finite: look for NaN in the data", self._client.id)

        # Differential privacy and secure aggregation need the change in the weights. Other studies send the weights.
        uses_dp = assignment.mechanism is not None
        if not uses_dp and settings.secure_aggregation is None:
            return Learned(difference={}, metrics=metrics, weights=select_floating(after))
        with np.errstate(all="ignore"):  # the mechanism replaces a difference that is not finite by 0
            difference = {
                name: np.asarray(np.subtract(array, before[name], dtype=np.float64))
                for name, array in select_floating(after).items()
            }
        return Learned(Disposable(difference), metrics)

    def run_preflight(self, settings: FederationSettings) -> PreflightResult:
        """Run the preflight: train once from the task's initial weights.

        The outcome depends on private data, so only a person at the site may start this check, and never the parent.

        Raises:
            TaskError: train() or evaluate() fails, or train() changes nothing or returns unusable weights.
            UnsupportedModel: the settings ask for privacy per row or person, which a NumPy task cannot provide.
        """
        task = self._get_task(require_agreement(self._client, settings.name), settings)
        task.check_privacy_settings(settings)
        source = client_source(self._folder, self._client, self._cache)
        before = task.initial_weights(settings.train.seed)
        after = task.train(before, source, settings, self._client.id, round_=0)
        non_finite = list_non_finite(after)
        if non_finite:
            raise TaskError(
                f"{task.path}: train() returned NaN or infinity in {non_finite}: look for NaN in the data, or use a "
                "smaller learning rate; nothing was charged"
            )
        if is_unchanged(after, before):
            raise TaskError(
                f"{task.path}: train() changed no weight, so the study would learn nothing. Return the trained "
                "arrays; nothing was charged"
            )

        task.evaluate(after, source, "validation")  # it must work even if no metrics are shared
        shared_metrics = self._compute_shared_metrics(task, after, source, settings)
        notes = []
        if not shared_metrics and settings.stop.patience is not None:
            notes.append("evaluate() gives no validation metrics, so this site does not count in early stopping")
        shapes = {name: array.shape for name, array in before.items()}
        return PreflightResult(notes, shapes, frozen=None)  # a NumPy task has no frozen weights

    def _compute_shared_metrics(
        self, task: ArrayTask, weights: Weights, source: str, settings: FederationSettings
    ) -> Metrics:
        if settings.metrics.share == "none":
            return {}
        evaluation = task.evaluate(weights, source, "validation")
        if evaluation is None:
            return {}
        metrics, _num_rows = evaluation
        require_usable_metrics(task, metrics, settings.stop, "evaluate()")
        return drop_undefined_metrics(metrics, self._client.id)

    def _log_or_raise(self, error: FedbucketError, assignment: Assignment, source: str, consequence: str) -> None:
        """Log a failure of the task under differential privacy, and raise it otherwise.

        A parent can choose weights at which one row makes the task fail. A missing update would reveal that row.
        If the data file itself is missing or forbidden, the error is raised even so, because it depends on no row.
        """
        if assignment.mechanism is None or _cannot_open(error.__cause__, source):
            raise error
        log.error(
            "%s: round %d: %s: %s", self._client.id, assignment.round + 1, consequence, escape_invisible(str(error))
        )

    def _get_task(self, agreement: Agreement, settings: FederationSettings) -> ArrayTask:
        key = (settings.name, agreement.task)
        if key not in self._tasks:
            self._tasks[key] = self._load(task_file(self._folder, agreement.task), settings.table)
        return self._tasks[key]


def _cannot_open(error: BaseException | None, source: str) -> bool:
    """Return whether the data file itself is missing or forbidden. Such an error reveals nothing about any row."""
    if not isinstance(error, FileNotFoundError | PermissionError):
        return False
    # `numpy.loadtxt` does not set `filename`, and names the file only in its message.
    return str(error.filename) == source or str(error) == f"{source} not found."
