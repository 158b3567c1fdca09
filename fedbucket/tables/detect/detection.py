"""Detect how a file writes numbers, dates and text, and propose its *declaration*: `[file]` in the site's client.toml.

Detection works on a `Survey`, the counts of each column's distinct texts. It lets one row affect how the others are
read, so it runs only while a study is prepared or a file is checked, and never during a round.
"""

import math
import re
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import date
from itertools import compress, filterfalse
from typing import Any, NamedTuple

import numpy as np

from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.settings import Category, FileFormat, Table
from fedbucket.protocol.settings.tables.columns import Column
from fedbucket.tables.detect.counting import count_rows
from fedbucket.tables.detect.label_headers import declare_labelled_names
from fedbucket.tables.detect.layout import Layout, detect_layout, skip_asides, survey_rows
from fedbucket.tables.detect.missing_codes import find_missing_codes
from fedbucket.tables.detect.sheet_choice import Sought
from fedbucket.tables.detect.survey import Survey
from fedbucket.tables.formats.normalising import decimal_evidence, level_key, parse_day, parse_number
from fedbucket.tables.formats.raw import thousands_mark
from fedbucket.tables.formats.sources import Source, locate_columns, read_names
from fedbucket.tables.rows.level_labels import index_levels

MOSTLY = 0.95  # the share of a column's values that must parse for it to count as numeric or as dates
DAY_FIRST = "%d/%m/%Y"
MONTH_FIRST = "%m/%d/%Y"
_ENCODINGS = ("cp1250", "mac_roman", "cp850", "cp1251", "cp1253", "cp1254", "cp1257", "shift_jis", "gb18030", "euc_kr")
_PLAIN_DECIMAL = re.compile(r"-?\d+(?:\.(?:\d{0,2}|\d{4,}))?")  # such as 1.5, but not the ambiguous 1.234
_PROBED_DATES = 20  # a format is tried on a whole column only if it reads one of this many most frequent texts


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
        layout: its files and sheets.
        is_needed: whether the proposed declaration must replace the given one, which misreads or refuses some cells.
            It stays False for a setting that changes no value, such as a decimal comma if no cell is ambiguous.
        ambiguous: the columns that can be read in two ways.
        notes: for each column, what a person should check.
        least_cells: how many cells must show a decimal mark, a date format or an encoding before it counts.
        codes: for each numeric column, the usual codes for a missing value that its note names.
    """

    source: Source
    survey: Survey
    layout: Layout
    is_needed: bool = False
    ambiguous: dict[str, Ambiguity] = field(default_factory=dict)
    notes: dict[str, str] = field(default_factory=dict)
    least_cells: int = 1
    codes: dict[str, list[float]] = field(default_factory=dict)

    @property
    def declared(self) -> FileFormat:
        """The proposed declaration."""
        return self.source.declared

    def declare(self, column: str | None, **settings: Any) -> None:
        """Add settings to the proposal, for one column or, if `column` is None, for the whole file."""
        if column is not None:
            updated = self.declared.column(column).model_copy(update=settings)
            settings = {"columns": self.declared.columns | {column: updated}}
        self.source = Source.of(self.source, self.declared.model_copy(update=settings))

    def date_format(self, name: str, agreed: str | None = None) -> str | None:
        """Return the format by which a column's dates are read."""
        return self.declared.column(name).date_format or self.declared.date_format or agreed


