"""Describe the *flaws* of a table: lines and cells that would be misread, although each value fits the schema.

One row can decide a flaw. So `new`, `check`, a local run and `predict` stop at it, `join` only warns, and no round
looks for it. `approve` warns too, but stops and asks if the flaw lets one row affect others, which would break ε.
"""

import filecmp
import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from operator import itemgetter
from pathlib import Path

from fedbucket.protocol import shell
from fedbucket.protocol.errors import TaskError
from fedbucket.tables.detect.detection import Detection
from fedbucket.tables.detect.file_section import toml_value
from fedbucket.tables.detect.overlaps import list_overlaps
from fedbucket.tables.detect.row_audit import PartAudit
from fedbucket.tables.detect.sheet_choice import describe_lookalikes
from fedbucket.tables.detect.totals import LAST_ROWS, Row, has_total_word
from fedbucket.tables.formats.image_folders import has_images
from fedbucket.tables.formats.normalising import level_key, name_key, parse_number
from fedbucket.tables.formats.raw import Line
from fedbucket.tables.formats.sources import Part, locate_columns
from fedbucket.wording import count, join_first_few, shorten_name

_QUOTED_CELLS = 8
_PERCENT_RATIOS = (30, 300)
_MAX_FLAWS = 5  # in one error
_CAUSES = {
    "merged": "is merged with a neighbour in {cells}, such as {example}, which would count as missing: unmerge the "
    "cells, and give each row its value",
    "formula": "has a formula without a stored result in {cells}, such as {example}: open the workbook in a "
    "spreadsheet program, recalculate it, and save it",
    "overflow": "is unreadable in {cells}, such as {example}, because a date or a duration in that row holds millions "
    "of years: correct that cell, or format it as a number",
}


def refuse_flaws(flaws: Iterable[str]) -> None:
    """Raise TaskError if there is a flaw."""
    listed = list(flaws)
    if len(listed) > _MAX_FLAWS:
        listed[_MAX_FLAWS:] = [f"and {len(listed) - _MAX_FLAWS} more"]
    if listed:
        raise TaskError("\n  ".join(listed))


def list_flaws(detection: Detection, columns: Sequence[str]) -> list[str]:
    """Return the flaws of a table of which `columns` are used."""
    flaws = [*list_copies([detection]), *list_line_flaws(detection), *list_cell_flaws(detection, columns)]
    for path, workbook in detection.layout.workbooks.items():
        flaws += describe_lookalikes(path, workbook)
    return flaws


def list_derived_rows(detection: Detection) -> list[str]:
    """Return those flaws in which lines derive from other rows: copies and totals."""
    totals = [_describe_totals(audit, rows) for audit, rows in _list_totals(detection) if rows]
    return [*list_copies([detection]), *totals]


def _list_totals(detection: Detection) -> Iterator[tuple[PartAudit, list[Row]]]:
    """Yield each part with the totals that its arithmetic or its formulas show."""
    for audit, totals in detection.survey.audit.list_totals(detection.survey.values):
        by_line = {row.line.number: row for row in (*_list_summaries(detection, audit.part), *totals)}
        yield audit, [by_line[number] for number in sorted(by_line)]


def list_line_flaws(detection: Detection) -> Iterator[str]:
    """Yield the totals, second headers and second tables."""
    for audit, totals in _list_totals(detection):
        if totals:
            yield _describe_totals(audit, totals)
        elif audit.other_headers:
            yield (
                f"{_locate(audit, audit.other_headers[0])} is a second header that differs from the first, so the "
                "columns below it may be swapped: save each part as a file of its own, in one folder"
            )
        elif audit.other_tables:
            yield (
                f"{_locate(audit, audit.other_tables[0])} starts another table, whose lines would count as rows: move "
                "it to a sheet or a file of its own"
            )
        if audit.has_names_as_values:
            yield (
                f"{audit.part}: the columns are named like their values, so a row cannot be told from a repeated "
                "header: rename a column"
            )


def _list_summaries(detection: Detection, part: Part) -> Iterator[Row]:
    workbook = detection.layout.workbooks.get(part.file)
    for sheet in workbook.read if workbook else ():
        if part.sheet in (None, sheet.name):
            yield from sheet.summaries


def list_asides(detection: Detection) -> Iterator[str]:
    """Yield the notes and lines of units, which are flaws only in a study that counts rows without an outcome."""
    for audit in detection.survey.audit.parts:
        lines = audit.list_asides(detection.survey.values)
        if lines:
            remedy = _advise_skipping([line.filled[0] for line in lines])
            yield f"{_locate(audit, lines[0])} seems to be a note, and would be counted as a row. {remedy}"


def list_cell_flaws(detection: Detection, columns: Sequence[str], min_share: float = 0.0) -> Iterator[str]:
    """Yield the merged cells and uncalculated formulas in `columns` that affect at least `min_share` of the rows.

    Without such a share, also yield each column that holds percent cells in only some parts.
    """
    if not min_share:
        yield from _list_mixed_percentages(detection.survey.audit.parts, columns)
    for file, workbook in detection.layout.workbooks.items():
        for sheet in workbook.read:
            used = set().union(*locate_columns(sheet.header, columns, detection.declared).values())
            for cause, position, cells, example in sheet.lost:
                if position in used and cells >= min_share * detection.survey.rows:
                    problem = _CAUSES[cause].format(cells=count(cells, "cell"), example=example)
                    yield f"{Part(file, sheet.name)}: {sheet.header[position]!r} {problem}"


