"""A recorded run: the input of pages, comparisons and exports."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from fedbucket.learners.results.scores import Scores
from fedbucket.learners.results.study import StudyResult
from fedbucket.protocol.settings import by_path
from fedbucket.reports.content.facts import Run, read
from fedbucket.reports.content.reader import read_result


@dataclass(frozen=True)
class Recorded:
    """The records of a finished or running federation.

    Attributes:
        summary, rounds: the content of summary.json and the lines of rounds.jsonl, or their equivalent from a bucket.
        scores: of the last model ("federated") and of the constant baseline ("constant"), where measured:
            on the common test set or, without one, on all clients' held-out rows.
    """

    summary: Mapping[str, Any]
    rounds: Sequence[Mapping[str, Any]]
    scores: Mapping[str, Scores]

    @property
    def finished(self) -> bool:
        return self.summary.get("finished") is not None

    @property
    def parameters(self) -> dict[str, Any]:
        """The federation's settings by their paths, such as train.learning_rate."""
        return by_path(self.summary.get("settings") or {})

    @cached_property
    def run(self) -> Run:
        """The rounds and the protocol's facts, typed."""
        return read(self.summary, self.rounds)

    @cached_property
    def result(self) -> StudyResult:
        """The answer, exhibits and methods."""
        return read_result(self.summary, self.rounds)

    @property
    def title(self) -> str:
        """A study's purpose, or else the run's name."""
        return self.run.purpose or self.run.name


@dataclass(frozen=True)
class Spent:
    """The largest ε that a client has spent, or the agreed ε where the ledgers are not visible.

    Attributes:
        unit: the unit of privacy, with the adjacency: "one example, add-or-remove".
        agreed: whether ε comes from the settings instead of a ledger.
        epsilon_if_masks_fail: ε if secure aggregation fails, or None without secure aggregation.
    """

    epsilon: float
    unit: str
    delta: float
    agreed: bool
    epsilon_if_masks_fail: float | None = None


def spent(privacy: Mapping[str, Any]) -> Spent | None:
    """Return the cost that the `privacy` field of summary.json records, or None without a guarantee."""
    if privacy.get("epsilon") is None:
        return None
    unit = f"one {privacy['unit']}, {privacy['adjacency']}"
    accounts = [(each["epsilon_spent"], each["delta"]) for each in (privacy.get("by_client") or {}).values()]
    epsilon, delta = max(accounts, default=(privacy["epsilon"], privacy["delta"]))
    unmasked = [each.get("epsilon_spent_if_masks_fail") for each in (privacy.get("by_client") or {}).values()]
    if accounts:
        largest = max(filter(None, unmasked), default=None)
    else:
        largest = privacy.get("epsilon_if_masks_fail")
    return Spent(epsilon, unit, delta, not accounts, largest)