def detect(
    source: Source,
    table: Table | None = None,
    survey: Survey | None = None,
    least_cells: int = 1,
    files: int = 1,
    *,
    undetected: Collection[str] = (),
    only: Collection[str] | None = None,
) -> Detection:
    """Return how a file seems to be written; raises TaskError if it is malformed.

    Args:
        table: the agreed schema. Without one, all columns are examined.
        survey: the agreed columns' values under the given declaration, if the caller has read the file already.
        least_cells: how many cells must show a decimal mark, a date format or an encoding before it counts.
        files: the number of files among which the sample of a large data set is divided.
        undetected: the agreed date columns whose format is not examined.
        only: the agreed columns that the file must have; None for all.
    """
    agreed = [name for name in table.columns if only is None or name in only] if table else []
    # An encoder's column may be the only one that is read. Its cells then show how the file is quoted.
    embedded = [name for name in table.embedded if name in (only or ())] if table else []

    def select(candidate: Source) -> list[str]:
        """Return the columns to examine: those that occur exactly once under a candidate declaration."""
        names = read_names(candidate)
        positions = locate_columns(names, agreed + embedded if table else names, candidate.declared)
        return [name for name, matches in positions.items() if len(matches) == 1]

    layout = find_layout(source, table, only)
    proposed = layout.source
    if table is not None:
        with suppress(TaskError):  # the survey corrects the layout, or reports it
            proposed = declare_labelled_names(proposed, table)
    if survey is None or proposed.declared.model_dump() != source.declared.model_dump():
        proposed, survey = survey_rows(proposed, select, files)
    for name in embedded:  # free text has no format to detect
        survey.values.pop(name, None)
    if table is None:  # only a survey of all columns tells a note from a record
        proposed, survey = skip_asides(proposed, survey, select, files)
    detection = Detection(proposed, survey, layout, least_cells=least_cells)
    detection.is_needed = proposed.declared.model_dump() != source.declared.model_dump()
    if table is None:
        numeric_columns = [name for name in survey.values if survey.holds_numbers(name, share=0.5)]
        # Without a schema, any other column may hold dates, and none has an agreed format.
        date_formats: dict[str, str | None] = {name: None for name in survey.values if name not in numeric_columns}
    else:
        _detect_encoding(detection, table, agreed)
        columns = {name: table.columns[name] for name in survey.values if name not in undetected}
        numeric_columns = [name for name, column in columns.items() if column.kind == "numeric"]
        date_formats = {name: column.format for name, column in columns.items() if column.kind == "date"}
    _detect_decimal(detection, numeric_columns)
    _detect_dates(detection, date_formats, are_known_dates=table is not None)
    for name in numeric_columns:
        _note_missing_codes(detection, name, table.columns[name] if table else None)
    return detection


def find_layout(source: Source, table: Table | None, only: Collection[str] | None) -> Layout:
    """Find the sheets and the header with a study's columns, or with `only` those; raises as `detect_layout` does."""
    return detect_layout(source, Sought.among(_list_headings(source.declared, table, only)))


def _list_headings(declared: FileFormat, table: Table | None, only: Collection[str] | None) -> list[str]:
    """Return the headings that a study's columns may have in a file: their names there, and their labels."""
    if table is None:
        return []
    names = [name for name in table.read_columns if only is None or name in only]
    labels = [table.columns[name].label for name in names if name in table.columns]
    return [*(declared.column(name).name or name for name in names), *filter(None, labels)]


def _detect_decimal(detection: Detection, names: Sequence[str]) -> None:
    """Declare the file's decimal mark, and override it for any of these columns whose numbers prove a different one."""
    original = detection.declared
    separator = detection.survey.separator
    evidence_by_column = {}
    proving_columns = Counter[str]()  # by decimal mark
    for name in names:
        if not original.column(name).decimal:
            # `present` returns the counts of a column's texts, without its missing values.
            evidence = _collect_decimal_evidence(detection.survey.present(name), detection.least_cells)
            evidence_by_column[name] = evidence
            proving_columns.update(evidence.keys() & {".", ","})

    is_undeclared = original.decimal is None and original.thousands is None
    if is_undeclared and proving_columns:
        if proving_columns[","] > proving_columns["."]:
            detection.declare(column=None, decimal=",")
        elif separator == ";":  # without a declared mark, a file with semicolons has its 1,234 read as 1.234
            detection.declare(column=None, decimal=".")

    # Commas between the cells are a clue too: such a file usually has decimal points.
    has_no_clue = is_undeclared and not proving_columns and separator != ","
    for name, evidence in evidence_by_column.items():
        _resolve_ambiguous_numbers(detection, name, evidence, original, has_no_clue=has_no_clue)


def _resolve_ambiguous_numbers(
    detection: Detection, name: str, evidence: Mapping[str, str], original: FileFormat, *, has_no_clue: bool
) -> None:
    """Decide how a column's cells such as 1,234 are read, or record that a person must decide.

    Args:
        evidence: an example cell for each kind of evidence in the column. The keys "." and "," mean that a cell proves
            this decimal mark, and "?." and "?," that a cell such as 1.234 or 1,234 is ambiguous.
        original: the declaration before any decimal mark was detected.
        has_no_clue: whether neither the declaration, the other columns nor the separator suggest a decimal mark.
    """
    example_by_mark = {kind.removeprefix("?"): text for kind, text in evidence.items() if kind.startswith("?")}
    ambiguous_marks = set(example_by_mark)
    if not ambiguous_marks:
        return
    separator = detection.survey.separator
    proven_marks = evidence.keys() & {".", ","}
    # Only a file with semicolons casts doubt on the point in 1.234. The comma in 1,234 is doubtful in any file.
    has_doubtful_mark = separator == ";" or "," in ambiguous_marks
    is_unclear = has_no_clue and has_doubtful_mark
    uses_both_marks = proven_marks == {".", ","}
    if uses_both_marks or is_unclear:
        guess = "," if separator == ";" and "," in ambiguous_marks else "."
        example = next(iter(example_by_mark.values()))
        reason = f"has {example!r}, whose mark may be a decimal or a thousands mark"
        detection.ambiguous[name] = Ambiguity(reason, "decimal", guess)
        return

    if proven_marks:
        (decimal_mark,) = proven_marks
        if _is_misread(ambiguous_marks, decimal_mark, thousands_mark(detection.declared, name, separator)):
            detection.declare(name, decimal=decimal_mark)

    old_mark = thousands_mark(original, name, separator)
    new_mark = thousands_mark(detection.declared, name, separator)
    affects_ambiguous_cells = old_mark in ambiguous_marks or new_mark in ambiguous_marks
    if old_mark != new_mark and affects_ambiguous_cells:
        detection.is_needed = True


