"""The limit on the columns of a proposal, which the files' headers can show before any row is read."""

from collections.abc import Sequence
from pathlib import Path

from fedbucket.protocol.errors import TaskError
from fedbucket.tables.detect.layout import detect_header
from fedbucket.tables.formats.normalising import name_key
from fedbucket.tables.formats.sources import Source, declaration_of, read_names

MAX_COLUMNS = 2000  # noise grows with √columns, and a longer schema cannot be reviewed
# Columns that only name the site do not count towards the limit. A header cannot identify them, hence this margin.
_SITE_COLUMNS = 20


def refuse_wide_table(file: str | Path, columns: int) -> None:
    """Raise TaskError if a proposal would have to consider more than `MAX_COLUMNS`."""
    if columns > MAX_COLUMNS:
        raise TaskError(
            f"{file}: expected at most {MAX_COLUMNS:,} columns, got {columns:,}: keep only those that the "
            "model needs, because each one adds noise"
        )


def refuse_wide_headers(files: Sequence[str | Path]) -> None:
    """Raise TaskError if the files clearly have too many columns in common."""
    headers: list[set[str]] = []
    for file in files:
        source = detect_header(Source.of(file, declaration_of(file)))
        headers.append({name_key(name) for name in read_names(source)})
        if len(set.intersection(*headers)) <= MAX_COLUMNS + _SITE_COLUMNS:
            return
    refuse_wide_table(files[0], len(set.intersection(*headers)))
