"""Set up the database session of `fedbucket extract`, for each SQL dialect.

The session is read-only for the dialects in `SETUP`. For some of them, `SETUP` also overrides server settings that
would change or truncate the result, such as the time zone or a limit on rows.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from sqlalchemy import Connection
from sqlalchemy.exc import SQLAlchemyError

from fedbucket.protocol.errors import FedbucketError

MYSQL_DIALECTS = ("mysql", "mariadb")
_MYSQL_SETUP = (
    # The whole session is read-only, because TRUNCATE and DROP commit implicitly, and so escape a single transaction.
    "SET SESSION TRANSACTION READ ONLY",
    # Lift the limits on the number of rows (to 2⁶⁴ - 1), and on the length of a GROUP_CONCAT (to 1 GiB).
    "SET time_zone = '+00:00', sql_select_limit = 18446744073709551615, group_concat_max_len = 1073741824",
    "SET max_error_count = 65535, sql_notes = 0",  # keep as many warnings as possible for `read_warnings`
    "START TRANSACTION READ ONLY",
)
SETUP: Mapping[str, tuple[str, ...]] = {
    "postgresql": (
        # The setting is committed, so that it outlasts a rollback. The statements are sent in one message, so that a
        # connection pooler runs them on the same connection.
        "SET default_transaction_read_only = on; COMMIT; BEGIN READ ONLY",
        "SET LOCAL TimeZone = 'UTC'",
        "SET LOCAL DateStyle = 'ISO'",
        "SET LOCAL IntervalStyle = 'postgres'",
        "SET LOCAL extra_float_digits = 3",  # send floats with full precision
        "SET LOCAL cursor_tuple_fraction = 1",  # plan for all rows, and not for the first ones
    ),
    "sqlite": ("PRAGMA query_only = ON",),
    "mysql": _MYSQL_SETUP,
    "mariadb": _MYSQL_SETUP,
    "duckdb": ("SET TimeZone = 'UTC'", "SET Calendar = 'gregorian'"),  # its file is opened read-only
    "oracle": ("SET TRANSACTION READ ONLY",),
}
"""The first statements of a session, for each dialect that can refuse writes."""

# The warnings by which MySQL and MariaDB report an incomplete result.
_INCOMPLETE_RESULT_CODES = {
    1260,  # a GROUP_CONCAT was truncated
    1301,  # a value was larger than max_allowed_packet
    1931,  # the query reached its limit on examined rows
}


@contextmanager
def read_only_session(connection: Connection) -> Iterator[None]:
    """Apply `SETUP` for the duration of the block."""
    for statement in SETUP.get(connection.dialect.name, ()):
        connection.exec_driver_sql(statement)
    try:
        yield
    finally:
        if connection.dialect.name == "postgresql":  # a pooler hands the connection to another program next
            with suppress(SQLAlchemyError):
                connection.exec_driver_sql("ROLLBACK; RESET default_transaction_read_only")


def confine_duckdb(connection: Connection, scratch: Path) -> None:
    """Let DuckDB spill rows only into `scratch`, instead of beside its file, and download no extension."""
    quoted = str(scratch).replace("'", "''")
    # With `no_parameters`, the driver does not take any part of the path for a parameter's placeholder.
    for setting in (f"temp_directory = '{quoted}'", "autoinstall_known_extensions = false"):
        connection.exec_driver_sql(f"SET {setting}", execution_options={"no_parameters": True})


def read_quoting(connection: Connection) -> dict[str, list[str]]:
    """Return overrides for sqlglot's tokenizer if the session reads backslashes or double quotes in an unusual way."""
    quoting: dict[str, list[str]] = {}
    if connection.dialect.name == "postgresql":
        if connection.exec_driver_sql("SHOW standard_conforming_strings").scalar() == "off":
            quoting["STRING_ESCAPES"] = ["'", "\\"]
    elif connection.dialect.name in MYSQL_DIALECTS:
        modes = str(connection.exec_driver_sql("SELECT @@sql_mode").scalar())
        if "NO_BACKSLASH_ESCAPES" in modes:
            quoting["STRING_ESCAPES"] = ["'", '"']
        if "ANSI_QUOTES" in modes:
            quoting |= {"QUOTES": ["'"], "IDENTIFIERS": ["`", '"']}
    return quoting


def read_warnings(connection: Connection) -> list[str]:
    """Return the first warning of each kind about the last query; raises FedbucketError if its result was cut short.

    Only MySQL and MariaDB are checked, because they report as warnings some problems that are errors elsewhere.
    """
    if connection.dialect.name not in MYSQL_DIALECTS:
        return []
    listed = connection.exec_driver_sql("SHOW WARNINGS").all()
    # A later entry overwrites an earlier one, so reversing keeps the first message of each code.
    messages = {code: message for _level, code, message in reversed(listed)}
    incomplete = messages.keys() & _INCOMPLETE_RESULT_CODES
    if incomplete:
        message = messages[incomplete.pop()]
        raise FedbucketError(
            f"the database cut the result short: {message}\nRaise that limit on the server, or end the URL with "
            "?init_command=SET+NAME=VALUE"
        )
    warnings = [f"the database reports: {message}" for message in messages.values()]
    if connection.exec_driver_sql("SELECT @@warning_count").scalar_one() > len(listed):
        warnings.append("the database dropped further warnings, so the result may be incomplete: fix these first")
    return warnings
