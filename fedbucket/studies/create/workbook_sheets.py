"""Settle which sheets `fedbucket new --from` reads, before a study has columns by which to choose them."""

from collections.abc import Callable, Collection, Sequence
from pathlib import Path

from fedbucket.protocol.errors import UnclearSheet
from fedbucket.protocol.settings import FileFormat
from fedbucket.tables.checks.flaws import refuse_flaws
from fedbucket.tables.detect.layout import detect_header, detect_layout
from fedbucket.tables.detect.sheet_choice import Sought, describe_lookalikes, quote_sheets
from fedbucket.tables.formats.sources import Source, declaration_of, detect_kind, list_shards, read_names
from fedbucket.tables.formats.workbooks import open_book

FindNamed = Callable[[Sequence[str]], Collection[str]]
"""Returns those of a header's columns that the user's options name."""


def settle_sheets(files: Sequence[str | Path], find_named: FindNamed) -> list[str | Path]:
    """Return the files, each workbook with its sheets declared; raises UnclearSheet.

    The sheets that a file declares are all that the user has named. It keeps those that it has. Any other workbook's
    sheet is chosen by the columns of another site's file, and by those that options name.
    """
    available = [_list_sheet_names(Path(file)) for file in files]
    named = [name for file in files for name in declaration_of(file).sheets]
    all_names = list(dict.fromkeys(name for names in available for name in names))
    unknown = [name for name in named if name not in all_names]
    if unknown:
        raise UnclearSheet(
            f"expected a workbook with the sheet {unknown[0]!r}, got {quote_sheets(all_names) or 'none'}"
        )

    narrowed = [_keep_sheets(file, names) for file, names in zip(files, available, strict=True)]
    is_open = [
        len(names) > 1 and not declaration_of(file).sheets for file, names in zip(narrowed, available, strict=True)
    ]
    if not any(is_open):
        return narrowed
    known: list[str] = []
    if not all(is_open):
        settled = narrowed[is_open.index(False)]
        known = read_names(detect_header(Source.of(settled, declaration_of(settled))))
    sought = Sought.among(known) if known else Sought(lambda header: len(find_named(header)), is_complete=False)
    return [_choose(file, sought) if must_choose else file for file, must_choose in zip(narrowed, is_open, strict=True)]


def _list_sheet_names(path: Path) -> list[str]:
    names: list[str] = []
    for shard in list_shards(path):
        if detect_kind(shard) == "workbook":
            with open_book(shard) as book:
                names += book.names
    return list(dict.fromkeys(names))


def _keep_sheets(file: str | Path, available: Collection[str]) -> str | Path:
    declared = declaration_of(file)
    if not declared.sheets:
        return file
    kept = [name for name in declared.sheets if name in available]
    if kept:
        return Source.of(file, declared.with_sheets(kept))
    return Source.of(file, FileFormat(**declared.model_dump(exclude={"sheet"}, exclude_unset=True)))


def _choose(file: str | Path, sought: Sought) -> Source:
    """Declare the chosen sheet. The default sheet needs no name, unless a site's check could mistake another for it."""
    declared = declaration_of(file)
    layout = detect_layout(Source.of(file, declared), sought)
    for path, workbook in layout.workbooks.items():
        refuse_flaws(describe_lookalikes(path, workbook))
    names = {workbook.read[0].name for workbook in layout.workbooks.values()}
    has_similar = any(workbook.has_similar for workbook in layout.workbooks.values())
    sheets = list(names) if has_similar and len(names) == 1 else layout.source.declared.sheets
    return Source.of(file, declared.with_sheets(sheets))
