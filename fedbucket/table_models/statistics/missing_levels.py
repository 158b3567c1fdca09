"""Add a level for missing values to the categorical columns of a statistics study without noise (an *exact* study).

Without that level, missing values are counted together with the values that the column's `levels` do not list.
"""

from collections.abc import Mapping
from typing import Any

from fedbucket.protocol.settings.tables.cohort import MAX_GROUPS
from fedbucket.protocol.settings.tables.models import SECTIONS


def add_missing_levels(table: Mapping[str, Any]) -> dict[str, Any]:
    """Return the unvalidated content of a `[table]` with "" as the last level of each category that lacks it.

    Only exact studies do this, because in a private study the extra count would add noise. These columns keep their
    agreed levels: an outcome that the study uses, any column with inclusion criteria, and a grouping column that
    already has `MAX_GROUPS` levels.
    """
    columns = table.get("columns")
    if not isinstance(columns, dict):
        return dict(table)
    fixed_columns = set(table.get("include") or ())
    has_model_section = bool(table.keys() & SECTIONS.keys())  # such as [table.glm]
    leaves_out_missing_targets = table.get("outcome_required", True) or has_model_section
    if leaves_out_missing_targets:
        fixed_columns.add(table.get("target"))

    grouping_column = (table.get("baseline") or {}).get("by")
    completed = dict(columns)
    for name, column in columns.items():
        levels = column.get("levels") if isinstance(column, dict) else None
        if name in fixed_columns or not isinstance(levels, list) or "" in levels:
            continue
        would_exceed_max_groups = name == grouping_column and len(levels) >= MAX_GROUPS
        if not would_exceed_max_groups:
            completed[name] = column | {"levels": [*levels, ""]}
    return {**table, "columns": completed}
