"""One site's part in a study with a NumPy task: preflight, training and evaluation.

Only the task's own code sees the rows. The global model therefore cannot be compared with a pooled model or with a
constant prediction.
"""

from collections.abc import Sequence
from math import inf
from typing import TYPE_CHECKING, Self

from fedbucket.client.assignment import Assignment
from fedbucket.client.preflight import PreflightResult
from fedbucket.client.update import Learned
from fedbucket.comparisons.personalization.personalized import Personalized
from fedbucket.learners.results.scores import Scores
from fedbucket.learners.site import Site, SiteAccess
from fedbucket.networks.arrays.task import ArrayTask
from fedbucket.networks.arrays.training import ArrayTraining
from fedbucket.networks.arrays.weights import Weights, list_non_finite
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.records import Metrics
from fedbucket.protocol.settings import TrainSettings

if TYPE_CHECKING:
    from fedbucket.networks.arrays.kind import ArrayKind


class ArraySite(Site[Weights]):
    """Trains and evaluates a NumPy task."""

    def __init__(self, kind: "ArrayKind", access: SiteAccess) -> None:
        super().__init__(kind.settings, access)
        self._kind = kind
        # Train the task that `kind` loads, and ignore the path and table that `load` is called with.
        self._training = ArrayTraining(access.client, access.folder, access.cache, load=lambda *_: kind.load_task())

    @property
    def _task(self) -> ArrayTask:
        return self._kind.load_task()

    def update(self, assignment: Assignment, /) -> Learned:
        return self._training(assignment)

    def check(self) -> PreflightResult:
        return self._training.run_preflight(self.settings)

    def load_pretrained(self) -> None:
        self._task.initial_weights(self.settings.train.seed)

    def check_test_set(self, test: str) -> None:
        # `measure` raises if the task cannot evaluate this test set. The metrics themselves are not needed.
        self.measure(self._task.initial_weights(self.settings.train.seed), test)

    def open_model(self, data: bytes) -> Weights:
        return self._task.read_weights(data)

    def score(self, model: Weights, test: str | None = None) -> Scores | None:
        if test is None:
            return self._task.score(model, self.source, "validation")
        return self._task.score(model, test, "test")

    def measure(self, model: Weights, test: str) -> Metrics:
        evaluation = self._task.evaluate(model, test, "test")
        if evaluation is None:
            raise TaskError(
                f"{self._task.path}: expected an evaluate() that returns metrics for the split 'test', since "
                "local.toml names a test set: add one, or remove `test` from local.toml"
            )
        metrics, _ = evaluation
        return metrics

    def fit_baseline(
        self, others: Sequence[Self] = (), seconds: float = inf, train: TrainSettings | None = None
    ) -> Weights | None:
        """Train on this site alone for the study's number of rounds, and return the weights.

        None is returned if `others` are given, because a NumPy task cannot pool rows.

        Raises:
            TaskError: training diverges. Beating its last finite weights would be no gain from joining.
        """
        if others:
            return None
        settings = self.settings
        source = self.source
        weights = self._task.initial_weights(settings.train.seed)
        for round_ in range(settings.rounds):
            weights = self._task.train(weights, source, settings, self.id, round_)
            if list_non_finite(weights):
                raise TaskError(f"its weights are not finite after round {round_ + 1} of {settings.rounds}")
        return weights

    def personalize(self, data: bytes, seconds: float = inf) -> tuple[Personalized, Weights]:
        raise TaskError(
            f"{self.settings.name} has a NumPy task, which cannot be personalised: expected a PyTorch task or a table "
            "model. Load the global model with fedbucket.load(FILE, TASK), and adapt it with your own library"
        )
