"""The input and the output of planning a consortium's study."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings
from fedbucket.table_models.proposals.request import ModelRequest, Scope


@dataclass(frozen=True)
class StudyRequest:
    """The coordinator's options for a new study. They change the draft or the earlier study on which it is based.

    Attributes:
        name: the study's name, without its consortium; None takes the draft's.
        changes: settings by path, such as {"privacy.epsilon": 2, "client.lyon.examples": 900}.
        without, including: members to leave out, and members to bring back that the earlier study left out.
        masked: whether to use secure aggregation; None uses it where possible, or as the earlier study did.
        task_sha256: the digest of a custom task. None keeps the task of the draft or the earlier study.
        analysis: another kind of study to propose on the same columns. `changes` override what it proposes.
        scope: the outcome, criteria and labels of that analysis. Whether it is private follows from the settings.
        table: the name of the offered table, or "" for each member's default table. None keeps the earlier choice.
        event_rate: the expected share of rows with the outcome. It is used only to forecast the study's precision.
        task, init: the task that computes or checks the initial weights, and a file of such weights.
        ranges: the finished baseline table from which a network's draft takes the ranges that it lacks.
        started: the published study of this name, whose methods a repeated `start` keeps.
    """

    name: str | None = None
    purpose: str | None = None
    changes: Mapping[str, Any] = field(default_factory=dict)
    without: Collection[str] = ()
    including: Collection[str] = ()
    masked: bool | None = None
    task_sha256: str | None = None
    analysis: ModelRequest | None = None
    scope: Scope = field(default_factory=Scope)
    table: str | None = None
    event_rate: float | None = None
    task: Path | None = None
    init: Path | None = None
    ranges: str | None = None
    started: FederationSettings | None = None

    @property
    def sets_secure_aggregation(self) -> bool:
        """Whether `changes` has a setting of the section `[secure_aggregation]`."""
        return any(path.startswith("secure_aggregation") for path in self.changes)

    def choose_table(self, base: Mapping[str, Any]) -> str | None:
        """Return the name of the table that the study asks for, or None for each member's default table.

        Args:
            base: the settings of the draft or the earlier study.
        """
        if self.table is not None:
            return self.table or None
        study = base.get("study")
        if not isinstance(study, dict):
            return None
        return study.get("table") or None


@dataclass(frozen=True)
class StudyPlan:
    """A study's settings, with notes for the coordinator on the choices that were made automatically."""

    settings: FederationSettings
    notes: tuple[str, ...] = ()
    notices: tuple[Notice, ...] = ()