def _is_misread(ambiguous_marks: set[str], decimal_mark: str, declared_thousands_mark: str) -> bool:
    """Return whether the declaration reads a column's ambiguous cells contrary to the column's proven decimal mark."""
    for mark in ambiguous_marks:
        is_read_as_thousands = mark == declared_thousands_mark
        if mark == decimal_mark and is_read_as_thousands:  # beside 1,5, the cell 1,234 must not be read as 1234
            return True
        if mark != decimal_mark and not is_read_as_thousands:  # beside 1,5, the cell 1.234 must be read as 1234
            return True
    return False


def _collect_decimal_evidence(texts: Counter[str], least_cells: int) -> dict[str, str]:
    """Return an example cell for each kind of evidence that at least `least_cells` cells of a column give.

    The kinds "." and "," prove that decimal mark. The kinds "?." and "?," are ambiguous, as in 1.234 and 1,234.
    """
    examples = {}
    cells = Counter[str]()

    def examine(text: str) -> None:
        if "," in text or "." in text:
            evidence = decimal_evidence(text)
            examples[evidence] = text
            cells[evidence] += texts[text]

    remaining = iter(texts)
    for text in remaining:
        examine(text)
        if cells["."] >= least_cells:
            break
    for text in filterfalse(_PLAIN_DECIMAL.fullmatch, remaining):  # the point is proven, so these add nothing
        examine(text)
    return {evidence: text for evidence, text in examples.items() if cells[evidence] >= least_cells}


def count_dates(texts: Mapping[str, int], form: str | None) -> int:
    """Return how many cells are dates under a format."""
    date_cells = 0
    for text, rows in texts.items():
        day = parse_day(text, form)
        if not math.isnan(day):
            date_cells += rows
    return date_cells


def _detect_dates(detection: Detection, study_formats: Mapping[str, str | None], are_known_dates: bool) -> None:
    """Declare the order of day and month for each column that needs it.

    Args:
        study_formats: the columns to examine, each with the study's date format, if it has one.
        are_known_dates: whether a schema states that these columns hold dates. If so, only half the cells must parse.
    """
    required_share = 0.5 if are_known_dates else MOSTLY
    proven_formats = set()
    undecided = {}
    for name, form in study_formats.items():
        texts = detection.survey.present(name)
        current = detection.date_format(name, form)
        frequent_texts = dict(texts.most_common(_PROBED_DATES))
        if detection.declared.column(name).date_format or _are_unambiguous_dates(frequent_texts):
            continue
        candidates = [
            candidate for candidate in (current, DAY_FIRST, MONTH_FIRST) if count_dates(frequent_texts, candidate)
        ]
        if not candidates:
            continue
        dates_read = {candidate: count_dates(texts, candidate) for candidate in candidates}
        most_read = max(dates_read.values())
        improvement = most_read - dates_read.get(current, 0)
        if most_read < required_share * texts.total() or improvement < detection.least_cells:
            continue
        best = [candidate for candidate in candidates if dates_read[candidate] == most_read]
        if len(best) == 1:
            detection.declare(name, date_format=best[0])
            proven_formats.add(best[0])
            detection.is_needed = True
        else:  # both orders read equally many cells, as when no day is above 12
            undecided[name] = texts

    # If the file's other date columns all prove one format, assume it for the undecided columns too.
    for name, texts in undecided.items():
        if len(proven_formats) == 1:
            detection.declare(name, date_format=next(iter(proven_formats)))
        else:
            reason = f"has dates such as {next(iter(texts))!r}, in which day and month cannot be told apart"
            detection.ambiguous[name] = Ambiguity(reason, "date_format", _guess_date_format(texts))


