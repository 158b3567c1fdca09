"""The records of a run, from its folder or its bucket. Reports, comparisons and exports are built from them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from fedbucket.learners.results.scores import Scores
from fedbucket.learners.results.study import StudyResult
from fedbucket.protocol.settings import flatten_settings
from fedbucket.reports.content.facts import RunFacts, read
from fedbucket.reports.content.reader import read_result
from fedbucket.reports.content.run_summary import RunSummary, parse_run_summary


@dataclass(frozen=True)
class Recorded:
    """The records of a finished or running federation.

    Attributes:
        summary, rounds: the content of summary.json and the lines of rounds.jsonl, or their equivalent from a bucket.
        scores: the scores of the last model ("federated") and of the constant baseline ("constant"), if measured.
            They are from the common test set or, without one, from all clients' held-out rows.
    """

    summary: Mapping[str, Any]
    rounds: Sequence[Mapping[str, Any]]
    scores: Mapping[str, Scores]

    @property
    def fields(self) -> RunSummary:
        """The fields of summary.json as they are stored, with types."""
        return parse_run_summary(self.summary)

    @property
    def finished(self) -> bool:
        return self.fields.finished is not None

    @property
    def parameters(self) -> dict[str, Any]:
        """The federation's settings by their paths, such as train.learning_rate."""
        return flatten_settings(self.fields.settings)

    @cached_property
    def run(self) -> RunFacts:
        """The facts about the run that are derived from the summary and the rounds."""
        return read(self.summary, self.rounds)

    @cached_property
    def result(self) -> StudyResult:
        """The report's content: the main result, the tables and plots, and the methods paragraph."""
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
        epsilon_if_masks_fail: ε if secure aggregation fails; None unless each client adds only a share of the noise.
    """

    epsilon: float
    unit: str
    delta: float
    agreed: bool
    epsilon_if_masks_fail: float | None = None


def read_spent_privacy(privacy: Mapping[str, Any]) -> Spent | None:
    """Return the cost that the `privacy` field of summary.json records, or None without a guarantee."""
    if privacy.get("epsilon") is None:
        return None
    unit = f"one {privacy['unit']}, {privacy['adjacency']}"
    ledgers = list((privacy.get("by_client") or {}).values())
    if not ledgers:
        if_masks_fail = privacy.get("epsilon_if_masks_fail")
        return Spent(privacy["epsilon"], unit, privacy["delta"], agreed=True, epsilon_if_masks_fail=if_masks_fail)

    # Take the largest ε, with the δ of the same ledger.
    epsilon, delta = max((ledger["epsilon_spent"], ledger["delta"]) for ledger in ledgers)
    fallback_epsilons = [ledger.get("epsilon_spent_if_masks_fail") for ledger in ledgers]
    if_masks_fail = max((fallback for fallback in fallback_epsilons if fallback), default=None)
    return Spent(epsilon, unit, delta, agreed=False, epsilon_if_masks_fail=if_masks_fail)
