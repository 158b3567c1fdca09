"""Correct the values that a database driver would fail on or misread, such as infinite dates and MySQL's BIT columns.

`fedbucket extract` applies these corrections before it converts a query's result to Arrow. To *drop* a value is to
replace it by None, a missing value. The row is kept.
"""

import math
import re
from collections.abc import Callable, Sequence
from datetime import date, datetime
from functools import partial
from typing import Any

import numpy as np
from sqlalchemy import Connection

from fedbucket.tables.sql.session import MYSQL_DIALECTS

# Positions in a column's description (PEP 249).
_TYPE_CODE = 1
_INTERNAL_SIZE = 3

_POSTGRESQL_TEMPORAL = (1082, 1083, 1114, 1184, 1186, 1266)  # date, time, timestamp, timestamptz, interval, timetz
_INFINITE = ("infinity", "-infinity")
_POSTGRESQL_INTERVAL = 1186
_MYSQL_DATES = (7, 10, 12, 14)  # the protocol's codes of TIMESTAMP, DATE, DATETIME and NEWDATE
_MYSQL_BIT = 16
_MYSQL_MAX_BIT_WIDTH = 64
# PostgreSQL's dates and times that Python cannot represent.
_BEYOND_PYTHON = re.compile(
    r"-?infinity"
    r"|24:00:00.*"  # the end of a day, with any time zone
    r"|\d{5,}-.*"  # a year after 9999, as in 10000-01-01
    r"|.* BC"  # such as 0044-03-15 BC
)


def choose_cleaner(dialect: str, column: Sequence[Any]) -> Callable[[Any], Any] | None:
    """Return the function that corrects each cell of a column with this PEP 249 description, if it needs one."""
    type_code = column[_TYPE_CODE]
    if dialect == "postgresql" and type_code in _POSTGRESQL_TEMPORAL:
        return _drop_infinite
    if dialect in MYSQL_DIALECTS and type_code in _MYSQL_DATES:
        return _drop_invalid_date
    if dialect in MYSQL_DIALECTS and type_code == _MYSQL_BIT:
        width = column[_INTERNAL_SIZE] or _MYSQL_MAX_BIT_WIDTH
        return partial(_read_bits, width)
    if dialect == "duckdb" and str(type_code).upper().startswith(("DATE", "TIMESTAMP")):
        return _drop_extreme_date
    if dialect == "duckdb" and str(type_code) == "FLOAT":
        return _shorten_float32
    return None


def is_calendar_interval(dialect: str, column: Sequence[Any]) -> bool:
    """Return whether a column's intervals can have months and years, which its driver converts to days."""
    type_code = str(column[_TYPE_CODE])
    if dialect == "postgresql":
        return type_code == str(_POSTGRESQL_INTERVAL)
    return dialect == "duckdb" and type_code == "INTERVAL"


def _shorten_float32(value: float | None) -> float | None:
    """Return a float32 with the digits that the database shows: 0.1 instead of 0.10000000149."""
    if value is None:
        return None
    return float(str(np.float32(value)))


def _drop_infinite(value: Any) -> Any:
    """Drop ±infinity, which arrives as text because of `keep_unreadable_times`."""
    if isinstance(value, str) and value in _INFINITE:
        return None
    return value


def _drop_invalid_date(value: Any) -> Any:
    """Drop a date such as 0000-00-00 or 1980-00-00, which drivers return as text."""
    return value if isinstance(value, date) else None


def _read_bits(width: int, value: Any) -> Any:
    """Return a BIT value of `width` bits as an integer; raises ValueError if its encoding is ambiguous.

    MariaDB sends a stored value in binary, but a computed value, such as MAX(flag), as decimal digits. In a
    BIT(8) column, b"1" could thus be a stored 49 (the byte's value) or a computed 1. In BIT(1), it can only be 1.
    """
    if not isinstance(value, bytes):
        return value
    stored = int.from_bytes(value, "big")
    if not value.isdigit():
        return stored
    stored_bytes = math.ceil(width / 8)
    is_also_valid_as_stored = stored < 2**width and len(value) == stored_bytes
    if is_also_valid_as_stored:
        raise ValueError(
            f"the driver cannot tell a stored BIT({width}) from a computed one, which needs CAST(… AS UNSIGNED)"
        )
    return int(value)


def _drop_extreme_date(value: Any) -> Any:
    """Drop Python's first and last date, which DuckDB's driver returns for ±infinity."""
    if value in (date.min, date.max, datetime.min, datetime.max):
        return None
    return value


def keep_unreadable_times(connection: Connection) -> None:
    """Make PostgreSQL's drivers return the text of a date or time that Python cannot hold.

    Otherwise psycopg fails without naming the column, and psycopg2 silently returns a wrong date.
    """
    if connection.dialect.name != "postgresql":
        return
    for oid in _POSTGRESQL_TEMPORAL:
        if connection.dialect.driver == "psycopg":
            _register_with_psycopg(connection.connection.driver_connection, oid)
        elif connection.dialect.driver == "psycopg2":
            _register_with_psycopg2(connection.connection.driver_connection, oid)


def _register_with_psycopg(connection: Any, oid: int) -> None:
    """Make psycopg 3 return the text of a value of the type `oid`, if it is infinite or cannot be loaded."""
    from psycopg import DataError, adapt, pq

    loader_class = connection.adapters.get_loader(oid, pq.Format.TEXT)
    standard = loader_class(oid, connection)

    class TolerantLoader(adapt.Loader):
        def load(self, data: Any) -> Any:
            # psycopg would read an infinite interval as zero. Testing for the "y" of "infinity" first avoids decoding
            # every cell.
            may_be_infinite = data[-1:] == b"y"
            if may_be_infinite and bytes(data).decode() in _INFINITE:
                return bytes(data).decode()
            try:
                return standard.load(data)
            except DataError:
                return bytes(data).decode()

    connection.adapters.register_loader(oid, TolerantLoader)


def _register_with_psycopg2(connection: Any, oid: int) -> None:
    from psycopg2 import extensions

    cast = partial(_cast_tolerantly, extensions.string_types[oid])
    extensions.register_type(extensions.new_type((oid,), "TOLERANT", cast), connection)


def _cast_tolerantly(standard: Any, text: str | None, cursor: Any) -> Any:
    """Apply psycopg2's `standard` cast, but keep the text of a value that Python cannot hold."""
    if text is None:
        return None
    is_one_day = text == "24:00:00" and standard.name == "INTERVAL"  # valid as an interval, but not as a time
    if _BEYOND_PYTHON.fullmatch(text) and not is_one_day:
        return text
    return standard(text, cursor)
