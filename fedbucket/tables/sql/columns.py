"""Convert a query's result to Arrow for `fedbucket extract`.

A cell's value must not depend on other rows, or on the machine that runs the query. A column's type therefore comes
from the database's description of the result, never from its values. If the description gives no exact type, as always
in SQLite, the column is text, and each cell is formatted according to its own Python type.
"""

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, time, timedelta
from decimal import Decimal
from typing import Any

import pyarrow as pa

from fedbucket.protocol.errors import FedbucketError
from fedbucket.tables.formats.normalising import tidy_text
from fedbucket.tables.formats.raw import typed_text
from fedbucket.tables.sql.special_values import choose_cleaner, is_calendar_interval

_POSTGRESQL_TYPES: Mapping[int, Any] = {  # by the type's object identifier in pg_type
    16: pa.bool_(),  # boolean
    20: pa.int64(),  # bigint
    21: pa.int64(),  # smallint
    23: pa.int64(),  # integer
    700: pa.float64(),  # real
    701: pa.float64(),  # double precision
    1082: pa.date32(),  # date
    1114: pa.timestamp("us"),  # timestamp
    1184: pa.timestamp("us", "UTC"),  # timestamp with time zone
}
_POSTGRESQL_NUMERIC = 1700
_MONTH = timedelta(days=30)  # drivers convert each month of an interval to this many days
_MAX_PRECISION = 38  # digits of Arrow's decimal128


def build_schema(dialect: str, description: Sequence[Sequence[Any]]) -> Any:
    """Return the Arrow schema of a result with this PEP 249 description; raises FedbucketError for a repeated name."""
    names = [str(column[0]) for column in description]
    name_counts = Counter(map(tidy_text, names))
    repeated = [repr(name) for name, count in name_counts.items() if count > 1]
    if repeated:
        raise FedbucketError(
            f"the query returns several columns named {', '.join(repeated)}: list the columns, and name each with AS"
        )
    if dialect == "postgresql":
        types = [_choose_postgresql_type(column) for column in description]
    else:
        types = [pa.string()] * len(description)
    return pa.schema(zip(names, types, strict=True))


def _choose_postgresql_type(column: Sequence[Any]) -> Any:
    _name, code, _display_size, _internal_size, precision, scale, *_ = column
    is_fixed_point = code == _POSTGRESQL_NUMERIC and precision and scale is not None
    if is_fixed_point and 0 <= scale <= precision <= _MAX_PRECISION:
        return pa.decimal128(precision, scale)
    return _POSTGRESQL_TYPES.get(code, pa.string())


class RowConverter:
    """Converts a result's rows batch by batch, given the cursor's PEP 249 `description`.

    Attributes:
        dropped: for each column, how many infinite or invalid dates have been replaced by missing values.
        long_intervals: the columns in which an interval of 30 days or more has occurred. It may have been stored as
            months or years, which convert to days only approximately.
    """

    def __init__(self, dialect: str, description: Sequence[Sequence[Any]]) -> None:
        self.schema = build_schema(dialect, description)
        self.dropped: Counter[str] = Counter()
        # A cleaner corrects one cell, for example by turning an infinite date into None. Most columns need none.
        self._cleaners = [choose_cleaner(dialect, column) for column in description]
        self.long_intervals: set[str] = set()
        self._interval_columns = {str(column[0]) for column in description if is_calendar_interval(dialect, column)}

    def convert(self, rows: Sequence[Sequence[Any]]) -> Any:
        """Return rows of Python values as an Arrow record batch; raises FedbucketError, which names the column."""
        arrays = []
        columns = zip(*rows, strict=True)
        for values, field, clean in zip(columns, self.schema, self._cleaners, strict=True):
            try:
                cleaned = list(map(clean, values)) if clean else values
                array = _convert_column(cleaned, field.type)
            except (pa.ArrowException, TypeError, ValueError, OverflowError) as error:
                if pa.types.is_temporal(field.type):
                    problem = "expected dates in the years 1 to 9999"
                else:
                    problem = str(error)
                raise FedbucketError(f"column {field.name!r}: {problem}. Convert or omit it in the query") from None
            arrays.append(array)
            if clean:
                self.dropped[field.name] += array.null_count - values.count(None)  # count only the new nulls
            if field.name in self._interval_columns and any(map(_may_have_months, values)):
                self.long_intervals.add(field.name)
        return pa.record_batch(arrays, schema=self.schema)


def _may_have_months(value: Any) -> bool:
    return isinstance(value, timedelta) and abs(value) >= _MONTH


def _convert_column(values: Sequence[Any], arrow_type: Any) -> Any:
    if arrow_type != pa.string():
        return pa.array(values, arrow_type, from_pandas=True)  # NaN becomes null, which a decimal column needs
    if set(map(type, values)) <= {str, type(None)}:  # nothing needs formatting
        return pa.array(values, arrow_type)
    texts = [None if value is None else format_cell(value) for value in values]
    return pa.array(texts, arrow_type)


def format_cell(value: Any) -> str:
    """Return a value as text that is parsed the same way whatever formats a site declares in its `[file]` section.

    Times with a zone are converted to UTC, and an interval is a number of days.
    """
    match value:
        case bool():
            return "true" if value else "false"
        case Decimal():
            return _format_decimal(value)
        case datetime():
            moment = value.astimezone(UTC) if value.tzinfo else value
            return moment.isoformat(" ")
        case time():
            return value.isoformat()
        case timedelta():
            return typed_text(value / timedelta(days=1))
        case bytes() | bytearray() | memoryview():
            return value.hex()
        case list() | tuple() | dict():
            return json.dumps(value, default=format_cell, ensure_ascii=False)
    return typed_text(value)


def _format_decimal(value: Decimal) -> str:
    if not value.is_finite():
        return typed_text(float(value))
    whole, _, fraction = format(value, "f").partition(".")
    fraction = fraction.rstrip("0")
    if len(fraction) == 3:
        fraction += "0"  # with "." as the thousands separator, 1.234 would be read as 1234
    return f"{whole}.{fraction}" if fraction else whole
