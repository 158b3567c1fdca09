"""Build a line of rounds.jsonl, and the `privacy` field of summary.json."""

from collections.abc import Sequence
from datetime import UTC, datetime
from math import isfinite
from typing import Any

from fedbucket.protocol.privacy.promise import epsilon_if_masks_fail
from fedbucket.protocol.privacy.statement import privacy_statement
from fedbucket.protocol.records import Metrics, Summary
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.tables.cohort import describe_criteria

Span = tuple[str, str | None, float, float]  # step, client, start and end in seconds since the run started


def round_line(
    summary: Summary,
    metrics: Metrics,
    bytes_moved: dict[str, int],
    spans: Sequence[Span],
    unmasking: dict[str, Any] | None,
) -> dict[str, Any]:
    """Return a round's line of rounds.jsonl. `unmasking` comes from `report.masks`."""
    spans = sorted(spans, key=lambda span: span[2])
    finite = {name: value if isfinite(value) else None for name, value in metrics.items()}  # JSON has no NaN
    return {
        "round": summary.round,
        "void": summary.void_rounds > 0,
        "cohort": list(summary.averaged),
        "left_out": list(summary.left_out),
        "absent": list(summary.absent),
        "withdrawn": list(summary.withdrawn),
        "rejected": dict(summary.rejected),
        "accuracy": finite.get("accuracy"),
        "metrics": finite,
        "shared_metrics": summary.client_metrics,
        "shared_mean": summary.metrics,
        "norms": summary.norms,
        "relative_change": summary.relative_change,
        "unmasking": unmasking,
        "bytes": bytes_moved,
        "seconds": _seconds(spans),
        "spans": spans,
    }


def privacy_of(settings: FederationSettings) -> dict[str, Any]:
    """Return the `privacy` field of summary.json. With secure aggregation, `epsilon` is that of the masked sum."""
    secure = settings.secure_aggregation
    statement = privacy_statement(settings)
    criteria = ""
    if settings.table:
        criteria = describe_criteria(settings.table.include)
    return settings.privacy.model_dump(mode="json") | {
        "statement": str(statement),
        "outside": dict(statement.outside),
        **({"inclusion_criteria": criteria} if criteria else {}),
        "epsilon_if_masks_fail": epsilon_if_masks_fail(settings),
        "secure_aggregation": secure.model_dump(mode="json") if secure else None,
        "sample": settings.round.sample,
    }


def moved(model: int, updates: Sequence[int]) -> dict[str, int]:
    """Return the bytes that a round transferred. Each client that uploaded an update also downloaded the model."""
    return {"model_down": model * len(updates), "updates_up": sum(updates)}


def day(time: float) -> str:
    """Return the ISO 8601 date, in UTC, of a Unix time."""
    return datetime.fromtimestamp(time, UTC).date().isoformat()


def _seconds(spans: list[Span]) -> dict[str, float]:
    """Return seconds of work by step, and the time from the first step to the end of the last."""
    seconds: dict[str, float] = {}
    for step, _, start, end in spans:
        seconds[step] = round(seconds.get(step, 0.0) + end - start, 4)
    if spans:
        seconds["total"] = round(max(span[3] for span in spans) - min(span[2] for span in spans), 4)
    return seconds
