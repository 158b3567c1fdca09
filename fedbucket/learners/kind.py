"""The interface that each kind of model implements. Work on one site's data has its own interface, `site.Site`.

The parent imports this module and a study's `kind.py`, and may lack libraries such as torch. These modules therefore
import such libraries only inside the methods that need them. The parent's cloud functions load only kinds with sums.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

from fedbucket.learners.results.study import StudyResult
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.model_file import TableModelFile
from fedbucket.protocol.notices import Notice, list_warning_texts
from fedbucket.protocol.settings import FederationSettings, Table
from fedbucket.protocol.stores import Store
from fedbucket.protocol.sums import State, SumRound, Total

if TYPE_CHECKING:
    from fedbucket.learners.prediction.table_model import TableModel
    from fedbucket.learners.site import Site, SiteAccess

Functions = Mapping[str, Callable[..., Any]]
"""A task's functions by name, used instead of a task file."""
TaskCode = Path | Functions


class Description(NamedTuple):
    """A model in words, for `start`, `approve` and the approval sheet.

    Attributes:
        model: what is fitted, as a phrase that starts a sentence.
        disclosures: sentences on what the study reveals besides the model.
        notices: the warnings and remarks that a person must see before proposing or approving the study.
    """

    model: str
    disclosures: tuple[str, ...] = ()
    notices: tuple[Notice, ...] = ()

    @property
    def warnings(self) -> tuple[str, ...]:
        """The texts of the notices, without those that are only informational."""
        return tuple(list_warning_texts(self.notices))


