"""Set a proposed regression's site effects and time grid as its request asks, whatever the proposal is made from."""

from collections.abc import Sequence

from fedbucket.protocol.settings import Table
from fedbucket.protocol.settings.tables.regression import AUTO
from fedbucket.table_models.regression.planning import time_grid
from fedbucket.table_models.regression.planning.specification import RegressionSpecification, change_section


def propose_site_effects(table: Table, request: RegressionSpecification) -> Table:
    """Set `site_effects` to `AUTO`, unless the user has chosen for or against them, or the study has only curves."""
    is_default = request.site_effects is None and not table.has_only_curves
    if is_default:
        return change_section(table, site_effects=AUTO)
    return table


def set_grid(table: Table, grid: Sequence[float], request: RegressionSpecification, is_grid_given: bool) -> Table:
    """Return the table with this grid, after inserting the requested horizon into it.

    Args:
        is_grid_given: whether the grid comes from the user or from a schema, and was not derived from the data.
    """
    # The setting `fine_grid` does not change the grid. It makes reviews warn that a step may hold very few events.
    if request.steps is None:
        may_have_sparse_steps = is_grid_given and time_grid.is_fine(grid)
    else:
        may_have_sparse_steps = True  # a requested number of steps is not checked against the events
    needs_warning = not request.private and may_have_sparse_steps
    grid = time_grid.add_horizon(grid, request.horizon, request.steps)
    return change_section(table, grid=grid, horizon=request.horizon, fine_grid=needs_warning)


def find_unit(table: Table, requested_unit: str | None) -> str | None:
    assert table.survival is not None, "only a survival model has a time"
    time = table.survival.time
    column_unit = getattr(table.columns[time], "unit", None)
    # If no unit is given, look for one in the column's name, such as "os_months".
    return time_grid.find_time_unit(requested_unit or column_unit or time)
