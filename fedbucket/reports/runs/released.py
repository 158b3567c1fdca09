"""Reduce a local run's records to the numbers that its study released under differential privacy.

All other numbers were measured directly on the rows, without noise. This module lists the fields to keep instead of
the fields to drop, so that a newly added measurement is dropped by default.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from fedbucket.learners.results.stored_notices import store_notices
from fedbucket.protocol.notices import Notice
from fedbucket.reports.content.recorded import Recorded

_SETTINGS_FIELDS = {"name", "version", "date", "clients", "settings", "settings_sha256", "privacy", "metrics_shared"}
_OUTCOME_FIELDS = {
    "rounds",
    "planned_rounds",
    "finished",
    "fitted",
    "warning",
    "exit_status",
    "never_averaged",
    "model_sha256",
}
# The counts of used and left-out rows, and the result tables. Both are computed from the study's noised sums.
_NOISED_COUNTS = {"row_flow", "tables"}
_ROUND_FIELDS = {"round", "void", "cohort", "left_out", "absent", "withdrawn", "rejected"}


def select_released(recorded: Recorded, model_fields: Collection[str], notices: Sequence[Notice]) -> Recorded:
    """Return a DP run's records without the noise-free numbers, and with `notices` replacing the recorded notices.

    The run's model must be one that is fitted from sums.

    Args:
        model_fields: the fields of the summary that were read from the released model.
    """
    summary = _select(recorded.summary, {*_SETTINGS_FIELDS, *_OUTCOME_FIELDS, *_NOISED_COUNTS, *model_fields})
    rounds = [_select(line, _ROUND_FIELDS) for line in recorded.rounds]
    return Recorded(summary | store_notices(notices), rounds, scores={})


def _select(fields: Mapping[str, Any], names: Collection[str]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if name in names}
