"""The files of `fedbucket new --from`, each read by its detected format and converted to common spellings."""

import math
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from datetime import date
from pathlib import Path
from typing import NamedTuple

import numpy as np

from fedbucket.protocol.errors import TaskError
from fedbucket.tables.blocks.size import rows_within
from fedbucket.tables.detect.detection import MOSTLY, Detection, count_dates, detect, read_numbers
from fedbucket.tables.detect.file_section import column_heading, toml_value
from fedbucket.tables.detect.numeric_dates import describe_numeric_dates
from fedbucket.tables.formats import limits
from fedbucket.tables.formats.cells import word
from fedbucket.tables.formats.normalising import level_key, name_key, parse_day, parse_number, tidy_text
from fedbucket.tables.formats.raw import thousands_mark
from fedbucket.tables.formats.sources import Source, declaration_of, read_names
from fedbucket.tables.rows.parsing import index_levels

_MAX_CODES = 10  # distinct values that may be classes or codes
_DIGITS = {"0", "1"}
_YES_NO = {"yes", "y", "no", "n"}
_PLAIN = re.compile(r"-?\d+([.,]\d+)?")


class _Span(NamedTuple):
    """The 10th and the 90th percentile of a column in one file."""

    low: float
    high: float
    file: str


class Sites:
    """The files of several sites.

    Attributes:
        detections: one per file. An ambiguous column is declared by its likelier reading.
        names: the columns that all files have once, as the first one spells them.
        partial: the other columns, each with the reason why it cannot be used.
    """

    def __init__(self, files: Sequence[str | Path]) -> None:
        self.files = list(files)
        self.detections = _detect_all([Source.of(file, declaration_of(file)) for file in files])
        for detection in self.detections:
            for name, (_, setting, guess) in detection.ambiguous.items():
                detection.declare(name, **{setting: guess})
        first = self.detections[0].survey.values
        self._local_names = [_match_names(list(first), list(detection.survey.values)) for detection in self.detections]
        self.names = [name for name in first if all(name in local_names for local_names in self._local_names)]
        self.partial: dict[str, str] = {}
        for detection, local_names in zip(self.detections, self._local_names, strict=True):
            used = {local_names[name] for name in self.names}
            header = Counter(read_names(detection.source))
            self.partial |= {
                name: "is not in all files" if times == 1 else "is in the header twice"
                for name, times in header.items()
                if name not in used and name not in self.names
            }
            if all(not math.isnan(parse_number(name)) for name in header):
                raise TaskError(
                    f"{detection.source}: expected column names in the first line, got numbers: add a header"
                )

    @property
    def sources(self) -> list[Source]:
        """The files with their declarations, whose columns are named as in `names`."""
        sources = []
        for detection, local_names in zip(self.detections, self._local_names, strict=True):
            columns = {
                name: detection.declared.columns[local_names[name]]
                for name in self.names
                if local_names[name] in detection.declared.columns
            }
            sources.append(Source.of(detection.source, detection.declared.model_copy(update={"columns": columns})))
        return sources

    @property
    def is_large(self) -> bool:
        """Whether the files together are too large to hold."""
        return any(each.survey.is_large for each in self.detections)

    def values(self, name: str) -> list[Counter[str]]:
        """Return each file's counts of a column's texts."""
        return [detection.survey.values[local_name] for detection, local_name in self._locate(name)]

    def names_site(self, name: str) -> bool:
        """Return whether a column has one value in each file, and another in each."""
        levels = [set(map(level_key, texts)) for texts in self.values(name)]
        is_constant = all(len(own) == 1 for own in levels) and max(each.survey.rows for each in self.detections) > 1
        return is_constant and len(set().union(*levels) - {""}) == len(self.files) > 1

    def leave_out(self, name: str, reason: str) -> None:
        """Move a column from `names` to `partial`."""
        self.names = [each for each in self.names if each != name]
        self.partial[name] = reason

    def is_sampled(self, name: str) -> bool:
        """Return whether `values` counts only some rows of a column."""
        return any(local_name in detection.survey.sampled for detection, local_name in self._locate(name))

    def is_category(self, name: str) -> bool:
        """Return whether a typed file declares a column as categorical."""
        return any(local_name in detection.survey.categories for detection, local_name in self._locate(name))

    def is_duration(self, name: str) -> bool:
        """Return whether a typed file has durations in a column."""
        return any(local_name in detection.survey.durations for detection, local_name in self._locate(name))

    def describe_number(self, name: str) -> dict[str, str]:
        """Return the settings with which a column is read as numbers."""
        return {"kind": "numeric"} | ({"duration": "days", "unit": "days"} if self.is_duration(name) else {})

    def list_orders(self, name: str) -> list[tuple[str, ...]]:
        """Return the orders that typed files declare for a column's levels."""
        return sorted(
            order for each, local_name in self._locate(name) for order in each.survey.orders.get(local_name, ())
        )

    def standardise(self, name: str, is_target: bool) -> list[dict[str, str]]:
        """Map each file's texts of a column to a common form: plain numbers, ISO dates, or one spelling per level."""
        total = sum(
            (detection.survey.present(local_name) for detection, local_name in self._locate(name)), Counter[str]()
        )
        has_values = [
            (detection, local_name)
            for detection, local_name in self._locate(name)
            if detection.survey.present(local_name)
        ]
        is_date = all(_holds_dates(detection, local_name) for detection, local_name in has_values) and not is_target
        is_number = not is_date and all(
            detection.survey.holds_numbers(local_name, MOSTLY) for detection, local_name in has_values
        )
        if len(total) <= _MAX_CODES and (
            is_target or len(total) <= 2 or any(re.search("[<>≤≥]", text) for text in total)
        ):
            is_number = False  # such as "<65" and ">=65"
        if is_number:
            return [_standardise_numbers(detection, local_name) for detection, local_name in self._locate(name)]
        if is_date:
            return [_standardise_dates(detection, local_name) for detection, local_name in self._locate(name)]
        spellings = _choose_spellings(total)
        keys_per_file = [{text: level_key(text) for text in texts} for texts in self.values(name)]
        return [{text: spellings.get(key, key) for text, key in keys.items()} for keys in keys_per_file]

    def list_doubts(self, name: str, kind: str) -> Iterator[str]:
        """Yield why a column that is proposed as `kind` may be misread."""
        for detection, local_name in self._locate(name):
            where = f"in {column_heading(name)} of the client of {self._label(detection)}"
            if local_name in detection.ambiguous:
                reason, setting, guess = detection.ambiguous[local_name]
                yield f"{reason}: confirm `{setting} = {toml_value(guess)}` {where}"
            if local_name in detection.notes and kind == "numeric":
                yield f"{detection.notes[local_name]} {where}"
        if kind == "numeric":
            yield from self.list_time_doubts(name)
            yield from self._compare_numbers(name)
        elif kind == "category":
            yield from self._compare_levels(name)

    def list_time_doubts(self, name: str) -> Iterator[str]:
        """Yield why a column's numbers may be dates, or may differ in unit from another file's durations."""
        for detection, local_name in self._locate(name):
            if local_name in detection.survey.durations or not detection.survey.present(local_name):
                continue
            if self.is_duration(name):
                yield (
                    f"is a duration in days, but has plain numbers in {self._label(detection)}: unless these are days "
                    f"too, declare a `factor` in {column_heading(name)}"
                )
                return
            hint = describe_numeric_dates(name, read_numbers(detection, local_name))
            if hint:
                yield hint
                return

    def _compare_numbers(self, name: str) -> Iterator[str]:
        code = next((text for each in self.values(name) for text in each if re.fullmatch(r"0\d{2,}", text)), None)
        if code:
            yield f'is read as numbers, but {code!r} looks like a code: if so, make it a kind = "category"'
        if len(self.files) == 1:
            return
        numbers = [
            (read_numbers(detection, local_name), self._label(detection))
            for detection, local_name in self._locate(name)
        ]
        spans = [_Span(*_find_central_range(counts), file) for counts, file in numbers if len(counts) > _MAX_CODES]
        if not spans:
            return
        lowest = min(spans, key=lambda span: span.high)
        highest = max(spans)
        if lowest.high < highest.low:
            yield (
                f"is mostly {lowest.low:g} to {lowest.high:g} in {lowest.file}, and {highest.low:g} to "
                f"{highest.high:g} in {highest.file}: if the units differ, declare a `factor` in {column_heading(name)}"
            )

    def _compare_levels(self, name: str) -> Iterator[str]:
        keys = [set(map(level_key, texts)) - {""} for texts in self.values(name)]
        merged = _merge_booleans(sorted(set().union(*keys)))
        if merged.keys() & _DIGITS and merged.keys() & _YES_NO:  # a form's codes need not follow SQL's
            yield (
                "has both digits and yes/no, and 1 is read as yes: if a file's 1 means no, declare `levels` in "
                f"{column_heading(name)}"
            )
        keys = [{merged.get(key, key) for key in each} for each in keys if len(each) > 1]
        disjoint = next(((one, other) for one in keys for other in keys if not one & other), None)
        if disjoint:
            yield (
                f"has {min(disjoint[0])!r} in one file and {min(disjoint[1])!r} in another, and no value in both: "
                f"if the spellings differ, declare `levels` in {column_heading(name)}"
            )

    def _label(self, detection: Detection) -> str:
        """Return a file's name, with as many parent folders as are needed to make it unique."""
        parts = Path(detection.source).parts
        others = [Path(file).parts for file in self.files]
        unique = (
            depth for depth in range(1, len(parts)) if sum(each[-depth:] == parts[-depth:] for each in others) == 1
        )
        return str(Path(*parts[-next(unique, 1) :]))

    def _locate(self, name: str) -> list[tuple[Detection, str]]:
        """Return each file's detection, with that file's spelling of a column's name."""
        return [(detection, names[name]) for detection, names in zip(self.detections, self._local_names, strict=True)]


