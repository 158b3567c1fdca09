"""Detects how a file writes numbers, dates and text, and proposes its `[file]` section.

Detection compares rows, so it runs only in `new`, `check` and before a local run, never during a round.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import date
from typing import Any

from fedbucket.exchange.settings import Category, FileFormat, Table
from fedbucket.tables.layout import detect_header, survey_rows
from fedbucket.tables.normalising import decimal_evidence, level_key, parse_day, parse_number
from fedbucket.tables.parsing import index_levels
from fedbucket.tables.raw import thousands_mark
from fedbucket.tables.sources import Source, locate_columns, read_names
from fedbucket.tables.survey import Survey

MOSTLY = 0.95  # of a column's values: so many are numbers or dates in a column of that kind
_DAY_FIRST, _MONTH_FIRST = "%d/%m/%Y", "%m/%d/%Y"
_ENCODINGS = ("cp1250", "mac_roman", "cp850", "cp1251", "cp1253", "cp1254", "cp1257", "shift_jis", "gb18030", "euc_kr")
_SENTINELS = frozenset({-1, -7, -8, -9, -77, -88, -99, -888, -999, -9999, -99999, 99, 777, 888, 999, 9999, 99999})


@dataclass
class Detection:
    """What was detected in a file.

    Attributes:
        source: the file, with the proposed declaration.
        is_needed: whether the given declaration misreads or refuses cells that the proposed one reads.
        ambiguous: by column, why it can be read in two ways, and the setting and value of the likelier one.
        notes: by column, what a person should look at.
    """

    source: Source
    survey: Survey
    is_needed: bool = False
    ambiguous: dict[str, tuple[str, str, str]] = field(default_factory=dict)
    notes: dict[str, str] = field(default_factory=dict)

    @property
    def declared(self) -> FileFormat:
        """The proposed declaration."""
        return self.source.declared

    def declare(self, column: str | None, **settings: Any) -> None:
        """Add settings to the proposal, for one column or for the file."""
        if column is not None:
            own = self.declared.column(column).model_copy(update=settings)
            settings = {"columns": self.declared.columns | {column: own}}
        self.source = Source.of(self.source, self.declared.model_copy(update=settings))

    def date_format(self, name: str, agreed: str | None = None) -> str | None:
        """Return the format by which a column's dates are read."""
        return self.declared.column(name).date_format or self.declared.date_format or agreed


def detect(source: Source, table: Table | None = None, survey: Survey | None = None) -> Detection:
    """Return how a file seems to be written; raises TaskError if it is malformed.

    Args:
        table: the agreed schema. Without one, all columns are examined.
        survey: of the agreed columns under the given declaration, if the caller has read the file already.
    """

    def select(candidate: Source) -> list[str]:
        names = read_names(candidate)
        found = locate_columns(names, list(table.columns) if table else names, candidate.declared)
        return [name for name, places in found.items() if len(places) == 1]

    proposed = detect_header(source, list(table.columns) if table else ())
    if survey is None or proposed.declared.model_dump() != source.declared.model_dump():
        proposed, survey = survey_rows(proposed, select)
    found = Detection(proposed, survey, proposed.declared.model_dump() != source.declared.model_dump())
    if table is None:
        numbers = [name for name in survey.values if survey.holds_numbers(name, 0.5)]
        dates: dict[str, str | None] = {name: None for name in survey.values if name not in numbers}
    else:
        _detect_encoding(found, table)
        kinds = {name: table.columns[name] for name in survey.values}
        numbers = [name for name, column in kinds.items() if column.kind == "numeric"]
        dates = {name: column.format for name, column in kinds.items() if column.kind == "date"}
    _detect_decimal(found, numbers)
    _detect_dates(found, dates, is_agreed=table is not None)
    for name in numbers:
        _note_sentinel(found, name)
    return found


def _detect_decimal(found: Detection, names: Sequence[str]) -> None:
    given, separator = found.declared, found.survey.separator
    marks = {name: _list_marks(found.survey.present(name)) for name in names if not given.column(name).decimal}
    proven = Counter(mark for each in marks.values() for mark in each if mark in (".", ","))
    is_open = given.decimal is None and given.thousands is None
    if is_open and proven and (proven[","] > proven["."] or separator == ";"):
        found.declare(None, decimal="," if proven[","] > proven["."] else ".")
    for name, own in marks.items():
        examples = {mark[1]: text for mark, text in own.items() if mark.startswith("?")}
        if not examples:
            continue
        example, certain = next(iter(examples.values())), own.keys() & {".", ","}
        if len(certain) == 2 or (is_open and not proven and separator != "," and (separator == ";" or "," in examples)):
            guess = "," if separator == ";" and "," in examples else "."
            found.ambiguous[name] = (
                f"has {example!r}, whose mark may be a decimal or a thousands mark",
                "decimal",
                guess,
            )
            continue
        if certain and (thousands_mark(found.declared, name, separator) in examples) != bool(examples.keys() - certain):
            found.declare(name, decimal=certain.pop())
        readings = (thousands_mark(each, name, separator) for each in (given, found.declared))
        found.is_needed |= len({mark if mark in examples else "" for mark in readings}) > 1


