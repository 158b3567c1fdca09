"""Compare a site's file with the study's schema, its `[table]` settings, and count what does not fit.

The *agreed* columns, ranges and levels (a category's values) are those in the schema. The counts stay at the site and
are never uploaded.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, cast

import numpy as np
from pydantic import Field, InstanceOf

from fedbucket.protocol.documents import Document
from fedbucket.protocol.settings import Category, Date, Numeric, Table
from fedbucket.tables.blocks.streaming import needs_streaming
from fedbucket.tables.blocks.tally import Tally
from fedbucket.tables.checks.label_doubts import LabelReading, list_label_readings, select_labelled
from fedbucket.tables.checks.merged_identifiers import MergedIdentifiers
from fedbucket.tables.checks.number_profile import NumberProfile
from fedbucket.tables.checks.row_groups import RowGroups
from fedbucket.tables.checks.text_counts import TextCounts
from fedbucket.tables.formats.cells import cell_to_level, is_absent, is_identifier_name
from fedbucket.tables.formats.raw import RawColumn, Skipped
from fedbucket.tables.formats.reading import Block, read_column_names
from fedbucket.tables.formats.sources import RawBlock, declaration_of, locate_columns, read_names, read_raw
from fedbucket.tables.rows.encoding import has_target, is_included, parse_level_indices, parse_values, range_ends
from fedbucket.tables.rows.parsing import ParsedCells, read_blocks
from fedbucket.tables.schema.persons import hash_identifiers, names_person

# A stray is a text that is not an agreed level, a number or a date.
_REPORTED_STRAYS = 10  # distinct strays that are reported per column
_MAX_STRAYS = 10_000  # distinct strays per column, beyond which counting stops
_MAX_STRAY_LENGTH = 80  # characters
_DAYS_PER_DECADE = 3653


class CheckedColumn(Document):
    """The numbers of a column's cells that are missing, outside its range or levels, and unparsable.

    Attributes:
        far_outside: the cells outside the range even after it is widened to powers of ten, or for dates to decades.
        negative: the number of negative values in the target, if the model never predicts a negative value.
        implausible: the cells that are possible, but outside the `plausible` range. They are counted only in a column
            with hard limits: a risk between 0 and 1, or a number that cannot be negative.
    """

    missing: int = 0
    outside: int = 0
    unreadable: int = 0
    far_outside: int = Field(0, exclude=True)
    negative: int = Field(0, exclude=True)
    implausible: int = Field(0, exclude=True)

    def is_mostly_unfit(self, rows: int) -> bool:
        """Return whether most non-missing cells are outside or unreadable, in a table of `rows` rows."""
        present = rows - self.missing
        unfit = self.outside + self.unreadable
        return 2 * unfit > present


class Checked(Document):
    """The counts from comparing a file with the agreed schema.

    Attributes:
        missing_columns: the agreed columns that the file lacks. Training is impossible without them.
        unknown_columns: the file's columns that the schema does not name. They are ignored.
        rows, trained, held_out, without_target: the number of rows in total, and by use.
        excluded: the number of rows that fail the inclusion criteria. They do not count as `without_target`.
        classes: the number of included rows per level of the target; empty for a regression.
        alike: the size of the largest group of rows that are identical in all agreed columns.
        people: for each identifier column, the largest number of rows of one person.
        trained_persons: the number of persons in the training rows; None without `table.person`.
        strays: for each column, the counts of its most frequent texts that are not an agreed level, number or date.
        quartiles: for each numeric column that has a unit or a plausible range, its three quartiles.
        skipped_lines: the numbers of the malformed lines that `file.skip_malformed` left out.
        levels: for each category, the number of rows of each agreed level, including excluded rows.
        most_alike: for each category of version 2, the rows of the most frequent text that is read as each agreed
            level. A last entry has those of the most frequent stray.
        contents: for an encoder study, maps the digest of each text or image to its number of usable rows.
        persons: the number of persons in the whole file; None without `table.person`.
        unidentified: the number of rows that lack a person's identifier; None if no column names persons.
        raw_durations: the columns that the file stores as durations, and for which neither the study sets a unit of
            time nor the site a conversion factor.
        has_only_empty_lines: whether the file has lines below its header, but none with a value.
        profiles: for each numeric or date column, a summary of its values, including those of excluded rows.
        label_readings: for each column of an SPSS or Stata file, how its labelled codes are read.
        labelled: the part of each column's counts that its labelled cells contribute.
        merged_identifiers: a flaw that names different identifiers which are read as one person, if there are any.
    """

    missing_columns: tuple[str, ...]
    unknown_columns: tuple[str, ...]
    rows: int = 0
    trained: int = 0
    held_out: int = 0
    without_target: int = 0
    excluded: int = 0
    columns: dict[str, CheckedColumn] = Field(default_factory=dict)
    classes: dict[str, int] = Field(default_factory=dict)
    alike: int = 0
    people: dict[str, int] = Field(default_factory=dict)
    trained_persons: int | None = None
    strays: dict[str, dict[str, int]] = Field(default_factory=dict)
    quartiles: dict[str, tuple[float, ...]] = Field(default_factory=dict)
    skipped_lines: tuple[int, ...] = ()
    levels: dict[str, tuple[int, ...]] = Field(default_factory=dict, exclude=True)
    most_alike: dict[str, tuple[int, ...]] = Field(default_factory=dict, exclude=True)
    persons: int | None = Field(None, exclude=True)
    contents: dict[bytes, int] = Field(default_factory=dict, exclude=True)
    unidentified: int | None = Field(None, exclude=True)
    raw_durations: tuple[str, ...] = Field((), exclude=True)
    has_only_empty_lines: bool = Field(default=False, exclude=True)
    profiles: dict[str, InstanceOf[NumberProfile]] = Field(default_factory=dict, exclude=True, repr=False)
    label_readings: dict[str, dict[str, InstanceOf[LabelReading]]] = Field(default_factory=dict, exclude=True)
    labelled: dict[str, CheckedColumn] = Field(default_factory=dict, exclude=True)
    merged_identifiers: str | None = Field(None, exclude=True)

    @property
    def indistinguishable(self) -> int:
        """An upper bound on the number of identical rows that may belong to one person, but share no identifier.

        Rows with different identifiers belong to different persons, and `people` counts rows with the same identifier.
        So if a column identifies persons, such a group has at most one row with an identifier, plus all rows without.
        """
        if self.unidentified is None:
            return self.alike
        return min(self.alike, self.unidentified + 1)

    @property
    def copies(self) -> int:
        """The number of rows whose text or image repeats that of an earlier row."""
        return sum(self.contents.values()) - len(self.contents)


def check(
    path: str | Path, table: Table, observe: Callable[[RawBlock], None] | None = None, *, holdout_key: bytes = b""
) -> Checked:
    """Compare a file with the schema; raises TaskError if it is not a table.

    Args:
        observe: called with each block of raw cells before it is parsed.
        holdout_key: the secret that decides which rows are held out.
    """
    missing, unknown, unused = _match_header(path, table)
    if missing:
        return Checked(missing_columns=missing, unknown_columns=unknown)
    identifier_columns = [table.person] if table.person else []
    identifier_columns += [name for name in unused if _may_identify(table, name)]
    is_streamed = needs_streaming(path, table)
    skipped = list[Skipped]()
    cells = _CellCounts(path, table)
    groups = RowGroups(path, table, holdout_key, is_streamed)
    identifiers = {name: Tally(path) for name in identifier_columns}
    wanted = [*table.columns, *table.embedded, *identifier_columns]
    # Only a study of sums can train on a streamed table. For any other, `read_blocks` must enforce the memory limit.
    may_exceed_memory = is_streamed and table.uses_sums
    merged = MergedIdentifiers(path, table.person) if table.person else None

    def observe_block(raw: RawBlock) -> None:
        if merged is not None:
            merged.add(raw)
        if observe is not None:
            observe(raw)

    for block in read_blocks(path, table, wanted, skipped, observe_block, is_streamed=may_exceed_memory):
        cells.add(block)
        groups.add(block)
        for name, tally in identifiers.items():
            tally.add(hash_identifiers(block[name]))
    identifier_counts = {name: tally.summarise() for name, tally in identifiers.items()}
    counts = cells.summarise() | groups.summarise()

    # A name such as "patient_id" suggests a person. A bare "id" may only number the rows, and does not count here.
    person_columns = [name for name in identifier_counts if name == table.person or names_person(name)]
    unidentified = None
    if person_columns:
        identified_rows = max(identifier_counts[name].total for name in person_columns)
        unidentified = counts["rows"] - identified_rows
    most_rows_per_person = {name: summary.largest for name, summary in identifier_counts.items()}
    return Checked(
        missing_columns=missing,
        unknown_columns=unknown,
        **counts,
        people=most_rows_per_person,
        skipped_lines=tuple(malformed.line for malformed in skipped),
        persons=identifier_counts[table.person].distinct if table.person else None,
        unidentified=unidentified,
        merged_identifiers=merged.describe() if merged else None,
        has_only_empty_lines=table.skip_empty_lines and not counts["rows"] and any(read_raw(path, wanted)),
    )


class _CellCounts:
    """Counts rows and cells. Unlike `RowGroups`, it never compares one row with another."""

    def __init__(self, path: str | Path, table: Table) -> None:
        self._path = path
        self._table = table
        self._totals: Counter[str] = Counter()
        self._invalid = {name: Counter[str]() for name in table.columns}
        self._strays = {name: Counter[str]() for name in table.columns}
        # A category's last count is for the cells that match no level.
        self._levels = {
            name: np.zeros(len(column.levels) + 1, np.int64)
            for name, column in table.columns.items()
            if isinstance(column, Category)
        }
        self._texts = {name: TextCounts(len(rows) - 1) for name, rows in self._levels.items() if table.version > 1}
        self._label_readings: dict[str, dict[str, LabelReading]] = {name: {} for name in table.columns}
        self._labelled = {name: Counter[str]() for name in table.columns}
        self._raw_durations: set[str] = set()
        self._profiles = {
            name: NumberProfile(is_date=column.kind == "date")
            for name, column in table.columns.items()
            if name not in self._levels
        }

    def add(self, block: Block) -> None:
        self._raw_durations.update(_find_raw_durations(self._path, self._table, block))
        self._totals.update(_count_rows(self._table, block))
        has_person, persons = _identify_persons(self._table, block)
        for name, column in self._table.columns.items():
            possible_range = _find_possible_range(self._table, name)
            separate_negatives = False
            if name == self._table.target:
                separate_negatives = self._table.has_log_link or self._table.never_negative
            invalid = _count_invalid_cells(column, block[name], self._strays[name], possible_range, separate_negatives)
            self._invalid[name].update(invalid)
            labelled = select_labelled(block[name])
            if labelled is not None:
                self._label_readings[name] |= list_label_readings(labelled)
                invalid = _count_invalid_cells(column, labelled, Counter(), possible_range, separate_negatives)
                self._labelled[name].update(invalid)
            if isinstance(column, Category):
                indices = parse_level_indices(column, block[name])
                self._levels[name] += np.bincount(indices, minlength=len(column.levels) + 1)
            else:
                numbers = parse_values(column, block[name])
                self._profiles[name].add(numbers)
                self._profiles[name].add_persons(numbers[has_person], persons)
        for name, texts in self._texts.items():
            texts.add(cast(ParsedCells, block[name]))

    def summarise(self) -> dict[str, Any]:
        """Return the counts as fields of `Checked`."""
        strays = {name: dict(texts.most_common(_REPORTED_STRAYS)) for name, texts in self._strays.items() if texts}
        levels = {}
        for name, rows_by_index in self._levels.items():
            *rows_per_level, _other_rows = rows_by_index.tolist()
            levels[name] = tuple(rows_per_level)
        return {
            "rows": self._totals["rows"],
            "without_target": self._totals["without_target"],
            "excluded": self._totals["excluded"],
            "columns": {name: CheckedColumn(**counts) for name, counts in self._invalid.items()},
            "classes": {level: self._totals[f"class {level}"] for level in self._table.classes},
            "strays": strays,
            "levels": levels,
            "most_alike": {name: texts.summarise() for name, texts in self._texts.items()},
            "label_readings": self._label_readings,
            "labelled": {name: CheckedColumn(**counts) for name, counts in self._labelled.items()},
            "profiles": self._profiles,
            "raw_durations": tuple(sorted(self._raw_durations)),
        }


def _identify_persons(table: Table, block: Block) -> tuple[np.ndarray, np.ndarray]:
    """Return the indices of the rows that have a person's identifier, and its hash in each."""
    cells = block[table.person] if table.person else ()
    if isinstance(cells, ParsedCells):
        return np.flatnonzero(~cells.missing), hash_identifiers(cells)
    return np.flatnonzero([not is_absent(cell) for cell in cells]), hash_identifiers(cells)


