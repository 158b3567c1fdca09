"""Evaluate the model of a NumPy task at one site.

Only the task's own code sees the rows. The global model therefore cannot be compared with a pooled model or with a
constant prediction.
"""

from collections.abc import Sequence
from math import inf
from typing import Self

from fedbucket.comparisons.evaluator import Evaluator
from fedbucket.comparisons.personalization.personalized import Personalized
from fedbucket.learners.results.scores import Scores
from fedbucket.networks.arrays.kind import ArrayKind
from fedbucket.networks.arrays.task import ArrayTask
from fedbucket.networks.arrays.weights import Weights, list_non_finite
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.records import Metrics


class ArrayEvaluator(Evaluator[Weights]):
    """Scores a NumPy task's weights, and trains its local-only model."""

    kind: ArrayKind

    @property
    def _task(self) -> ArrayTask:
        return self.kind.load_task()

    def check_test_set(self, test: str) -> None:
        # `measure` raises if the task cannot evaluate this test set. The metrics themselves are not needed.
        self.measure(self._task.initial_weights(self.settings.train.seed), test)

    def open_model(self, data: bytes) -> Weights:
        return self._task.read_weights(data)

    def score(self, model: Weights, test: str | None = None) -> Scores | None:
        if test is None:
            return self._task.score(model, self.site.source, "validation")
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

    def _fit_baseline(self, others: Sequence[Self]) -> Weights | None:
        """Train on this site alone for the study's number of rounds, and return the weights.

        None is returned if `others` are given, because a NumPy task cannot pool rows.

        Raises:
            TaskError: training diverges. Beating its last finite weights would be no gain from joining.
        """
        if others:
            return None
        settings = self.settings
        source = self.site.source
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
