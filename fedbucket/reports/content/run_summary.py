"""The schema of a run's `summary.json`, and the functions that read and write the file.

Every field is optional, because a parent bucket records less than a local run, and earlier releases wrote fewer
fields. Only the fields that were read or assigned are written.

A kind of model adds fields of its own, such as `regression`, and defines their types in its own folder. They pass
through this schema unchanged, as do the fields of a later version.
"""

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import BaseModel, BeforeValidator, ConfigDict, ValidationError

from fedbucket._version import __version__
from fedbucket.files import write_file
from fedbucket.learners.results.lenient import as_mapping, as_names, as_number
from fedbucket.learners.results.stored_notices import read_notices, store_notices
from fedbucket.protocol.errors import InvalidDocument, RunStopped
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.privacy.earlier_training import EarlierTraining
from fedbucket.protocol.records import Finished
from fedbucket.protocol.settings import FederationSettings, validate
from fedbucket.reports.content.lines import privacy_of

PARENT_BUCKET = "parent bucket"
"""The `source` of a summary that was read from a bucket instead of a run's folder."""

type LocalState = Literal["training", "scoring", "interrupted", "unscored", "complete"]
"""How far a local run without summary.json has come. After its last round, it scores its model and the baselines."""

_NULL_AS_EMPTY = BeforeValidator(as_mapping)
_NULL_AS_DEFAULTS = BeforeValidator(lambda section: section or {})
_Object = Annotated[dict[str, Any], _NULL_AS_EMPTY]
_Strings = Annotated[list[str], BeforeValidator(as_names)]
_Finite = Annotated[float | None, BeforeValidator(as_number)]  # NaN and infinity count as missing


class _Section(BaseModel):
    model_config = ConfigDict(extra="allow", validate_assignment=True, defer_build=True)

    def update(self, fields: Mapping[str, Any]) -> None:
        """Assign several fields, each of which is validated."""
        for name, value in fields.items():
            setattr(self, name, value)

    def to_dict(self) -> dict[str, Any]:
        """Return the fields that were read or assigned, as plain data."""
        return self.model_dump(exclude_unset=True)


class LedgerTotals(_Section):
    """The spending in one client's privacy ledger. `caveats` name the disclosures that these totals leave out."""

    epsilon_spent: float | None = None
    epsilon_spent_if_masks_fail: float | None = None
    epsilon_budget: float | None = None
    delta: float | None = None
    caveats: _Strings = []


class StatedPrivacy(_Section):
    """The study's privacy settings, its guarantee, and what the clients have spent.

    Attributes:
        outside: an explanation of each subject that ε does not cover.
        earlier_training: the `caveat` and `explanation` of an `EarlierTraining`.
        sample: the number of clients that are sampled for each round; None if all take part.
        ledgers: "scratch" if a local run charged ledgers of its own, and "named" if it charged the clients' real ones.
        noise: a description of the noise, in words.
        unshown_devices: by client, a device on which per-example clipping is unverified.
    """

    mechanism: str | None = None
    unit: str | None = None
    adjacency: str | None = None
    epsilon: _Finite = None
    delta: _Finite = None
    clip_norm: _Finite = None
    self_tuning: bool = False
    statement: str | None = None
    outside: Annotated[dict[str, str], _NULL_AS_EMPTY] = {}
    earlier_training: dict[str, str] | None = None
    inclusion_criteria: str | None = None
    epsilon_if_masks_fail: float | None = None
    secure_aggregation: dict[str, Any] | None = None
    sample: int | None = None
    by_client: Annotated[dict[str, LedgerTotals], _NULL_AS_EMPTY] = {}
    ledgers: str | None = None
    noise: str | None = None
    unshown_devices: Annotated[dict[str, str], _NULL_AS_EMPTY] = {}


class RunEnd(_Section):
    """Why the run ended, and the number of its final model."""

    reason: str | None = None
    round: int = 0


class BestModel(_Section):
    """The model with the best metric that the clients reported, if early stopping found later models to be worse."""

    round: int
    metric: str
    value: float
    file: str


class NormQuantiles(_Section):
    """The gradient norms of a sample of examples. `clipped` is the share above the clip norm."""

    examples: int
    p10: float
    median: float
    p90: float
    clipped: float


class GradientNorms(_Section):
    """Per-example gradient norms at the first and the last model. They are computed without noise."""

    privacy: str
    clip_norm: float
    models: dict[str, NormQuantiles]


