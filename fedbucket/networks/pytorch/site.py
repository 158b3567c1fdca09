"""One site's part in a study with a PyTorch task: checks and training.

`learners.site.Site` defines this interface, and documents the methods that have no docstring here.
"""

from typing import Any

from torch.utils.data import Dataset

from fedbucket.client.assignment import Assignment
from fedbucket.client.preflight import PreflightResult, RoundTime
from fedbucket.client.privacy.noise import system_normals, system_uniforms
from fedbucket.client.update import Learned
from fedbucket.learners.built_in import BUILT_IN
from fedbucket.learners.site import Site, SiteAccess
from fedbucket.networks.pytorch.checks.examples import training_data
from fedbucket.networks.pytorch.checks.input_checks import note_large_inputs
from fedbucket.networks.pytorch.checks.preflight import check_lost_state
from fedbucket.networks.pytorch.checks.round_time import RoundTimer
from fedbucket.networks.pytorch.checks.row_independence import POSITIONAL_SPLIT, find_dependence
from fedbucket.networks.pytorch.kind import NeuralKind
from fedbucket.networks.pytorch.preparation.model_comparison import ModelComparison
from fedbucket.networks.pytorch.privacy.methods import sums_clipped_gradients
from fedbucket.networks.pytorch.site_round import LocalTraining
from fedbucket.networks.pytorch.user_task.task import Task, take_first
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Table
from fedbucket.tables.checks.fitness import require_trainable_table
from fedbucket.wording import capitalize_first


class NeuralSite(Site):
    """Checks and trains a PyTorch task."""

    def __init__(self, kind: NeuralKind, access: SiteAccess, *, is_rehearsal: bool = False) -> None:
        super().__init__(kind.settings, access)
        self._kind = kind
        self._device = access.client.device
        self._training = LocalTraining(
            access.client,
            access.folder,
            system_normals,
            system_uniforms,
            access.cache,
            load=lambda *_: kind.load_task(),
            cache_bytes=access.kept_bytes,
            logs_data_warnings=access.is_deployed,
            ranks=access.ranks if self.uses_ranks else None,
            is_rehearsal=is_rehearsal,
            comparison=ModelComparison(
                access.state, access.clock, logs_findings=not is_rehearsal, is_deployed=access.is_deployed
            ),
        )

    @property
    def uses_ranks(self) -> bool:
        return sums_clipped_gradients(self.settings)

    @property
    def _task(self) -> Task:
        return self._kind.load_task()

    @property
    def schema(self) -> Table | None:
        """The agreed `[table]` section if the study uses the built-in table task; None for any other task."""
        if self._kind.task == BUILT_IN["table"]:
            return self.settings.table
        return None

    def update(self, assignment: Assignment, /) -> Learned:
        return self._training(assignment)

    def check(self) -> PreflightResult:
        doubts = []
        # With `is_table_judged`, the caller has already checked the table against the schema.
        if self.schema is not None and not self.access.is_table_judged:
            doubts = require_trainable_table(self.source, self.schema)
        preflight = self._training.run_preflight(self.settings)
        return preflight._replace(notes=[*doubts, *preflight.notes])

    def load_pretrained(self) -> None:
        self._task.model(seed=0)

    def estimate_round(self) -> RoundTime | None:
        if self._task.trains_itself:  # the task has its own train()
            return None
        timer = RoundTimer(self._task, self.settings, self.access.client, self.access.clock)
        threads = self._kind.get_threads()
        self._kind.set_threads(1)  # on a busy machine, several threads can be far slower and distort the estimate
        try:
            return timer.estimate(self.read_examples)
        except TaskError:  # for example, an empty table; reporting that is left to `check`
            return None
        finally:
            self._kind.set_threads(threads)

    def find_row_dependence(self) -> Notice | None:
        notice = find_dependence(self._task, self.source)
        guarantee = self.settings.guarantee
        protects_examples = guarantee is not None and guarantee.unit == "example"
        if notice == POSITIONAL_SPLIT and not protects_examples:
            return None  # splitting by row position matters only if single rows are protected
        return notice

    def list_model_notices(self) -> list[Notice]:
        """Warn of state in the model, such as running means, that private training discards."""
        is_built_in_task = self.schema is not None
        if not self.settings.uses_dp or is_built_in_task or self._task.trains_itself:
            return []
        try:
            notes = check_lost_state(self._task, self.read_examples(), self.settings, self._device)
        except TaskError:  # for example, an empty table; reporting that is left to `check`
            return []
        return [Notice("lost-state", capitalize_first(note)) for note in notes]

    def check_units(self, initial: bytes | None = None) -> list[str]:
        if self._task.trains_itself or self.settings.table is not None or not self.settings.protects_examples:
            return []
        return note_large_inputs(self._task, self.read_examples(), self.settings, self._device, initial)

    def read_examples(self) -> Dataset[Any]:
        """Return the training examples, up to their declared number."""
        rows = training_data(self._task, self.source, self.access.folder)
        return take_first(rows, self.settings.declared(self.id).examples)
