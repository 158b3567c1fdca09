"""The table of rounds and the facts that identify a run, for the protocol details of the report."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from fedbucket import wording
from fedbucket.learners.results.lenient import numbers
from fedbucket.reports.content.facts import ReportedRound, Run

LONG_LIST = 12  # clients or ledgers, beyond which a list is shortened or folded


@dataclass(frozen=True)
class Line:
    """A row of the table of rounds, as text."""

    round: ReportedRound
    averaged: str
    missing: list[tuple[str, str]]
    metrics: dict[str, str]
    change: str
    norms: str
    moved: str
    seconds: str


def format_round(each: ReportedRound, run: Run, metrics: Sequence[str]) -> Line:
    """Return the row of one round, with these metrics."""
    missing = [("absent", wording.some(each.absent)), ("skipped", wording.some(each.withdrawn))]
    missing.append(("left out", wording.some(each.left_out)))
    reasons = [f"{client} ({reason.replace('_', ' ')})" for client, reason in sorted(each.rejected.items())]
    measured = run.measured(each)
    return Line(
        round=each,
        averaged=f"{len(each.cohort)}/{len(run.clients)}",
        missing=[(why, who) for why, who in (*missing, ("rejected", wording.some(reasons))) if who],
        metrics={name: wording.metric(name, measured[name]) for name in metrics if name in measured},
        change=wording.change(each.relative_change),
        norms=_format_range(list(each.norms.values())),
        moved=wording.size(sum(each.bytes.values())) if each.bytes else wording.DASH,
        seconds=wording.duration(each.seconds),
    )


def _format_range(values: Sequence[float]) -> str:
    """Return the smallest and the largest value."""
    if not values:
        return wording.DASH
    low, high = (wording.significant(value, 2) for value in (min(values), max(values)))
    return low if low == high else f"{low}–{high}"


def list_facts(summary: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return what identifies the run, as (name, value)."""
    seed, settings, model = (summary.get(key) for key in ("seed", "settings_sha256", "model_sha256"))
    declared = numbers(summary.get("declared_examples"))
    claims = wording.some([f"{client} {examples:.0f}" for client, examples in sorted(declared.items())], most=LONG_LIST)
    return [
        ("Declared examples (claims)", claims or wording.DASH),
        ("Settings, SHA-256", str(settings or wording.DASH)),
        ("Model, SHA-256", str(model or wording.DASH)),
        ("Training seed", wording.DASH if seed is None else str(seed)),
    ]
