"""Score, compare and personalise a script's model at one site of `fedbucket.simulate`."""

import math
from collections.abc import Sequence
from typing import Self

from torch.nn import Module

from fedbucket.comparisons.evaluators.pytorch import NeuralEvaluator
from fedbucket.comparisons.personalization.networks.adaptation import OUT_OF_TIME, warn_of_no_personalization
from fedbucket.comparisons.personalization.personalized import Personalized
from fedbucket.comparisons.rehearsals.kind import RehearsalKind, RehearsalSite
from fedbucket.learners.results.scores import ConstantScores, Scores, drop_label_metrics
from fedbucket.networks.pytorch.metrics.all_scores import score_best_constant, score_module
from fedbucket.networks.pytorch.metrics.held_out import measure_module
from fedbucket.networks.pytorch.metrics.measures import (
    BatchTotals,
    compute_measures,
    total_batches,
    warn_of_event_count,
)
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.records import Metrics
from fedbucket.protocol.settings import TrainSettings

_MIN_RIVAL_SECONDS = 60


class RehearsalEvaluator(NeuralEvaluator):
    """Scores models by `measures`, and trains `rivals` as its baselines."""

    site: RehearsalSite

    def __init__(self, kind: RehearsalKind, site: RehearsalSite) -> None:
        super().__init__(kind, site)
        self._batch_task = kind.batch_task
        self._personalization_notices: list[Notice] = []

    def list_run_notices(self, model: Module, test: str | None) -> list[Notice]:
        notices = list(self.site.notices)
        if test is not None:
            notices += warn_of_event_count(self._total_test_set(model, test))
        return notices

    def list_held_out_notices(self, model: Module) -> list[Notice]:
        own_rows = self._evaluation_rows(test=None)
        if own_rows is None:
            return []
        _, notices = measure_module(self._batch_task, model, own_rows, self._device)
        new_notices = [notice for notice in notices if notice.sentence not in self._reported_omissions]
        return new_notices + self._personalization_notices

    @property
    def compares_personalized(self) -> bool:
        return self._evaluation_rows(test=None) is not None  # a common test set is not the site's own population

    def personalize(self, data: bytes, seconds: float = math.inf) -> tuple[Personalized, Module]:
        try:
            personalized, module = super().personalize(data, max(seconds, _MIN_RIVAL_SECONDS))
        except TaskError as error:
            self._personalization_notices = [warn_of_no_personalization(error)]
            raise
        self._personalization_notices = [OUT_OF_TIME] if personalized.ran_out_of_time else []
        return personalized, module

    def check_test_set(self, test: str) -> None:
        totals = self._total_test_set(self._open_initial_module(), test)
        if "loss" not in compute_measures(totals):
            raise TaskError("the initial model's loss is not finite: look for NaN in these examples")

    def measure(self, model: Module, test: str) -> Metrics:
        measures = compute_measures(self._total_test_set(model, test))
        measures = drop_label_metrics(measures)
        measures.setdefault("loss", math.nan)  # marks a model that has diverged
        if self._task.has_own_metrics:
            measures |= super().measure(model, test)
        return measures

    def score(self, model: Module, test: str | None = None) -> Scores | None:
        rows = self._evaluation_rows(test)
        if rows is None:
            return None
        with self._naming_omissions():
            return score_module(self._batch_task, model, rows, self._device)

    def score_constant(self, others: Sequence[Self] = (), test: str | None = None) -> ConstantScores | None:
        rows = self._evaluation_rows(test)
        if rows is None:
            return None
        with self._naming_omissions():
            return score_best_constant(self._batch_task, self._open_initial_module(), rows, self._device)

    def _report_omission(self, notice: Notice) -> None:
        self.site.notices.append(notice)

    def _total_test_set(self, model: Module, test: str) -> list[BatchTotals]:
        return total_batches(self._batch_task, model, self._test_set(test), self._device)

    def fit_rival(
        self,
        initial: bytes | None = None,
        others: Sequence[Self] = (),
        seconds: float = math.inf,
        train: TrainSettings | None = None,
    ) -> tuple[Module, bool]:
        return super().fit_rival(initial, others, max(seconds, _MIN_RIVAL_SECONDS), train)

    @property
    def _rival_task(self) -> Task:
        return self._batch_task
