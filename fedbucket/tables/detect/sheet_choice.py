"""Choose the sheet of a workbook by visibility, name and header.

The coordinator sees whether a site approves a study, so the number of a sheet's rows must decide nothing.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from fedbucket.protocol.errors import UnclearSheet
from fedbucket.protocol.settings import FileFormat
from fedbucket.tables.detect.file_section import toml_value
from fedbucket.tables.detect.sheet_facts import SheetFacts, inspect_sheet
from fedbucket.tables.formats.normalising import name_key
from fedbucket.tables.formats.workbooks import Workbook, open_book
from fedbucket.wording import series

_MIN_WIDTH = 4  # narrower sheets are often equally wide by chance
_RIVAL_SHARE = 2 / 3  # a sheet with this share of the best one's columns may be more of the table, with one renamed


class Sought(NamedTuple):
    """The columns to look for.

    Attributes:
        count_in: returns how many of them a header has.
        is_complete: whether they are all columns of the table. Otherwise the widest header with them is the table's.
    """

    count_in: Callable[[Sequence[str]], int]
    is_complete: bool

    @classmethod
    def among(cls, names: Sequence[str]) -> "Sought":
        """Return the search for a table with these column names; for any table if there are none."""
        keys = set(map(name_key, names))
        return cls(lambda header: len(keys.intersection(map(name_key, header))), is_complete=bool(keys))


@dataclass(frozen=True)
class ChosenSheets:
    """The sheets of one workbook.

    Attributes:
        is_default: whether `read` is the one sheet that is read without a declaration.
        unread, hidden: the names of the other visible sheets, and of the other hidden ones.
        has_similar: whether an unread sheet is known to share a column with the table.
        lookalikes: the unread visible sheets that are as wide as the table, so that they may continue it.
    """

    read: Sequence[SheetFacts]
    is_default: bool
    unread: Sequence[str]
    hidden: Sequence[str]
    has_similar: bool = False
    lookalikes: Sequence[str] = ()


def choose_sheets(path: Path, declared: FileFormat, sought: Sought) -> ChosenSheets:
    """Return a workbook's declared sheets, or else the visible one with the columns; raises UnclearSheet, TaskError."""
    with open_book(path) as book:
        others: list[SheetFacts] = []
        if "sheet" in declared.model_fields_set or not book.visible:
            read = [inspect_sheet(book, name, declared) for name in declared.sheets or [book.find_default(declared)]]
        else:
            visible = [inspect_sheet(book, name, declared) for name in book.visible]
            read = [_choose(book, visible, sought)]
            others = [sheet for sheet in visible if sheet is not read[0]]
        names = [sheet.name for sheet in read]
        keys = set(map(name_key, read[0].header))
        return ChosenSheets(
            read,
            is_default=not declared.sheets and names == [book.find_default(declared)],
            unread=[name for name in book.visible if name not in names],
            hidden=[name for name in book.hidden if name not in names],
            has_similar=any(keys.intersection(map(name_key, sheet.header)) for sheet in others),
            lookalikes=[sheet.name for sheet in others if len(sheet.header) == len(read[0].header) >= _MIN_WIDTH],
        )


def _choose(book: Workbook, visible: Sequence[SheetFacts], sought: Sought) -> SheetFacts:
    matches = [sought.count_in(sheet.header) for sheet in visible]
    if sought.is_complete and not any(matches) and book.hidden:
        raise UnclearSheet(
            f"{book.path}: no visible sheet has the columns, and a hidden one is read only if you name it: "
            f"{quote_sheets(book.hidden)}. {_advise(book.hidden[:1])}"
        )
    rivals = _keep_best(visible, matches)
    if not sought.is_complete or not any(matches):
        rivals = _keep_best(rivals, [len(sheet.header) for sheet in rivals])
    if len(rivals) == 1 or not rivals[0].header:
        return rivals[0]
    names = [sheet.name for sheet in rivals]
    finding = "have the columns" if any(matches) else "each hold a table"
    raise UnclearSheet(f"{book.path}: the sheets {quote_sheets(names)} {finding}. {_advise(names)}")


def _keep_best(sheets: Sequence[SheetFacts], scores: Sequence[int]) -> list[SheetFacts]:
    return [sheet for sheet, score in zip(sheets, scores, strict=True) if score >= _RIVAL_SHARE * max(scores)]


def quote_sheets(names: Sequence[str]) -> str:
    """Return the names of sheets for a message."""
    return series([repr(name) for name in names])


def describe_lookalikes(path: Path, sheets: ChosenSheets) -> Iterator[str]:
    """Yield a problem if a sheet that is not read may hold more of the table's rows."""
    if sheets.lookalikes:
        name = sheets.read[0].name
        yield (
            f"{path}: {quote_sheets(sheets.lookalikes)} may continue the sheet {name!r}, with as many columns under "
            f"other headings or none. If so, copy the header of {name!r} there. {_advise([name])}"
        )


def _advise(names: Sequence[str]) -> str:
    value = toml_value(names[0] if len(names) == 1 else list(names))
    return (
        f"Name each sheet to read: with --sheet in `new` and `predict`, or as in `sheet = {value}` in [file] of "
        "client.toml"
    )