def _list_marks(texts: Counter[str]) -> dict[str, str]:
    """Return an example of each kind of `decimal_evidence` in a column."""
    found = {}
    for text in texts:
        whole, point, fraction = text.partition(".")
        if "," in text or (point and not ("." in found and whole.lstrip("-").isdigit() and len(fraction) < 3)):
            found[decimal_evidence(text)] = text
    return found


def count_dates(texts: Mapping[str, int], form: str | None) -> int:
    """Return how many cells are dates under a format."""
    return sum(rows for text, rows in texts.items() if not math.isnan(parse_day(text, form)))


def _detect_dates(found: Detection, agreed: Mapping[str, str | None], is_agreed: bool) -> None:
    proven, undecided = set(), {}
    for name, form in agreed.items():
        texts, current = found.survey.present(name), found.date_format(name, form)
        probe = dict(texts.most_common(20))
        if found.declared.column(name).date_format or (
            count_dates(probe, None) == sum(probe.values()) > 0
            and not any(text[:1].isdigit() and "." in text[:3] for text in probe)
        ):
            continue
        forms = [each for each in (current, _DAY_FIRST, _MONTH_FIRST) if count_dates(probe, each)]
        counts = {each: count_dates(texts, each) for each in forms}
        best = [each for each in forms if counts[each] == max(counts.values())]
        if not best or counts[best[0]] < (0.5 if is_agreed else MOSTLY) * texts.total():
            continue
        if current in best:
            continue
        if len(best) == 1:
            found.declare(name, date_format=best[0])
            proven.add(best[0])
            found.is_needed = True
        else:
            undecided[name] = texts
    for name, texts in undecided.items():
        if len(proven) == 1:
            found.declare(name, date_format=next(iter(proven)))
        else:  # a part that never changes is the day: the first of the month
            guess = max(
                (_DAY_FIRST, _MONTH_FIRST), key=lambda each: -len({_day_of_month(text, each) for text in texts})
            )
            reason = f"has dates such as {next(iter(texts))!r}, in which day and month cannot be told apart"
            found.ambiguous[name] = reason, "date_format", guess


def _day_of_month(text: str, form: str) -> int:
    day = parse_day(text, form)
    return 0 if math.isnan(day) else date.fromordinal(int(day)).day


def _detect_encoding(found: Detection, table: Table) -> None:
    """Propose a code page under which more of the agreed names and levels appear than under Windows-1252."""
    if found.declared.encoding or not found.survey.separator:
        return
    lacking = {level_key(name) for name in table.columns if name not in found.survey.values}
    unknown = [(name, lacking) for name in read_names(found.source) if lacking]
    for name, texts in found.survey.values.items():
        if isinstance(column := table.columns[name], Category):
            keys = set(index_levels(column.levels)[1])
            unknown += [(text, keys) for text in texts if not text.isascii() and level_key(text) not in keys]
    data = [(b"".join(map(_western_byte, text)), keys) for text, keys in unknown]
    matches = {each: sum(level_key(text.decode(each, "replace")) in keys for text, keys in data) for each in _ENCODINGS}
    if matches[best := max(matches, key=matches.__getitem__)]:
        found.declare(None, encoding=best)
        found.is_needed = True


def _western_byte(character: str) -> bytes:
    return character.encode("cp1252", "ignore") or character.encode("latin-1", "replace")


def read_numbers(found: Detection, name: str) -> Counter[float]:
    """Return the numbers that a column's survey holds, without declared missing-value codes."""
    mark, own = thousands_mark(found.declared, name, found.survey.separator), found.declared.column(name)
    codes = {parse_number(code, "") for code in (*found.declared.missing, *own.missing)}
    numbers: Counter[float] = Counter()
    for text, rows in found.survey.present(name).items():
        if not math.isnan(value := parse_number(text, mark)) and value not in codes:
            numbers[value] += rows
    return numbers


def _note_sentinel(found: Detection, name: str) -> None:
    numbers = read_numbers(found, name)
    others = numbers.keys() - _SENTINELS
    if len(others) < 10:
        return
    low, high = min(others), max(others)
    codes = [
        f'"{value:g}"'
        for value in sorted(numbers.keys() & _SENTINELS)
        if max(low - value, value - high) > (high - low) / 2
    ]
    if codes:
        found.notes[name] = (
            f"has values far from all others that may be codes for a missing value; if so, declare "
            f"`missing = [{', '.join(codes)}]`"
        )
