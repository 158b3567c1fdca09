"""Find the inputs of a private regression for which the forecast of the intervals' width does not hold.

An input is *sparse* if most rows share one value, usually 0, and a few others carry nearly all its information. The fit
clips just those rows, and widens the interval to allow for that. The findings have no noise, so they stay local.
"""

from collections.abc import Iterator

import numpy as np

from fedbucket.protocol.notices import Code, Notice
from fedbucket.protocol.settings import Numeric, Table
from fedbucket.table_models.regression.design import Design
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats
from fedbucket.wording import percent, series

_MIN_ROWS = 100
_NEARLY_ALL = 0.9
_MOST = 0.5  # from this share on, an input is sparse if its other values have a long tail
_LONG_TAIL_KURTOSIS = 25
_MAX_SHOWN_SHARE = 0.999  # a larger one could be rounded to 100 %


def find_sparse_inputs(table: Table, rows: Columns) -> dict[str, tuple[float, float]]:
    """Return each sparse input's usual value, and the share of the complete rows that have it."""
    design = Design(table)
    rows = design.complete_rows(rows)
    sparse = {}
    for name, column in design.inputs.items():
        if not isinstance(column, Numeric):
            continue
        values = design.values_of(name, rows.values)
        values = values[np.isfinite(values)]
        is_flag = np.isin(values, (0, 1)).all()
        if len(values) < _MIN_ROWS or is_flag or np.ptp(values) == 0:
            continue
        usual = float(np.median(values))
        share = float(np.mean(values == usual))
        if share >= _NEARLY_ALL or (share >= _MOST and _measure_kurtosis(values) >= _LONG_TAIL_KURTOSIS):
            sparse[name] = (usual, share)
    return sparse


def warn_of_sparse_inputs(table: Table, rows: Columns, code: Code) -> Iterator[Notice]:
    """Yield one notice for all sparse inputs. Only its detail quotes the rows."""
    sparse = find_sparse_inputs(table, rows)
    if not sparse:
        return
    findings = [
        f"{name!r} is {usual:g} in {_format_share(share)} of the rows" for name, (usual, share) in sparse.items()
    ]
    names = series([repr(name) for name in sparse])
    yield Notice(
        code,
        f"Intervals for {names} may be many times as wide as exact ones, or withheld.",
        f"{series(findings)}, and a private fit limits the influence of the few other rows.",
        "Recode such an input as a category, such as none, low and high.",
    )


def _format_share(share: float) -> str:
    return f"over {percent(_MAX_SHOWN_SHARE)}" if share > _MAX_SHOWN_SHARE else percent(share)


def _measure_kurtosis(values: Floats) -> float:
    squares = np.square((values - values.mean()) / np.ptp(values))  # scaled, so that no power overflows
    return float(np.square(squares).mean() / squares.mean() ** 2)
