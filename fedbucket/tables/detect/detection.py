"""Detect how a file writes numbers, dates and text, and propose its `[file]` section.

Detection compares rows, so it runs only in `new`, `check` and before a local run, never during a round.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import date
from typing import Any, NamedTuple

from fedbucket.protocol.settings import Category, FileFormat, Table
from fedbucket.tables.detect.layout import detect_header, survey_rows
from fedbucket.tables.detect.survey import Survey
from fedbucket.tables.formats.normalising import decimal_evidence, level_key, parse_day, parse_number
from fedbucket.tables.formats.raw import thousands_mark
from fedbucket.tables.formats.sources import Source, locate_columns, read_names
from fedbucket.tables.rows.parsing import index_levels

MOSTLY = 0.95  # the share of a column's values that must parse for it to count as numeric or as dates
_DAY_FIRST = "%d/%m/%Y"
_MONTH_FIRST = "%m/%d/%Y"
_ENCODINGS = ("cp1250", "mac_roman", "cp850", "cp1251", "cp1253", "cp1254", "cp1257", "shift_jis", "gb18030", "euc_kr")
_SENTINELS = frozenset({-1, -7, -8, -9, -77, -88, -99, -888, -999, -9999, -99999, 99, 777, 888, 999, 9999, 99999})


class Ambiguity(NamedTuple):
    """Why a column can be read in two ways, and the setting and value of the likelier reading."""

    reason: str
    setting: str
    guess: str


@dataclass
class Detection:
    """What was detected in a file.

    Attributes:
        source: the file, with the proposed declaration.
        is_needed: whether the given declaration misreads or refuses cells that the proposed one reads.
        ambiguous: the columns that can be read in two ways.
        notes: for each column, what a person should check.
        least_cells: as in `detect`.
    """

    source: Source
    survey: Survey
    is_needed: bool = False
    ambiguous: dict[str, Ambiguity] = field(default_factory=dict)
    notes: dict[str, str] = field(default_factory=dict)
    least_cells: int = 1

    @property
    def declared(self) -> FileFormat:
        """The proposed declaration."""
        return self.source.declared

    def declare(self, column: str | None, **settings: Any) -> None:
        """Add settings to the proposal, for one column or for the file."""
        if column is not None:
            updated = self.declared.column(column).model_copy(update=settings)
            settings = {"columns": self.declared.columns | {column: updated}}
        self.source = Source.of(self.source, self.declared.model_copy(update=settings))

    def date_format(self, name: str, agreed: str | None = None) -> str | None:
        """Return the format by which a column's dates are read."""
        return self.declared.column(name).date_format or self.declared.date_format or agreed


def detect(
    source: Source, table: Table | None = None, survey: Survey | None = None, least_cells: int = 1, files: int = 1
) -> Detection:
    """Return how a file seems to be written; raises TaskError if it is malformed.

    Args:
        table: the agreed schema. Without one, all columns are examined.
        survey: of the agreed columns under the given declaration, if the caller has read the file already.
        least_cells: how many cells must show a decimal mark, a date format or an encoding before it counts.
        files: as in `take_survey`.
    """

    def select(candidate: Source) -> list[str]:
        names = read_names(candidate)
        positions = locate_columns(names, list(table.columns) if table else names, candidate.declared)
        return [name for name, places in positions.items() if len(places) == 1]

    proposed = detect_header(source, list(table.columns) if table else ())
    if survey is None or proposed.declared.model_dump() != source.declared.model_dump():
        proposed, survey = survey_rows(proposed, select, files)
    detection = Detection(proposed, survey, least_cells=least_cells)
    detection.is_needed = proposed.declared.model_dump() != source.declared.model_dump()
    if table is None:
        numbers = [name for name in survey.values if survey.holds_numbers(name, 0.5)]
        dates: dict[str, str | None] = {name: None for name in survey.values if name not in numbers}
    else:
        _detect_encoding(detection, table)
        kinds = {name: table.columns[name] for name in survey.values}
        numbers = [name for name, column in kinds.items() if column.kind == "numeric"]
        dates = {name: column.format for name, column in kinds.items() if column.kind == "date"}
    _detect_decimal(detection, numbers)
    _detect_dates(detection, dates, is_agreed=table is not None)
    for name in numbers:
        _note_sentinel(detection, name)
    return detection


def _detect_decimal(detection: Detection, names: Sequence[str]) -> None:
    given = detection.declared
    separator = detection.survey.separator
    undeclared = {name: detection.survey.present(name) for name in names if not given.column(name).decimal}
    marks = {name: _list_marks(texts, detection.least_cells) for name, texts in undeclared.items()}
    proven = Counter(mark for each in marks.values() for mark in each if mark in (".", ","))
    is_undeclared = given.decimal is None and given.thousands is None
    if is_undeclared and proven and (proven[","] > proven["."] or separator == ";"):
        detection.declare(None, decimal="," if proven[","] > proven["."] else ".")
    for name, evidence in marks.items():
        examples = {mark[1]: text for mark, text in evidence.items() if mark.startswith("?")}
        if not examples:
            continue
        example = next(iter(examples.values()))
        certain = evidence.keys() & {".", ","}
        is_unclear = is_undeclared and not proven and separator != "," and (separator == ";" or "," in examples)
        if len(certain) == 2 or is_unclear:
            guess = "," if separator == ";" and "," in examples else "."
            reason = f"has {example!r}, whose mark may be a decimal or a thousands mark"
            detection.ambiguous[name] = Ambiguity(reason, "decimal", guess)
            continue
        is_read_as_thousands = thousands_mark(detection.declared, name, separator) in examples
        has_thousands = bool(examples.keys() - certain)
        if certain and is_read_as_thousands != has_thousands:
            detection.declare(name, decimal=certain.pop())
        readings = (thousands_mark(each, name, separator) for each in (given, detection.declared))
        detection.is_needed |= len({mark if mark in examples else "" for mark in readings}) > 1