class RunSummary(_Section):
    """The content of `summary.json`."""

    # The outcome.
    warning: str | None = None
    exit_status: int | None = None
    never_averaged: _Object = {}  # for each client whose updates were never averaged, the most recent reason
    fitted: bool | None = None  # False if the run ended before any fitting round was completed

    # Only in a summary from a bucket.
    source: str | None = None
    limited: str | None = None  # why the reader cannot see the rounds' records
    purpose: str | None = None
    waiting: bool | None = None  # whether the study waits for approvals
    decisions: list[dict[str, Any]] = []
    not_taking_part: _Strings = []
    local_state: LocalState | None = None  # only for a local run, which has no summary.json

    # The run.
    name: str | None = None
    version: str | None = None
    date: str | None = None
    rounds: int | None = None  # the number of closed rounds
    planned_rounds: int | None = None
    clients: _Strings = []

    # A local run's comparison with its baselines. `facts.read` turns the nested fields into typed results.
    federated_accuracy: float | None = None
    alone_accuracy: float | None = None  # the mean of `alone`
    alone: _Object = {}  # by client, the accuracy of its local-only model
    pooled_accuracy: float | None = None
    ratio: float | None = None  # the ratio of the federated to the local-only accuracy
    test_examples: int | None = None
    constant: str | None = None  # the name of the constant baseline
    constant_fitted_to: str | None = None  # "scored rows" or "training rows"
    leading_metric: str | None = None  # the metric that judges a model of masks
    metrics: _Object = {}  # on the test set, by model
    gains: _Object = {}  # the gains of the federated model on the test set, by baseline
    by_client: _Object = {}
    personalized: _Object = {}

    # The study's settings and guarantee, and the digests that identify its result.
    privacy: Annotated[StatedPrivacy, _NULL_AS_DEFAULTS] = StatedPrivacy()
    metrics_shared: str | None = None
    declared_examples: _Object = {}
    seconds: _Finite = None
    settings_sha256: str | None = None
    model_sha256: str | None = None
    finished: RunEnd | None = None
    data_split: str | None = None
    seed: int | None = None
    task: str | None = None  # relative to the run's folder
    task_sha256: str | None = None
    settings: _Object = {}

    # Results that several kinds of model record.
    row_flow: dict[str, Any] | None = None
    evaluation: dict[str, Any] | None = None
    statistics: dict[str, Any] | None = None
    notices: list[dict[str, Any]] | None = None
    model_warnings: _Strings = []  # the texts of the notices; releases before 0.4.0 wrote only these
    best: BestModel | None = None

    # Measured by a local run directly on the rows, without noise.
    exact_rows: int | None = None  # the number of training and held-out rows
    exact_curves: dict[str, Any] | None = None  # in the format of `evaluation`
    gradients: GradientNorms | None = None
    near_constant: bool | None = None  # whether the model is not clearly better than the constant baseline

    emulated: _Object = {}  # the emulated cloud of each party

    @property
    def is_from_bucket(self) -> bool:
        return self.source == PARENT_BUCKET

    @property
    def has_custom_task(self) -> bool:
        """Whether `task` names a Python file or a folder. A run of a built-in task stores "summary.json" there."""
        return self.task is not None and self.task.endswith((".py", "/"))

    def parse_settings(self, source: str = "summary.json") -> FederationSettings:
        """Return the settings that ran; raises SettingsError if they are missing or invalid."""
        return validate(FederationSettings, self.settings, source)

    def leave_out(self, outsiders: Sequence[str]) -> None:
        """Remove the members that the study started without from its clients."""
        self.clients = [client for client in self.clients if client not in outsiders]
        self.declared_examples = {client: self.declared_examples[client] for client in self.clients}

    def add_notices(self, *, first: Sequence[Notice] = (), last: Sequence[Notice] = ()) -> None:
        """Put notices before and after those that are recorded already."""
        recorded = read_notices(self.model_dump(include={"notices", "model_warnings"}))
        self.update(store_notices([*first, *recorded, *last]))


def start_run_summary(
    settings: FederationSettings, rounds: int, finished: Finished | None, earlier: EarlierTraining | None = None
) -> RunSummary:
    """Return a summary with the fields that every run has, after `rounds` closed rounds."""
    summary = RunSummary(
        name=settings.name,
        version=__version__,
        rounds=rounds,
        planned_rounds=settings.total_rounds,
        clients=list(settings.roster),
        privacy=StatedPrivacy(**privacy_of(settings, earlier)),
        metrics_shared=settings.metrics.share,
        declared_examples={entry.id: entry.examples for entry in settings.client},
        settings_sha256=settings.sha256,
        model_sha256=None,  # assigned explicitly, like `finished`, so that it is written as null
        finished=None,
        seed=settings.train.seed,
        settings=settings.model_dump(mode="json"),
    )
    if finished is not None:
        summary.model_sha256 = finished.sha256
        summary.finished = RunEnd(reason=finished.reason, round=finished.round)
    return summary


def parse_run_summary(content: Mapping[str, Any], source: str = "summary.json") -> RunSummary:
    """Parse a summary from any version of fedbucket; raises InvalidDocument if a field has the wrong type."""
    try:
        return RunSummary.model_validate(content)
    except ValidationError as error:
        first_mistake = error.errors()[0]
        field = ".".join(str(part) for part in first_mistake["loc"]) or "the content"
        raise InvalidDocument(
            f"{source}: {field}: {first_mistake['msg']}; `fedbucket run` recreates the file"
        ) from error


def read_run_file(path: Path) -> dict[str, Any]:
    """Return the content of a JSON file in a run's folder; raises RunStopped if it is not JSON."""
    try:
        content: dict[str, Any] = json.loads(path.read_text(encoding="utf-8"))
    except ValueError as error:
        raise RunStopped(f"{path}: expected JSON: {error}; `fedbucket run` recreates it") from error
    return content


def read_run_summary(path: Path) -> RunSummary:
    """Return the summary in a file; raises RunStopped or InvalidDocument if the file is damaged."""
    return parse_run_summary(read_run_file(path), str(path))


def write_run_summary(path: Path, summary: RunSummary) -> None:
    text = json.dumps(summary.to_dict(), indent=2, ensure_ascii=False)
    write_file(path, text + "\n")