def _find_raw_durations(path: str | Path, table: Table, block: Block) -> Iterable[str]:
    for name, column in table.columns.items():
        cells = block[name]
        has_time_unit = bool(getattr(column, "duration", None))
        is_converted = has_time_unit or declaration_of(path).column(name).factor != 1
        if not is_converted and isinstance(cells, ParsedCells) and cells.raw.durations() is not None:
            yield name


def _match_header(path: str | Path, table: Table) -> tuple[tuple[str, ...], tuple[str, ...], list[str]]:
    """Compare a file's header with the schema.

    Returns:
        The agreed columns that the file lacks, the file's columns that the schema does not name, and the file's
        columns that the study does not read. The last list omits ambiguous names: those that the header repeats, and
        those under which the study reads another column.
    """
    needed = [*table.columns, *table.embedded]  # `embedded` lists an encoder's column of texts or images
    if table.person:
        needed.append(table.person)
    in_schema = [*needed, *table.ignore]
    if table.version == 1:  # the older reading rules, under which names must match exactly
        header = read_column_names(Path(path))
        positions = {name: [header.index(name)] for name in in_schema if name in header}
    else:
        header = read_names(path)
        positions = locate_columns(header, in_schema, declaration_of(path))
    missing = tuple(name for name in needed if not positions.get(name))

    used_positions = {index for name in needed for index in positions.get(name, ())}
    known_positions = {index for indices in positions.values() for index in indices}
    occurrences = Counter(header)
    unknown = []
    unused = []
    for index, name in enumerate(header):
        if index not in known_positions:
            unknown.append(name)
        is_ambiguous = occurrences[name] > 1 or name in needed
        if index not in used_positions and not is_ambiguous:
            unused.append(name)
    return missing, tuple(unknown), unused


