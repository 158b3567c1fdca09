"""The kind and the sites of a script's study whose model and examples are all in this process."""

import math
from collections.abc import Sequence
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any, Self

from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.client.preflight import PreflightResult
from fedbucket.comparisons.personalization.networks.adaptation import OUT_OF_TIME, warn_of_no_personalization
from fedbucket.comparisons.personalization.personalized import Personalized
from fedbucket.learners.kind import Functions
from fedbucket.learners.kinds import kind_of
from fedbucket.learners.results.scores import ConstantScores, Scores, drop_label_metrics
from fedbucket.learners.site import SiteAccess
from fedbucket.networks.pytorch.checks.preflight import check_task
from fedbucket.networks.pytorch.kind import NeuralKind
from fedbucket.networks.pytorch.metrics.all_scores import score_best_constant, score_module
from fedbucket.networks.pytorch.metrics.example_loss import with_loss_per_example
from fedbucket.networks.pytorch.metrics.held_out import measure_module
from fedbucket.networks.pytorch.metrics.measures import (
    BatchTotals,
    compute_measures,
    total_batches,
    warn_of_event_count,
)
from fedbucket.networks.pytorch.site import NeuralSite
from fedbucket.networks.pytorch.task import Task, task_of
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.records import Metrics
from fedbucket.protocol.settings import FederationSettings, TrainSettings
from fedbucket.protocol.settings.external import INITIAL_WEIGHTS
from fedbucket.wording import capitalize_first

_MIN_RIVAL_SECONDS = 60


class RehearsalKind(NeuralKind):
    """Trains a study with `trainer = "external"` from a task's functions, as `round.train` would at each site."""

    init_file = INITIAL_WEIGHTS

    def __init__(self, settings: FederationSettings, task: Functions) -> None:
        super().__init__(settings, task)
        self._script_task = replace(
            task_of(task, version=""), path=Path("simulate()"), has_batch_loss=settings.train.has_script_epochs
        )

    @cached_property
    def batch_task(self) -> Task:
        """The task for all work on batches of several examples."""
        return with_loss_per_example(self._script_task, self._read_first_site())

    def check_task(self, device: str = "cpu") -> None:
        """Raise TaskError if the model or the loss fails the study's checks on synthetic examples."""
        check_task(self._script_task, self._read_first_site(), self.settings, device)

    def _read_first_site(self) -> Dataset[Any]:
        examples = self._script_task.data(self.settings.roster[0], "train")
        assert examples is not None, "every site of a rehearsal has examples"
        return examples

    def load_task(self) -> Task:
        return self._script_task if self.settings.uses_dp else self.batch_task

    def initial_model(self, init: Path | None = None) -> bytes:
        return kind_of(self.settings).initial_model(init)  # as the coordinator of the real study builds it

    def open_site(self, access: SiteAccess) -> "RehearsalSite":
        return RehearsalSite(self, access)

    def set_threads(self, threads: int) -> None:
        """Keep the user's threads, because the sites train one after another."""


class RehearsalSite(NeuralSite):
    """A site that scores models by `measures`, and trains `rivals` as its baselines."""

    def __init__(self, kind: RehearsalKind, access: SiteAccess) -> None:
        super().__init__(kind, access, is_rehearsal=True)
        self._batch_task = kind.batch_task
        self._notices: list[Notice] = []
        self._personalization_notices: list[Notice] = []

    def check(self) -> PreflightResult:
        result = super().check()
        self._notices += [Notice("data-doubt", capitalize_first(note)) for note in result.notes]
        return result

    def check_units(self, initial: bytes | None = None) -> list[str]:
        notes = super().check_units(initial)
        self._notices += [Notice("data-doubt", capitalize_first(note)) for note in notes]
        return notes

    def list_run_notices(self, model: Module, test: str | None) -> list[Notice]:
        notices = list(self._notices)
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
        self._notices.append(notice)

    def _total_test_set(self, model: Module, test: str) -> list[BatchTotals]:
        return total_batches(self._batch_task, model, self._test_set(test), self._device)

    def fit_rival(
        self,
        initial: bytes | None,
        others: Sequence[Self] = (),
        seconds: float = math.inf,
        train: TrainSettings | None = None,
    ) -> tuple[Module, bool]:
        return super().fit_rival(initial, others, max(seconds, _MIN_RIVAL_SECONDS), train)

    @property
    def _rival_task(self) -> Task:
        return self._batch_task