def _detect_all(sources: Sequence[Source]) -> list[Detection]:
    """Detect each file's format. Files that are large together are all sampled evenly, and share one sample's size."""
    detections: list[Detection] = []
    for source in sources:
        detections.append(detect(source))
        most_rows = rows_within(limits.LARGE_VALUES, len(detections[0].survey.values))
        if len(sources) > 1 and sum(each.survey.rows for each in detections) > most_rows:
            done = {each.source: each for each in detections if each.survey.is_large}
            return [done.get(each) or detect(each, files=len(sources)) for each in sources]
    return detections


def _choose_spellings(counts: Counter[str]) -> dict[str, str]:
    """Return the most frequent spelling of each level, by its key."""
    spellings: dict[str, str] = {}
    for text, _ in counts.most_common():
        key = level_key(text)
        tidy = tidy_text(text)
        spellings.setdefault(key, key if _PLAIN.fullmatch(tidy) else word(tidy))
    return spellings | {key: spellings.get(kept, kept) for key, kept in _merge_booleans(list(spellings)).items()}


def _merge_booleans(keys: Sequence[str]) -> dict[str, str]:
    """Return the level that each key is read as, if all are yes/no, true/false or the like; otherwise nothing.

    The levels are words even beside 0 and 1, which would make the column numeric. There, a letter needs its opposite:
    "t" or "n" alone may be a third level.
    """
    present = set(keys) - {""}
    implied: set[str] = set()
    if present & _DIGITS:
        if len(present) <= 2 or any(len(present & letters) == 1 for letters in ({"y", "n"}, {"t", "f"})):
            return {}
        implied = {"no", "yes"} if present & _YES_NO else {"false", "true"}
    for pair in (("no", "yes"), ("false", "true")):
        places = index_levels(pair)[1]
        if set(pair) <= present | implied <= places.keys():
            return {key: pair[places[key]] for key in present}
    return {}