def _may_identify(table: Table, name: str) -> bool:
    return name == table.person or is_identifier_name(name) or names_person(name)


def _count_rows(table: Table, block: Block) -> Mapping[str, int]:
    """Count a block's rows: in total, left out by reason, and per class (under the key "class LEVEL")."""
    labelled = has_target(table, block)
    included = is_included(table, block)
    totals = {
        "rows": len(labelled),
        "without_target": int((included & ~labelled).sum()),
        "excluded": int((~included).sum()),
    }
    target = table.columns[table.target]
    if isinstance(target, Category):
        class_indices = parse_level_indices(target, block[table.target])[included]
        counts = np.bincount(class_indices, minlength=len(target.levels))
        # `counts` may end with the count of the cells that match no class. The non-strict `zip` drops it.
        totals |= {f"class {level}": int(count) for level, count in zip(target.levels, counts, strict=False)}
    return totals


def _count_invalid_cells(
    column: Numeric | Category | Date,
    cells: Sequence[str],
    strays: Counter[str],
    possible_range: tuple[float, float] | None,
    separate_negatives: bool,
) -> dict[str, int]:
    """Count the missing, outside and unreadable cells, and add the unrecognised texts to `strays`.

    Args:
        possible_range: the range that the column's role allows, which replaces its plausible or agreed range.
        separate_negatives: count negative numbers as "negative" instead of "outside". They then cannot make the
            table fail the check.
    """
    if isinstance(cells, ParsedCells):
        missing = cells.missing
    elif isinstance(column, Category):
        missing = np.array([not cell_to_level(cell) for cell in cells], np.bool_)
    else:
        missing = np.array([is_absent(cell) for cell in cells], np.bool_)
    if isinstance(column, Category):
        no_level_index = len(column.levels)
        is_stray = (parse_level_indices(column, cells) == no_level_index) & ~missing
        counts = {"outside": int(is_stray.sum())}
    else:
        numbers = parse_values(column, cells)
        is_stray = np.isnan(numbers) & ~missing
        counts = {"unreadable": int(is_stray.sum())}
        if separate_negatives:
            counts["negative"] = int((numbers < 0).sum())
            numbers = numbers[numbers >= 0]
        counts |= _count_range_violations(column, numbers, possible_range)
    if is_stray.any() and len(strays) < _MAX_STRAYS:
        raw = cells.raw if isinstance(cells, ParsedCells) else RawColumn(cells)
        stray_texts = raw.take(np.flatnonzero(is_stray)).texts()
        strays.update(text.strip()[:_MAX_STRAY_LENGTH] for text in stray_texts)
    return counts | {"missing": int(missing.sum())}


