"""Select the columns whose released figures a result checks for another unit at some site."""

from fedbucket.protocol.settings import Numeric, Table


def has_unit(name: str, table: Table) -> bool:
    """Return whether a column is a number whose unit is not confirmed. Flags and short scales have no unit."""
    column = table.columns.get(name)
    if not isinstance(column, Numeric) or column.same_unit:
        return False
    is_flag = (column.centre, column.scale) == (0, 1)
    is_short_scale = bool(table.typical_sizes) and name not in table.typical_sizes
    return not is_flag and not is_short_scale
