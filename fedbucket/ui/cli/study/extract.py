"""`fedbucket extract`."""

import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import click

from fedbucket.client.data import find_query_digest, with_any_names
from fedbucket.files import require_replaceable
from fedbucket.output_kinds import NOTHING
from fedbucket.protocol.errors import FedbucketError, OutputRefused
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.stores import exists, open_store
from fedbucket.protocol.stores.urls import in_bucket, split
from fedbucket.protocol.visible import escape_invisible
from fedbucket.tables.sql.query import read_query
from fedbucket.ui.cli.brief import echo_notice
from fedbucket.ui.cli.terminal import FILE, is_interactive, plain_errors

if TYPE_CHECKING:
    from fedbucket.tables.sql.database import Database

_URL_VARIABLE = "FEDBUCKET_DATABASE_URL"
_PASSWORD_VARIABLE = "FEDBUCKET_DATABASE_PASSWORD"
_SUFFIX = ".parquet"
_REDRAW_EVERY = 0.2  # seconds between two reports of progress on a terminal
_LOG_EVERY = 10  # seconds between two reports of progress in a log
_CLEAR_LINE = "\r\x1b[K"


@click.command(name="extract")
@click.argument("sql", type=FILE)
@click.option(
    "--out",
    metavar="PATH|URL",
    help="A .parquet file or its folder, here or in your bucket  [default: beside SQL, with its name]",
)
def command(sql: Path, out: str | None) -> None:
    """Make a table from your own database.

    Runs the SELECT statement in the file SQL in a read-only transaction, and writes its result as one Parquet file. An
    earlier extract is replaced only when the new one is complete. Nothing is sent to a consortium.

    FEDBUCKET_DATABASE_URL holds the SQLAlchemy URL, such as postgresql+psycopg://USER@HOST/DATABASE or sqlite:///FILE,
    and FEDBUCKET_DATABASE_PASSWORD the password. Without the URL, a terminal asks for both.
    """
    with plain_errors("sql", after="an earlier extract is unchanged"):
        from fedbucket.tables.sql.extract import extract_table

        query = read_query(sql)
        limit_keyword = query.find_row_limit()
        if limit_keyword:
            raise FedbucketError(
                f"{sql}: expected a query without {limit_keyword}, with which one person's row can push another's out "
                "of the table, so that ε does not hold. Filter on each person's own values, as in "
                "WHERE person_id % 10 = 0"
            )
        target = _choose_target(sql, out)
        database = _ask_for_database()
        earlier_digest = find_query_digest(Path(), target)  # identifies the query of an earlier extract, if any
        if earlier_digest is None:
            _require_no_table(target)
        if not database.has_read_only_transactions:
            problem = "this database has no read-only transaction: use an account that may only read"
            echo_notice(Notice("writable-database", problem))

        with _show_progress() as on_rows:
            extract = extract_table(database, query, target, on_rows)
        click.echo(escape_invisible(f"Wrote {target}: {extract.rows:,} × {len(extract.columns):,} (rows × columns)"))
        click.echo(f"Query digest: {query.sha256[:16]}")

        for warning in extract.warnings:
            echo_notice(Notice("data-doubt", warning))
        if not extract.rows:
            echo_notice(Notice("no-usable-rows", "the query returned no rows, so the table is empty"))
        if earlier_digest not in (None, query.sha256):
            detail = (
                "Studies that were approved with another query can no longer use this table. "
                "List them with `fedbucket studies client.toml`"
            )
            echo_notice(Notice("table-changed", "the query has changed", detail))


def _choose_target(sql: Path, out: str | None) -> str:
    """Return the path or URL of the Parquet file to write. In a folder or a bucket, it is named after the SQL file."""
    if out is None:
        return str(sql.with_suffix(_SUFFIX))
    is_url = "://" in out
    if is_url and not _is_cloud_url(out):
        raise click.BadParameter("expected a path, or a gs://, az:// or s3:// URL", param_hint="--out")
    if out.lower().endswith(_SUFFIX) and not Path(out).is_dir():
        return out
    is_bucket = is_url and _is_bucket_root(out)
    if out.endswith("/") or is_bucket or Path(out).is_dir():
        return f"{out.rstrip('/')}/{sql.stem}{_SUFFIX}"
    raise click.BadParameter(f"expected a name that ends in {_SUFFIX}, or a folder that ends in /", param_hint="--out")


def _require_no_table(target: str) -> None:
    """Raise OutputRefused if a file or an object, which is no earlier extract, is in the way."""
    noun = "an earlier extract"
    location = in_bucket(target)
    if location is None:
        require_replaceable(Path(target), NOTHING._replace(noun=noun))
        return
    bucket_url, key = location
    if exists(with_any_names(open_store(bucket_url)), key):
        raise OutputRefused(f"{target} exists and is not {noun}, so it is not replaced: choose another name")


def _is_cloud_url(url: str) -> bool:
    """Return whether a URL names a cloud bucket, or anything in one."""
    return in_bucket(f"{url}/name") is not None  # `in_bucket` needs an object's name after the bucket


def _is_bucket_root(url: str) -> bool:
    """Return whether a cloud URL is valid, and has no path after the bucket."""
    names_object = in_bucket(url) is not None
    is_valid = split(url) is not None
    return is_valid and not names_object


def _ask_for_database() -> "Database":
    """Return the database that the environment names, or prompt for it; raises FedbucketError without a terminal."""
    from fedbucket.tables.sql.database import Database

    url = os.environ.get(_URL_VARIABLE)
    password = os.environ.get(_PASSWORD_VARIABLE)
    if url:
        return Database.from_url(url, password)
    if not is_interactive():
        raise FedbucketError(
            f"no database was given: set {_URL_VARIABLE} to its SQLAlchemy URL, and {_PASSWORD_VARIABLE} if it has one"
        )
    url = click.prompt("Database URL (not shown)", hide_input=True)
    if not password and Database.from_url(url).lacks_password:
        password = click.prompt("Password (empty for none)", hide_input=True, default="", show_default=False)
    return Database.from_url(url, password)


@contextmanager
def _show_progress() -> Iterator[Callable[[int], None]]:
    """Yield a function that reports the rows so far: on one line of a terminal, or in a log every few seconds."""
    is_terminal = sys.stderr.isatty()
    interval = _REDRAW_EVERY if is_terminal else _LOG_EVERY
    started_at = time.monotonic()
    last_reported_at = started_at

    def show(text: str) -> None:
        if is_terminal:
            click.echo(_CLEAR_LINE + text, err=True, nl=False, color=True)  # `color` keeps the escape code
        else:
            click.echo(text, err=True)

    def on_rows(rows: int) -> None:
        nonlocal last_reported_at
        now = time.monotonic()
        if now - last_reported_at >= interval:
            last_reported_at = now
            show(f"extracting: {rows:,} rows in {now - started_at:.0f} s")

    if is_terminal:
        show("waiting for the database")
    try:
        yield on_rows
    finally:
        if is_terminal:
            show("")
