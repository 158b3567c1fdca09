"""Detect the layout of a file: its sheet, title lines, row names, quoting and footer. Local use only."""

import math
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any

from fedbucket.protocol.errors import LimitExceeded, TaskError
from fedbucket.protocol.settings import FileFormat
from fedbucket.tables.detect.survey import Survey, take_survey
from fedbucket.tables.formats.delimited import SEPARATORS, open_text, split_row
from fedbucket.tables.formats.limits import MAX_ROW
from fedbucket.tables.formats.normalising import name_key, parse_number
from fedbucket.tables.formats.raw import typed_text
from fedbucket.tables.formats.sources import Source, detect_kind, list_shards
from fedbucket.tables.formats.workbooks import list_sheets, read_sheet

_HEADER_SEARCH_LINES = 60
_MAX_FOOTER_LINES = 3


def detect_header(source: Source, agreed: Sequence[str] = ()) -> Source:
    """Return the source with its sheet, title lines and row names declared. Existing declarations are kept."""
    path = list_shards(Path(source))[0]
    declared = source.declared
    kind = detect_kind(path)
    detected = dict[str, Any]()
    if kind == "workbook":
        detected = _find_sheet(path, declared, agreed)
    elif kind == "text":
        detected = _find_header(_split_first_lines(path, declared))
    changes = {name: value for name, value in detected.items() if name not in declared.model_fields_set}
    return Source.of(source, declared.model_copy(update=changes))


def _find_sheet(path: Path, declared: FileFormat, agreed: Sequence[str]) -> dict[str, Any]:
    """Choose the sheet with most agreed names near its top and, among those, most cells."""
    sheets = [declared.sheet] if declared.sheet else list_sheets(path)
    wanted = set(map(name_key, agreed))
    candidates = []
    for sheet in sheets:
        rows = read_sheet(path, sheet)
        top = [list(map(typed_text, row)) for row in rows[:_HEADER_SEARCH_LINES]]
        matches = len(wanted & {name_key(cell) for row in top for cell in row})
        candidates.append(((matches, sum(map(len, rows))), sheet, top))
    _, sheet, top = max(candidates, key=lambda each: each[0])
    used = [place for place, cells in enumerate(zip(*top, strict=True)) if any(cells)]
    settings = _find_header([[row[place] for place in used] for row in top])
    if sheet != sheets[0]:
        settings["sheet"] = sheet
    return settings


def _split_first_lines(path: Path, declared: FileFormat) -> list[list[str]]:
    with open_text(path, declared.encoding) as file:
        lines = [
            line.rstrip("\n")
            for line in islice(iter(lambda: file.readline(MAX_ROW // _HEADER_SEARCH_LINES), ""), _HEADER_SEARCH_LINES)
        ]
    if lines and lines[0].lstrip('"').startswith("sep="):
        lines[0] = ""
    splits = []
    for separator in declared.separator or SEPARATORS:
        rows = (split_row(line, separator, declared.quoting) for line in lines)
        splits.append([row if isinstance(row, list) else [] for row in rows])
    return max(splits, key=lambda rows: _usual_width(rows)[::-1])


def _usual_width(rows: list[list[str]]) -> tuple[int, int]:
    """Return the most frequent number of cells above one, and how many rows have it."""
    return next(iter(Counter(len(row) for row in rows if len(row) > 1).most_common(1)), (0, 0))


def _find_header(rows: list[list[str]]) -> dict[str, Any]:
    width, _ = _usual_width(rows)
    filled = [(number, row) for number, row in enumerate(rows) if any(cell.strip() for cell in row)]
    for index, (number, row) in enumerate(filled[:-1]):
        names = sum(bool(cell.strip()) for cell in row)
        below = filled[index + 1][1]
        if _has_number(row) and 2 * names > width:
            break  # a data row
        if 2 * names > width and (len(row) >= width or _has_number(below)):
            settings: dict[str, Any] = {"title_lines": number} if index else {}
            rest = [each for _, each in filled[index + 1 :] if each]
            has_row_names = len(row) == width - 1 and len({each[0] for each in rest}) == len(rest) > 2
            is_full = all(len(each) == width for each in rest) and any(each[-1] for each in rest)
            if has_row_names and is_full:
                settings["row_names"] = True
            return settings
    return {}


def _has_number(row: list[str]) -> bool:
    return any(not math.isnan(parse_number(cell)) for cell in row)


def survey_rows(source: Source, select: Callable[[Source], Sequence[str]], files: int = 1) -> tuple[Source, Survey]:
    """Return the source with a declaration under which all its rows can be read, and their survey.

    Args:
        select: returns the columns to count.
        files: as in `take_survey`.

    Raises:
        TaskError: the file is malformed under every declaration. The error is that of the given one.
    """
    try:
        return source, take_survey(source, select(source), files)
    except LimitExceeded:
        raise
    except TaskError:
        for other in _list_alternatives(source):
            with suppress(TaskError):
                survey = take_survey(other, select(other), files)
                if _is_plausible(source.declared, other.declared, survey):
                    return other, survey
        raise


def _list_alternatives(source: Source) -> Iterator[Source]:
    """Yield other declarations. If each line is a row without quoting, no line is taken for part of a cell."""
    if detect_kind(list_shards(Path(source))[0]) != "text":
        return
    footer = {"skip_malformed": True}
    for change in ({"quoting": False}, {"multiline": True}, footer, {"multiline": True} | footer):
        if not change.keys() & source.declared.model_fields_set:
            yield Source.of(source, source.declared.model_copy(update=change))


def _is_plausible(given: FileFormat, other: FileFormat, survey: Survey) -> bool:
    if not survey.values:
        return False
    if given.quoting and not other.quoting:
        texts = (text for name, counts in survey.values.items() for text in (name, *counts))
        return sum(len(text) > 1 and text[0] == text[-1] == '"' for text in texts) < 2
    if given.skip_malformed:
        return True
    last_row_line = survey.rows + 1 + other.title_lines
    is_footer = all(each.cells == 1 and each.line > last_row_line for each in survey.skipped)
    return is_footer and len(survey.skipped) <= _MAX_FOOTER_LINES
