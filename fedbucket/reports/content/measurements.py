"""A run's metrics, ledgers and settings as flat records, for CSV files and experiment trackers."""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from fedbucket.learners.results.lenient import mapping, numbers
from fedbucket.learners.results.stored_tables import DataTable
from fedbucket.reports.content.facts import ReportedRound, Run
from fedbucket.reports.content.recorded import Recorded


class Measurement(NamedTuple):
    """One number of one round.

    Attributes:
        name: test/accuracy describes the model that the round produced, on the common test set. shared/accuracy
            describes the model that the round started from, as the clients shared it. held-back/accuracy describes
            the last model, on the client's held-out rows.
        client: the client that it describes, or None for the federation.
        ended: when the round ended, in seconds since the run started, or 0 if unknown.
    """

    round: int
    name: str
    client: str | None
    value: float
    ended: float

    @property
    def path(self) -> str:
        """The name followed by the client, for tools that have no field for it."""
        if self.client:
            return f"{self.name}/{self.client}"
        return self.name


class Account(NamedTuple):
    """What one client has spent of its budget, as ε for a unit, an adjacency and a δ."""

    client: str
    epsilon_spent: float
    epsilon_budget: float
    unit: str
    adjacency: str
    delta: float
    epsilon_spent_if_masks_fail: float | None = None

    @property
    def path(self) -> str:
        """A metric name for the spent ε that includes its unit and δ."""
        return f"epsilon/one-{self.unit}-{self.adjacency}/delta-{self.delta:g}/{self.client}"


def measurements(run: Run) -> Iterator[Measurement]:
    """Yield the metrics of every round in order, then the last model's metrics at each client."""
    ended = 0.0
    for each in run.rounds:
        ended = max([ended, *(span.end for span in each.spans)])
        for name, client, value in _of_round(each):
            yield Measurement(each.number, name, client, value, ended)
    for evaluation in (each for each in run.by_client if each.own):
        for name, result in evaluation.results.items():
            yield Measurement(
                len(run.rounds), f"held-back/{name}", evaluation.client, result.values["federated"], ended
            )


def _of_round(each: ReportedRound) -> Iterator[tuple[str, str | None, float]]:
    yield from ((f"test/{name}", None, value) for name, value in each.metrics.items())
    yield from ((f"shared/{name}", None, value) for name, value in each.shared_mean.items())
    for client, shared in each.shared_metrics.items():
        yield from ((f"shared/{name}", client, value) for name, value in numbers(shared).items())
    yield from (("update_norm", client, value) for client, value in each.norms.items())
    yield "clients_averaged", None, float(len(each.cohort))
    if each.relative_change is not None:
        yield "relative_change", None, each.relative_change


def accounts(found: Recorded) -> list[Account]:
    """Return the clients' privacy costs. Empty without a guarantee, and for a run that was read from a bucket."""
    privacy = mapping(found.summary.get("privacy"))
    return [
        Account(
            client,
            each["epsilon_spent"],
            each["epsilon_budget"],
            privacy.get("unit", ""),
            privacy.get("adjacency", ""),
            each["delta"],
            each.get("epsilon_spent_if_masks_fail"),
        )
        for client, each in (privacy.get("by_client") or {}).items()
    ]


def written(parameters: Mapping[str, Any]) -> dict[str, str]:
    """Return the settings as strings. Values that are not strings become JSON."""
    return {
        name: value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
        for name, value in parameters.items()
    }


def identity(found: Recorded) -> dict[str, str]:
    """Return the run's version, date, digests and privacy statement."""
    names = ("version", "date", "settings_sha256", "model_sha256")
    facts = {name: found.summary.get(name) for name in names} | {"privacy": found.summary["privacy"].get("statement")}
    return {f"fedbucket.{name}": str(value) for name, value in facts.items() if value}


def list_data(recorded: Recorded) -> Iterator[DataTable]:
    """Yield the content of every CSV file of a run: its settings, metrics and ledgers, and its result's own tables."""
    yield DataTable("parameters", ("name", "value"), list(written(recorded.parameters).items()))
    rows = [(each.round, each.name, each.client, each.value) for each in measurements(recorded.run)]
    yield DataTable("metrics", ("round", "metric", "client", "value"), rows)
    yield DataTable("privacy", Account._fields, accounts(recorded))
    yield from recorded.result.data
