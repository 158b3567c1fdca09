"""Recognise the made-up rows of a rehearsal. A column marks them, so the mark survives a copy or a conversion."""

from collections.abc import Collection
from pathlib import Path

from fedbucket.protocol.errors import MadeUpRows, TaskError
from fedbucket.tables.formats.normalising import name_key

MARKER = "fedbucket_made_up"
"""The name of the first column of every file of made-up rows."""

_HEAD_BYTES = 64


def is_made_up_file(path: Path) -> bool:
    """Return whether a file is a CSV file of made-up rows, as `fedbucket new --dictionary` writes it."""
    try:
        with path.open("rb") as file:
            return MARKER.encode() in file.read(_HEAD_BYTES)
    except OSError, ValueError:  # `data` may be a folder, a URL, or any text for a task
        return False


def has_marker(names: Collection[str]) -> bool:
    """Return whether a table with these column names has made-up rows."""
    return MARKER in map(name_key, names)  # the other columns match in any spelling too


def require_marker(source: str | Path, names: Collection[str]) -> None:
    """Raise TaskError unless a table with these column names has made-up rows."""
    if not has_marker(names):
        raise TaskError(
            f"{source}: expected made-up rows, with the column {MARKER!r}, because the study is marked as a rehearsal "
            "(table.made_up). Real data need a study without that mark, in which no site has made-up rows"
        )


def require_real_rows(source: str | Path, names: Collection[str]) -> None:
    """Raise MadeUpRows if a table with these column names has made-up rows."""
    if has_marker(names):
        raise MadeUpRows(
            f"{source}: expected real data, got the made-up rows of a rehearsal. They serve only `fedbucket check`, "
            "`run` and `emulate` in their own folder"
        )
