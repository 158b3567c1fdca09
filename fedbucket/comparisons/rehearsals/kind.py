"""The kind and the sites of a script's study whose model and examples are all in this process."""

from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any

from torch.utils.data import Dataset

from fedbucket.client.preflight import PreflightResult
from fedbucket.learners.kind import Functions
from fedbucket.learners.kinds import kind_of
from fedbucket.learners.site import SiteAccess
from fedbucket.networks.pytorch.checks.preflight import check_task
from fedbucket.networks.pytorch.kind import NeuralKind
from fedbucket.networks.pytorch.metrics.example_loss import with_loss_per_example
from fedbucket.networks.pytorch.site import NeuralSite
from fedbucket.networks.pytorch.user_task.task import Task, task_of
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.external import INITIAL_WEIGHTS
from fedbucket.wording import capitalize_first


class RehearsalKind(NeuralKind):
    """Trains a study with `trainer = "external"` from a task's functions, as `round.train` would at each site."""

    site_class = "comparisons.rehearsals.kind:RehearsalSite"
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

    def set_threads(self, threads: int) -> None:
        """Keep the user's threads, because the sites train one after another."""


class RehearsalSite(NeuralSite):
    """A site that keeps the notes of its checks as `notices`, for the rehearsal's result."""

    def __init__(self, kind: RehearsalKind, access: SiteAccess) -> None:
        super().__init__(kind, access, is_rehearsal=True)
        self.notices: list[Notice] = []

    def check(self) -> PreflightResult:
        result = super().check()
        self.notices += [Notice("data-doubt", capitalize_first(note)) for note in result.notes]
        return result

    def check_units(self, initial: bytes | None = None) -> list[str]:
        notes = super().check_units(initial)
        self.notices += [Notice("data-doubt", capitalize_first(note)) for note in notes]
        return notes