def _list_mixed_percentages(parts: Sequence[PartAudit], columns: Sequence[str]) -> Iterator[str]:
    keys = set(map(name_key, columns))
    for name in dict.fromkeys(name for audit in parts for name in audit.fractions if name_key(name) in keys):
        sizes = [(*audit.fractions[name], audit.part) for audit in parts if name in audit.fractions]
        fractions = [(median, part) for is_fraction, median, part in sizes if is_fraction]
        others = [(median, part) for is_fraction, median, part in sizes if not is_fraction]
        if not fractions or not others:
            continue
        small, small_part = max(fractions, key=itemgetter(0))
        large, large_part = min(others, key=itemgetter(0))
        if _PERCENT_RATIOS[0] <= large / small <= _PERCENT_RATIOS[1]:
            yield (
                f"{small_part}: {name!r} is about {small:.2g} here, but {large:.2g} in {large_part}. A cell that shows "
                "45% holds 0.45: write the column in one way or, if the values are right, save all rows as one table"
            )


def list_copies(detections: Collection[Detection]) -> Iterator[str]:
    """Yield the files that repeat an earlier one byte for byte.

    Within one table, a file or a sheet also repeats another if it has as many rows, and the same last rows.
    Failing that, it overlaps with another if they share many rows.
    """
    earlier: dict[tuple[object, ...], list[Part]] = {}
    for detection in detections:
        path = Path(detection.source)
        if path.is_dir() and has_images(path):  # equal lines may name different images
            continue
        own_parts = {audit.part for audit in detection.survey.audit.parts}
        copies = set()
        for audit in detection.survey.audit.parts:
            last_rows = tuple(tuple(map(level_key, line.filled)) for line in audit.last_lines)
            alike = earlier.setdefault((audit.rows, last_rows, audit.partitions), [])
            is_evident = audit.has_lines and len(set(last_rows)) == LAST_ROWS
            for part in alike:
                if (is_evident and part in own_parts) or _are_identical(part.file, audit.part.file):
                    yield f"{audit.part} repeats {part}, so those rows would count twice: remove one of them"
                    copies.add(audit.part)
                    break
            alike.append(audit.part)
        yield from _list_overlaps([audit for audit in detection.survey.audit.parts if audit.part not in copies])


def _list_overlaps(parts: Sequence[PartAudit]) -> Iterator[str]:
    """Yield the parts that share rows, and the files whose appended exports do."""
    remedy = "so those rows would count twice: remove them or, if they are other records, add a column that shows it"
    for overlap in list_overlaps([audit.sample for audit in parts]):
        earlier = _name_place(parts[overlap.earlier], overlap.earlier_line)
        yield f"{_name_place(parts[overlap.later], overlap.later_line)} equals {earlier}, as many others do, {remedy}"
    for audit in parts:
        block = audit.sample.find_repeated_block() if audit.other_lines["header"] else None
        if block is not None:
            line, copy = block
            yield f"{_name_place(audit, copy)} equals {_name_place(audit, line)}, as many others do, {remedy}"


def _name_place(audit: PartAudit, number: int) -> str:
    return f"{audit.part}, {_name_lines(audit, [Line(number, ())])}"


def _are_identical(first: Path, second: Path) -> bool:
    return first != second and filecmp.cmp(first, second, shallow=False)


def _describe_totals(audit: PartAudit, totals: Sequence[Row]) -> str:
    finding = f"{_locate(audit, totals[0].line)} sums up other rows"
    if len(totals) > 1:
        finding += f", as {'do' if len(totals) > 2 else 'does'} {_name_lines(audit, [row.line for row in totals[1:]])}"
    labels = [row.line.filled[0] for row in totals if _has_own_label(row)]
    if not audit.has_lines or len(labels) < len(totals):
        return f"{finding}. Delete each such row"
    return f"{finding}. {_advise_skipping(labels)}"


def _has_own_label(row: Row) -> bool:
    """Return whether a total's first cell may be skipped. In "North, Total", it also starts the rows above."""
    label = row.line.filled[0]
    is_text = math.isnan(parse_number(label))
    return has_total_word(label) or (is_text and label not in row.neighbour.filled)


def _advise_skipping(labels: Sequence[str]) -> str:
    distinct = list(dict.fromkeys(labels))
    options = " ".join(f"--skip-row {shell.quote(label)}" for label in distinct)
    return (
        f"Delete each such line, or skip it by its label: with {options} in `new` and "
        f"`predict`, or with `skip_rows = {toml_value(distinct)}` in [file] of client.toml"
    )


def _locate(audit: PartAudit, line: Line) -> str:
    cells = [shorten_name(cell) for cell in line.filled[:_QUOTED_CELLS]]
    ellipsis = ["…"] if len(line.filled) > _QUOTED_CELLS else []
    return f"{audit.part}, {_name_lines(audit, [line])}: {' | '.join([*cells, *ellipsis])!r}"


def _name_lines(audit: PartAudit, lines: Sequence[Line]) -> str:
    noun = "line" if audit.is_text else "row"
    return f"{noun}{'s' if len(lines) > 1 else ''} {join_first_few([str(line.number) for line in lines])}"