def _count_range_violations(
    column: Numeric | Date, numbers: np.ndarray, possible_range: tuple[float, float] | None
) -> dict[str, int]:
    """Count the numbers that are outside, far outside or implausible, as `CheckedColumn` defines these."""
    low, high = possible_range or _expected_range(column)
    wide_low, wide_high = _widen_range(column, low, high)
    counts = {
        "outside": _count_outside(numbers, low, high),
        "far_outside": _count_outside(numbers, wide_low, wide_high),
    }
    if possible_range and isinstance(column, Numeric) and column.plausible:
        possible_numbers = numbers[(numbers >= low) & (numbers <= high)]
        counts["implausible"] = _count_outside(possible_numbers, *column.plausible)
    return counts


def _count_outside(numbers: np.ndarray, low: float, high: float) -> int:
    return int(((numbers < low) | (numbers > high)).sum())


def _widen_range(column: Numeric | Date, low: float, high: float) -> tuple[float, float]:
    """Widen a range outwards to powers of ten (18…65 becomes 10…100) or, for dates, to multiples of ten years.

    The coordinator chooses the range, and sees whether a site refuses its table. With such coarse ends, it cannot aim
    the range at one person's value (see `verdict.py`).
    """
    if isinstance(column, Date):
        wide_low = _DAYS_PER_DECADE * np.floor(low / _DAYS_PER_DECADE)
        wide_high = _DAYS_PER_DECADE * np.ceil(high / _DAYS_PER_DECADE)
        return wide_low, wide_high
    return -_round_up_to_power(-low), _round_up_to_power(high)  # negating before and after rounds `low` down


def _round_up_to_power(value: float) -> float:
    """Round up to a power of ten or its negative: 42 gives 100, and −42 gives −10. Zero and infinity are unchanged."""
    if value == 0 or math.isinf(value):
        return value
    exponent = math.log10(abs(value))
    if value < 0:
        return -float(f"1e{math.floor(exponent)}")
    return float(f"1e{math.ceil(exponent)}")


def _find_possible_range(table: Table, name: str) -> tuple[float, float] | None:
    """Return the range that a column's role allows, such as 0 to 1 for a risk; None if its role sets no limit."""
    if name == table.risk_column:
        return 0.0, 1.0
    if name in table.non_negative:
        return (0.0, np.inf)
    return None


def _expected_range(column: Numeric | Date) -> tuple[float, float]:
    if isinstance(column, Numeric) and column.plausible:
        return column.plausible
    if column.range is None:
        return (-np.inf, np.inf)
    return range_ends(column)
