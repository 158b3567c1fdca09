"""Build a line of rounds.jsonl and the `privacy` field of summary.json, for a local run or from a study's bucket."""

from collections.abc import Sequence
from datetime import UTC, datetime
from math import isfinite
from typing import Any

from fedbucket.protocol.privacy.earlier_training import EarlierTraining, state_model_privacy
from fedbucket.protocol.privacy.promise import epsilon_if_masks_fail
from fedbucket.protocol.records import Metrics, Summary
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.tables.cohort import describe_criteria

Span = tuple[str, str | None, float, float]  # (step, client, start, end), with times in seconds since the run started


def round_line(
    summary: Summary,
    metrics: Metrics,
    bytes_moved: dict[str, int],
    spans: Sequence[Span],
    unmasking: dict[str, Any] | None,
) -> dict[str, Any]:
    """Return a round's line of rounds.jsonl.

    Args:
        metrics: the model's metrics on the test set. The "shared_" fields hold those that the clients reported.
        unmasking: the result of `summarize_unmasking`.
    """
    spans = sorted(spans, key=lambda span: span[2])  # by start
    finite_metrics: dict[str, float | None] = {}
    for name, value in metrics.items():
        finite_metrics[name] = value if isfinite(value) else None  # JSON has no NaN
    return {
        "round": summary.round,
        "void": summary.void_rounds > 0,  # `void_rounds` counts the consecutive void rounds up to this one
        "cohort": list(summary.averaged),
        "left_out": list(summary.left_out),
        "absent": list(summary.absent),
        "withdrawn": list(summary.withdrawn),
        "rejected": dict(summary.rejected),
        "accuracy": finite_metrics.get("accuracy"),
        "metrics": finite_metrics,
        "shared_metrics": summary.client_metrics,
        "shared_mean": summary.metrics,
        "norms": summary.norms,
        "relative_change": summary.relative_change,
        "unmasking": unmasking,
        "bytes": bytes_moved,
        "seconds": _sum_seconds(spans),
        "spans": spans,
    }


def privacy_of(settings: FederationSettings, earlier: EarlierTraining | None = None) -> dict[str, Any]:
    """Return the `privacy` field of summary.json. With secure aggregation, `epsilon` applies to the sum of updates."""
    secure = settings.secure_aggregation
    statement = state_model_privacy(settings, earlier)
    privacy = settings.privacy.model_dump(mode="json")
    privacy["statement"] = str(statement)
    privacy["outside"] = dict(statement.outside)  # what ε does not cover, by subject
    if settings.table is not None:
        criteria = describe_criteria(settings.table.include, settings.table.columns)
        if criteria:
            privacy["inclusion_criteria"] = criteria
    privacy["epsilon_if_masks_fail"] = epsilon_if_masks_fail(settings)
    privacy["secure_aggregation"] = secure.model_dump(mode="json") if secure else None
    privacy["sample"] = settings.round.sample
    if earlier is not None:
        privacy["earlier_training"] = {"caveat": earlier.caveat, "explanation": earlier.explanation}
    if settings.is_self_tuning:
        privacy["self_tuning"] = True
    return privacy


def count_transferred_bytes(model: int, updates: Sequence[int]) -> dict[str, int]:
    """Return the bytes that a round transferred. Each client that uploaded an update also downloaded the model.

    Args:
        model: the size of the global model, in bytes.
        updates: the size of each uploaded update, in bytes.
    """
    return {"model_down": model * len(updates), "updates_up": sum(updates)}


def format_utc_date(time: float) -> str:
    """Return the ISO 8601 date, in UTC, of a Unix time."""
    return datetime.fromtimestamp(time, UTC).date().isoformat()


def measure_extent(spans: Sequence[Span]) -> float:
    """Return the seconds from the start of the first span to the end of the last."""
    first_start = min(start for _, _, start, _ in spans)
    last_end = max(end for _, _, _, end in spans)
    return last_end - first_start


def _sum_seconds(spans: list[Span]) -> dict[str, float]:
    """Return each step's seconds, summed over the parties. The key "total" has the round's wall-clock time."""
    seconds: dict[str, float] = {}
    for step, _, start, end in spans:
        seconds[step] = round(seconds.get(step, 0.0) + end - start, 4)
    if spans:
        seconds["total"] = round(measure_extent(spans), 4)
    return seconds
