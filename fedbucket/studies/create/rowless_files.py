"""Recognise what `fedbucket new --from` cannot draft from: a data dictionary, a bare header, or made-up rows."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from fedbucket.protocol.errors import FedbucketError, RequestError
from fedbucket.protocol.settings import FileFormat
from fedbucket.studies.create.trial_sites import HeldTable, OneTable, SiteData
from fedbucket.tables.detect.sheet_choice import Sought
from fedbucket.tables.detect.sheet_facts import inspect_sheet
from fedbucket.tables.dictionaries.codebook import find_codebook
from fedbucket.tables.dictionaries.reading import name_dictionary_format
from fedbucket.tables.formats.made_up import MARKER, is_made_up_file, require_real_rows
from fedbucket.tables.formats.sources import detect_kind, read_names, read_raw
from fedbucket.tables.formats.workbooks import list_sheets, open_book

_LARGEST_HEADER = 2**17  # bytes; a larger file is not read here


def require_rows(data: SiteData) -> None:
    """Raise FedbucketError, with the option to use instead, unless the tables may hold real rows."""
    if isinstance(data, OneTable):
        tables = [data.table]
    else:
        tables = list(data.values() if isinstance(data, Mapping) else data)
    paths = [Path(table) for table in tables if not isinstance(table, HeldTable)]
    for path in paths:
        if is_made_up_file(path):
            require_real_rows(path, [MARKER])
        dictionary_format = name_dictionary_format(path)
        if dictionary_format is not None and not _has_described_sheet(path):
            problem = f"{path} is {dictionary_format}, and has no rows of data. Draft from it as a dictionary"
            raise RequestError("data", problem, related=["dictionary"])
    if len(paths) == len(tables) and paths and all(map(_is_bare_header, paths)):
        problem = (
            f"{paths[0]}: a header and no rows, which shows no types and levels. To draft without rows, list each "
            "column's name, type and levels in a data dictionary"
        )
        raise RequestError("data", problem, related=["dictionary"])


def _has_described_sheet(path: Path) -> bool:
    """Return whether a workbook has the data beside their codebook."""
    codebook = find_codebook(path) if detect_kind(path) == "workbook" else None
    if codebook is None:
        return False
    described = Sought.among([row["name"] for row in codebook.rows if row["name"]])
    with open_book(path) as book:
        headers = [inspect_sheet(book, name, FileFormat()).header for name in book.visible]
    return any(described.count_in(header) > len(header) / 2 for header in headers)


def _is_bare_header(path: Path) -> bool:
    with suppress(FedbucketError, OSError):  # the draft reports what is wrong with the file
        if path.is_file() and path.stat().st_size <= _LARGEST_HEADER and not _has_several_sheets(path):
            names = read_names(path)
            return len(names) > 1 and not any(read_raw(path, names[:1], skip_empty=True))
    return False


def _has_several_sheets(path: Path) -> bool:
    return detect_kind(path) == "workbook" and len(list_sheets(path)) > 1
