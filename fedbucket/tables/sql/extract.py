"""Stream a query's result into one Parquet file, for `fedbucket extract`. The file appears only when it is complete."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pyarrow as pa
from pyarrow import parquet
from sqlalchemy import Connection, CursorResult
from sqlalchemy.exc import OperationalError

from fedbucket.files import private_scratch, replacing
from fedbucket.protocol import system
from fedbucket.protocol.errors import FedbucketError
from fedbucket.protocol.stores import open_store
from fedbucket.protocol.stores.cloud import CloudStore
from fedbucket.protocol.stores.urls import in_bucket
from fedbucket.tables.formats.provenance import QUERY_KEY
from fedbucket.tables.sql.columns import RowConverter
from fedbucket.tables.sql.database import Database
from fedbucket.tables.sql.privileges import warn_of_privileges
from fedbucket.tables.sql.query import Query
from fedbucket.tables.sql.session import read_quoting, read_warnings
from fedbucket.tables.sql.special_values import keep_unreadable_times
from fedbucket.tables.sql.statements import require_one_query

_FIRST_ROWS = 16  # the first batch is small, because the size of a row is not known yet
_BATCH_BYTES = 2**19  # measured in Arrow; as Python objects, the same rows take up to twenty times as much
_GROUP_BYTES = 2**24  # the size of a row group, which a reader decodes at once


@dataclass(frozen=True)
class Extract:
    """The number of rows and the columns of a written table, and warnings for the user."""

    rows: int
    columns: tuple[str, ...]
    warnings: tuple[str, ...] = ()


def extract_table(
    database: Database, query: Query, out: str, on_rows: Callable[[int], None] = lambda rows: None
) -> Extract:
    """Run a query, and write its result to `out`. After any failure, an earlier file there is unchanged.

    Args:
        out: the path of a Parquet file, or its URL in a cloud bucket.
        on_rows: called after each batch with the number of rows so far.

    Raises:
        FedbucketError: the text is not one query, or the database, the query or the bucket failed.

    Example:
        extract_table(Database.from_url("sqlite:///omop.db"), read_query(Path("cohort.sql")), "cohort.parquet")
    """
    with _publishing(out) as draft, database.connect() as connection:
        require_one_query(query.text, connection.dialect.name, read_quoting(connection))
        keep_unreadable_times(connection)  # a date such as "infinity" then reaches the converter as text
        if connection.dialect.name == "sqlite":
            _check_quoted_names(connection, query)
        # With "no_parameters", the driver does not take a % in the query for a placeholder.
        options = {"stream_results": True, "no_parameters": True}
        with connection.exec_driver_sql(query.text, execution_options=options) as result:
            if not result.returns_rows:
                raise FedbucketError("the query returns no table: expected one SELECT statement")
            converter = RowConverter(connection.dialect.name, result.cursor.description)
            schema = converter.schema.with_metadata({QUERY_KEY: query.sha256})
            row_count = _write_batches(draft, schema, _fetch_batches(result, converter), on_rows)
        warnings = read_warnings(connection)
        warnings += warn_of_privileges(connection)
    warnings += _warn_of_conversions(converter, row_count)
    return Extract(row_count, tuple(schema.names), tuple(warnings))


def _warn_of_conversions(converter: RowConverter, row_count: int) -> Iterator[str]:
    for name, count in converter.dropped.items():
        if count:
            problem = f"{count:,} of {row_count:,} values are infinite or invalid dates"
            yield f"column {name!r}: {problem}, and were written as missing"
    for name in sorted(converter.long_intervals):  # the columns with an interval of 30 days or more
        yield (
            f"column {name!r}: intervals were written as days. If they have months or years, as from age(), a year "
            "may have counted as 360 days: subtract the dates instead"
        )


def _check_quoted_names(connection: Connection, query: Query) -> None:
    """Raise FedbucketError for an unknown column in double quotes, which SQLite would silently read as a string."""
    with_backticks = query.quote_with_backticks()  # in backticks, an unknown name is an error
    if with_backticks == query.text:  # it has no name in double quotes
        return
    try:
        connection.exec_driver_sql(f"EXPLAIN {with_backticks}", execution_options={"no_parameters": True}).close()
    except OperationalError as error:  # ignore other faults: the real query will report them, with the user's quotes
        if "no such column" in str(error.orig):
            advice = "Correct the name, or use single quotes if it is a string"
            raise FedbucketError(f"the query failed: {error.orig}. {advice}") from None


def _fetch_batches(result: CursorResult[Any], converter: RowConverter) -> Iterator[Any]:
    """Yield the result as Arrow batches, doubling their number of rows until a batch has about `_BATCH_BYTES`."""
    batch_rows = _FIRST_ROWS
    while rows := result.fetchmany(batch_rows):
        batch = converter.convert(rows)
        fitting_rows = _BATCH_BYTES * len(rows) // batch.nbytes
        batch_rows = max(1, min(2 * batch_rows, fitting_rows))
        yield batch


def _write_batches(path: Path, schema: Any, batches: Iterator[Any], on_rows: Callable[[int], None]) -> int:
    """Write the batches in row groups of about `_GROUP_BYTES`, and return the number of rows."""
    row_count = 0
    group = []
    with parquet.ParquetWriter(path, schema) as writer:
        for batch in batches:
            group.append(batch)
            row_count += len(batch)
            on_rows(row_count)
            if sum(pending.nbytes for pending in group) >= _GROUP_BYTES:
                writer.write_table(pa.Table.from_batches(group))
                group = []
        if group:
            writer.write_table(pa.Table.from_batches(group))
    return row_count


@contextmanager
def _publishing(out: str) -> Iterator[Path]:
    """Yield a temporary file, which takes the place of `out` if the block ends without an error."""
    location = in_bucket(out)
    if location is None:
        Path(out).parent.mkdir(parents=True, exist_ok=True)
        is_new = not Path(out).exists()  # a new file is private, and an existing one keeps its permissions
        with replacing(Path(out), is_private=is_new) as draft:
            yield draft
            with draft.open("r+b") as file:  # Windows flushes only a file that is open for writing
                system.flush(file.fileno())
        return
    bucket_url, key = location
    store = open_store(bucket_url)
    assert isinstance(store, CloudStore), "`in_bucket` finds only cloud buckets"
    with private_scratch() as folder:
        draft = folder / "extract.parquet"
        yield draft
        store.with_any_names().upload_data(key, draft)  # the user's file name need not be a valid protocol key