class ModelKind(ABC):
    """One federation's kind of model. `sums.kind.SumKind` and `tasks.kind.TaskKind` implement most of it.

    Attributes:
        task: the task in a client's agreement; None for a party without task code, such as the parent.
        site_class: the kind's `Site`, as "module:class". It is not imported, because the parent has no client code.
        needs_torch: whether a site needs PyTorch.
        has_model: whether the result is a model that can be saved and applied.
        holds_out_rows: whether sites keep some rows out of training, to compare models on those rows.
        can_personalize: whether a site can adapt the global model to its own rows.
        preloads: slow imports that the worker processes of a local run can share.
        default_rounds: the value of the setting `rounds` that `fedbucket new` writes.
        keeps_full_quorum: with secure aggregation, `fedbucket new` writes a quorum of all sites. If this is True,
            `fedbucket start` does not lower that quorum.
        result_fields: the fields of summary.json that `export --to json` copies.
        init_file: the name of a file beside federation.toml whose content is embedded in global model 0, such as
            the model that a validation study validates.
        stored_models: the classes that `load` returns, by the name under which a pickled estimator stores them. These
            names, and those of the classes' fields, are a stored format (`api.scikit_learn.plain_models`).
    """

    site_class: ClassVar[str | None] = None
    needs_torch: ClassVar[bool] = False
    has_model: ClassVar[bool] = True
    holds_out_rows: ClassVar[bool] = True
    can_personalize: ClassVar[bool] = False
    preloads: ClassVar[tuple[str, ...]] = ("scipy.special",)
    default_rounds: ClassVar[int] = 15
    keeps_full_quorum: ClassVar[bool] = False
    result_fields: ClassVar[tuple[str, ...]] = ("row_flow", "tables")
    init_file: ClassVar[str | None] = None
    stored_models: ClassVar[Mapping[str, "type[TableModel]"]] = {}

    def __init__(self, settings: FederationSettings, task: TaskCode | None = None) -> None:
        self.settings = settings
        self.task = task

    @property
    def can_predict(self) -> bool:
        """Whether `fedbucket predict` can apply the model to a table."""
        table = self.settings.table
        return self.has_model and table is not None and bool(table.inputs)

    @property
    def calibration_remedy(self) -> str:
        """The advice to show if the model's mean prediction is wrong at a site."""
        return "Recalibrate it there before use, or fit the default model, which has an effect per site."

    @property
    def run_extra(self) -> str:
        """The optional dependency group that a local run needs, as in `pip install fedbucket[tables]`."""
        return "local" if self.needs_torch else "tables"

    @property
    @abstractmethod
    def plan(self) -> Sequence[SumRound]:
        """The rounds in which each client uploads a sum over its rows, in order; empty if clients upload weights."""

    @abstractmethod
    def advance(self, round_: int, state: State, total: Total | None) -> State:
        """Return the next global model's tensors after a round of `plan`. `total` is None for a void round."""

    @abstractmethod
    def initial_model(self, init: Path | None = None) -> bytes:
        """Return global model 0, with the weights in the file `init` if one is given."""

    def find_init(self, folder: Path) -> Path | None:
        """Return the `init_file` in a federation's folder; None if there is none."""
        if self.init_file and (folder / self.init_file).exists():
            return folder / self.init_file
        return None

    def extract_init(self, model: bytes) -> bytes | None:
        """Return the content of the `init_file` that a global model carries; None if it carries none.

        For example, a validation study returns the file of the model that it validates.
        """
        return None

    @abstractmethod
    def describe(self) -> Description:
        """Return the model in words."""

    @abstractmethod
    def is_fitted(self, store: Store, round_: int) -> bool:
        """Return whether global model `round_` has learned anything.

        This also works with only a client's permissions, and on a client's copy of the study.
        """

    def find_problem(self, store: Store, round_: int) -> str | None:
        """Return why global model `round_` is unusable although it was fitted; None if it is usable.

        For example, a logistic regression is unusable if an input separates the outcomes.
        """
        return None

    def read_results(self, store: Store, round_: int) -> dict[str, Any]:
        """Return the results that global model `round_` records, as fields of summary.json."""
        return {}

    @abstractmethod
    def present(self, fields: Mapping[str, Any]) -> StudyResult:
        """Build the report's headline, tables, figures and methods paragraph from the fields of `read_results`.

        Fields may be missing, or may have been written by an older release.
        """

    def describe_rounds(self) -> str | None:
        """Return a sentence on the purpose of each round; None if all rounds have the same purpose."""
        return None

    def list_clipped_columns(self) -> list[str]:
        """Return the columns whose values are clipped to their agreed range, if they have one."""
        table = self.settings.table
        if table is None:
            return []
        return [*table.features, table.target]

    @classmethod
    @abstractmethod
    def load(cls, file: TableModelFile, source: str) -> "TableModel":
        """Return the table model in a file. `source` names the file in errors.

        Raises:
            TaskError: this kind has no table model.
            InvalidTensorFile: the tensors do not fit the schema, or are not finite.
        """

    @classmethod
    def load_with_task(cls, weights: bytes, task: TaskCode, table: Table | None) -> Any:
        """Return the task's own model with the weights of a file, as `fedbucket.load` does."""
        raise TaskError("expected a PyTorch or NumPy task")

    @classmethod
    def load_for_rows(cls, file: TableModelFile, weights: bytes, task: Path) -> "TableModel":
        """Return a custom task's model of a table, which predicts raw rows. `weights` is the content of `file`."""
        raise TaskError(f"{task}: only a PyTorch task can predict raw rows: use fedbucket.load(FILE, TASK)")

    @classmethod
    def refuse_too_wide(cls, table: Table) -> None:
        """Raise SettingsError if the table has more columns and categories than this kind can fit."""
        return

    @abstractmethod
    def load_task(self) -> object:
        """Return the loaded task. The first call runs the task's code.

        Raises:
            TaskError: the task does not suit this kind of model.
        """

    def open_site(self, access: "SiteAccess") -> "Site":
        """Return the `Site` that works on one organisation's data. This imports the libraries that a site needs."""
        if self.site_class is None:
            raise TaskError(f"{access.client.id} names no task for {self.settings.name}")
        site: Site = resolve_name(f"fedbucket.{self.site_class}")(self, access)
        return site

    def get_threads(self) -> int:
        """Return the number of threads that the kind's library computes with."""
        return 1

    def set_threads(self, threads: int) -> None:  # noqa: B027
        """Set the number of threads that the kind's library computes with, if it has such a setting."""