def _are_unambiguous_dates(texts: Mapping[str, int]) -> bool:
    """Return whether all texts are dates that need no format. Dotted dates may need one, to put the month first."""
    cells = sum(texts.values())
    if cells == 0 or count_dates(texts, form=None) != cells:
        return False
    for text in texts:
        starts_with_digit = text[:1].isdigit()
        if starts_with_digit and "." in text[:3]:  # a dotted date, such as 1.2.2026 or 31.12.2026
            return False
    return True


def _guess_date_format(texts: Mapping[str, int]) -> str:
    """Guess the order of day and month: choose the format that gives the fewest distinct days of the month.

    This suits monthly data, whose dates all fall on day 1.
    """

    def count_distinct_days(form: str) -> int:
        return len({_day_of_month(text, form) for text in texts})

    return min((DAY_FIRST, MONTH_FIRST), key=count_distinct_days)


def _day_of_month(text: str, form: str) -> int:
    """Return a date's day of the month; 0 if the text is not a date under this format."""
    day = parse_day(text, form)
    if math.isnan(day):
        return 0
    return date.fromordinal(int(day)).day


def _detect_encoding(detection: Detection, table: Table, agreed: Sequence[str]) -> None:
    """Propose a code page under which more of the agreed names and levels appear than under Windows-1252."""
    if detection.declared.encoding or not detection.survey.separator:  # only a text file has a separator
        return
    matches = dict.fromkeys(_ENCODINGS, 0)
    for text, expected_keys in _list_unmatched_texts(detection, table, agreed):
        original_bytes = b"".join(map(_recover_original_byte, text))
        for encoding in _ENCODINGS:
            if level_key(original_bytes.decode(encoding, "replace")) in expected_keys:
                matches[encoding] += 1
    best = max(_ENCODINGS, key=lambda encoding: matches[encoding])
    if matches[best]:
        detection.declare(column=None, encoding=best)
        detection.is_needed = True


def _list_unmatched_texts(detection: Detection, table: Table, agreed: Sequence[str]) -> Iterator[tuple[str, set[str]]]:
    """Yield each column name and category value that may be wrongly decoded, with the normalised texts it may mean."""
    missing_keys = {level_key(name) for name in agreed if name not in detection.survey.values}
    if missing_keys:
        for name in read_names(detection.source):
            yield name, missing_keys
    for name, texts in detection.survey.values.items():
        column = table.columns[name]
        if not isinstance(column, Category):
            continue
        _, index_by_key = index_levels(column.levels)
        level_keys = set(index_by_key)
        for text, rows in texts.items():
            may_be_garbled = rows >= detection.least_cells and not text.isascii()
            if may_be_garbled and level_key(text) not in level_keys:
                yield text, level_keys


def _recover_original_byte(character: str) -> bytes:
    """Return the byte from which a character was decoded as Windows-1252."""
    # Windows-1252 leaves five bytes undefined, and Latin-1 covers those.
    return character.encode("cp1252", "ignore") or character.encode("latin-1", "replace")


def read_numbers(detection: Detection, name: str) -> Counter[float]:
    """Return the numbers that a column's survey holds, without declared missing-value codes."""
    mark = thousands_mark(detection.declared, name, detection.survey.separator)
    declared = detection.declared.column(name)
    codes = {parse_number(code, mark) for code in (*detection.declared.missing, *declared.missing)}
    present = detection.survey.present(name)
    values = detection.survey.numbers(name, mark)
    is_number = ~np.isnan(values)
    numbers = count_rows(values[is_number].tolist(), list(compress(present.values(), is_number.tolist())))
    unsampled_codes = [text for text in detection.survey.nines.get(name, ()) if text not in present]
    numbers.update(parse_number(text, mark) for text in unsampled_codes)
    for code in codes:
        del numbers[code]
    return numbers


def _note_missing_codes(detection: Detection, name: str, column: Column | None) -> None:
    numbers = read_numbers(detection, name)
    for code in column.missing_codes if column else ():
        del numbers[parse_number(code)]
    doubted = [] if detection.declared.column(name).has_no_codes else find_missing_codes(numbers)
    real = set(map(parse_number, getattr(column, "real_values", ())))
    detection.codes[name] = [value for value in doubted if value not in real]
    codes = [f'"{code:.15g}"' for code in detection.codes[name]]
    if codes:
        detection.notes[name] = (
            f"has values that may be codes for a missing value; if so, declare `missing = [{', '.join(codes)}]`"
        )