def _list_marks(texts: Counter[str], least_cells: int) -> dict[str, str]:
    """Return an example of each kind of `decimal_evidence` that enough cells of a column give."""
    examples = {}
    cells = Counter[str]()
    for text, rows in texts.items():
        whole, point, fraction = text.partition(".")
        adds_nothing = cells["."] >= least_cells and whole.lstrip("-").isdigit() and len(fraction) < 3
        if "," in text or (point and not adds_nothing):
            evidence = decimal_evidence(text)
            examples[evidence] = text
            cells[evidence] += rows
    return {evidence: text for evidence, text in examples.items() if cells[evidence] >= least_cells}


def count_dates(texts: Mapping[str, int], form: str | None) -> int:
    """Return how many cells are dates under a format."""
    return sum(rows for text, rows in texts.items() if not math.isnan(parse_day(text, form)))


def _detect_dates(detection: Detection, agreed: Mapping[str, str | None], is_agreed: bool) -> None:
    proven = set()
    undecided = {}
    for name, form in agreed.items():
        texts = detection.survey.present(name)
        current = detection.date_format(name, form)
        probe = dict(texts.most_common(20))
        if detection.declared.column(name).date_format or _need_no_format(probe):
            continue
        forms = [each for each in (current, _DAY_FIRST, _MONTH_FIRST) if count_dates(probe, each)]
        counts = {each: count_dates(texts, each) for each in forms}
        best = [each for each in forms if counts[each] == max(counts.values())]
        required_share = 0.5 if is_agreed else MOSTLY
        if not best or counts[best[0]] < required_share * texts.total():
            continue
        if counts[best[0]] - counts.get(current, 0) < detection.least_cells:
            continue
        if len(best) == 1:
            detection.declare(name, date_format=best[0])
            proven.add(best[0])
            detection.is_needed = True
        else:
            undecided[name] = texts
    for name, texts in undecided.items():
        if len(proven) == 1:
            detection.declare(name, date_format=next(iter(proven)))
        else:
            reason = f"has dates such as {next(iter(texts))!r}, in which day and month cannot be told apart"
            detection.ambiguous[name] = Ambiguity(reason, "date_format", _guess_date_format(texts))


def _need_no_format(texts: Mapping[str, int]) -> bool:
    """Return whether all texts are dates without a format. Dotted dates do not count: they may be month first."""
    are_dates = count_dates(texts, None) == sum(texts.values()) > 0
    return are_dates and not any(text[:1].isdigit() and "." in text[:3] for text in texts)


def _guess_date_format(texts: Mapping[str, int]) -> str:
    """Return the format with the fewest distinct days of the month. Monthly data always have day 1."""
    return min((_DAY_FIRST, _MONTH_FIRST), key=lambda form: len({_day_of_month(text, form) for text in texts}))


def _day_of_month(text: str, form: str) -> int:
    day = parse_day(text, form)
    if math.isnan(day):
        return 0
    return date.fromordinal(int(day)).day


def _detect_encoding(detection: Detection, table: Table) -> None:
    """Propose a code page under which more of the agreed names and levels appear than under Windows-1252."""
    if detection.declared.encoding or not detection.survey.separator:
        return
    missing_keys = {level_key(name) for name in table.columns if name not in detection.survey.values}
    unknown = [(name, missing_keys) for name in read_names(detection.source) if missing_keys]
    for name, texts in detection.survey.values.items():
        if isinstance(column := table.columns[name], Category):
            keys = set(index_levels(column.levels)[1])
            frequent = (text for text, rows in texts.items() if rows >= detection.least_cells)
            unknown += [(text, keys) for text in frequent if not text.isascii() and level_key(text) not in keys]
    data = [(b"".join(map(_western_byte, text)), keys) for text, keys in unknown]
    matches = {each: sum(level_key(text.decode(each, "replace")) in keys for text, keys in data) for each in _ENCODINGS}
    best = max(matches, key=matches.__getitem__)
    if matches[best]:
        detection.declare(None, encoding=best)
        detection.is_needed = True


def _western_byte(character: str) -> bytes:
    return character.encode("cp1252", "ignore") or character.encode("latin-1", "replace")


def read_numbers(detection: Detection, name: str) -> Counter[float]:
    """Return the numbers that a column's survey holds, without declared missing-value codes."""
    mark = thousands_mark(detection.declared, name, detection.survey.separator)
    declared = detection.declared.column(name)
    codes = {parse_number(code, "") for code in (*detection.declared.missing, *declared.missing)}
    numbers: Counter[float] = Counter()
    for text, rows in detection.survey.present(name).items():
        if not math.isnan(value := parse_number(text, mark)) and value not in codes:
            numbers[value] += rows
    return numbers


def _note_sentinel(detection: Detection, name: str) -> None:
    numbers = read_numbers(detection, name)
    others = numbers.keys() - _SENTINELS
    if len(others) < 10:
        return
    low = min(others)
    high = max(others)
    codes = [
        f'"{value:g}"'
        for value in sorted(numbers.keys() & _SENTINELS)
        if max(low - value, value - high) > (high - low) / 2
    ]
    if codes:
        detection.notes[name] = (
            f"has values far from all others that may be codes for a missing value; if so, declare "
            f"`missing = [{', '.join(codes)}]`"
        )
