"""Decide whether a baseline table's mean may be called the mean, or only the mean of clipped values.

No private method sees one far outlier, which can hold most of a column's total. Only an agreed range rules that out.
"""

from collections.abc import Iterable

from fedbucket.protocol.settings import Table
from fedbucket.table_models.statistics.baseline_cells import CLIPPED_MEAN, MEAN, BaselineTable, Cell

_OUTSIDE_SDS = 3.5  # strict, because every group of every column is tested


def name_mean(table: Table, column: str, cells: Iterable[Cell]) -> str:
    """Return the statistic of a line of means: `MEAN` only if an agreed range holds the values of all its groups."""
    clipped = [cell for cell in cells if cell.is_clipped]
    is_agreed = getattr(table.columns.get(column), "range", None) is not None
    if is_agreed:
        clipped = [cell for cell in clipped if (cell.outside or 0.0) > _OUTSIDE_SDS * (cell.outside_noise or 0.0)]
    return CLIPPED_MEAN if clipped else MEAN


def rename_stored_means(baseline: BaselineTable, table: Table | None) -> BaselineTable:
    """Return a stored table with the names of `name_mean`, which one from before fedbucket 0.13.0 lacks."""
    if table is None:
        return baseline
    lines = []
    for line in baseline.lines:
        statistic = name_mean(table, line.column, line.cells) if line.statistic == MEAN else line.statistic
        lines.append(line.model_copy(update={"statistic": statistic}))
    return baseline.model_copy(update={"lines": tuple(lines)})