def _match_names(names: Sequence[str], header: Sequence[str]) -> dict[str, str]:
    exact = set(header)
    folded = {name_key(name): name for name in set(header) - set(names)}
    matches = {name: name if name in exact else folded.get(name_key(name)) for name in names}
    return {name: match for name, match in matches.items() if match is not None}


def _holds_dates(detection: Detection, name: str) -> bool:
    texts = detection.survey.present(name)
    form = detection.date_format(name)
    return bool(count_dates(dict(texts.most_common(20)), form)) and count_dates(texts, form) >= MOSTLY * texts.total()


def _standardise_numbers(detection: Detection, name: str) -> dict[str, str]:
    mark = thousands_mark(detection.declared, name, detection.survey.separator)
    numbers = {text: parse_number(text, mark) for text in detection.survey.present(name)}
    written = {text: text if math.isnan(value) or text.isdigit() else repr(value) for text, value in numbers.items()}
    return dict.fromkeys(detection.survey.values[name], "") | written


def _standardise_dates(detection: Detection, name: str) -> dict[str, str]:
    days = {text: parse_day(text, detection.date_format(name)) for text in detection.survey.present(name)}
    written = {text: text if math.isnan(day) else date.fromordinal(int(day)).isoformat() for text, day in days.items()}
    return dict.fromkeys(detection.survey.values[name], "") | written


def _find_central_range(numbers: Mapping[float, int]) -> tuple[float, float]:
    """Return the 10th and the 90th percentile."""
    values = sorted(numbers)
    totals = np.cumsum([numbers[value] for value in values])
    low, high = np.searchsorted(totals, [0.1 * totals[-1], 0.9 * totals[-1]]).tolist()
    return values[low], values[high]
