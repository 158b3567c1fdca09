"""Find identifiers that occur in several protected units, such as a patient number in several rows.

ε protects one unit, so a person who spans several units has weaker protection. Identifier columns are guessed from
their names and values. The result informs whoever drafts or reviews a study, and stays on that machine.

An *attribute* is a column that is constant for a person, such as sex. A *block* is a batch of consecutive rows.

All thresholds in this module are heuristics.
"""

import re
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.settings import FileFormat
from fedbucket.tables.blocks.size import is_large
from fedbucket.tables.blocks.tally import Tally, hash_texts
from fedbucket.tables.formats import limits
from fedbucket.tables.formats.cells import is_absent, is_identifier_name
from fedbucket.tables.formats.normalising import level_key
from fedbucket.tables.formats.raw import RawColumn
from fedbucket.tables.formats.sources import RawBlock, Source, declaration_of, locate_columns, read_names, read_raw
from fedbucket.tables.schema.calendar_years import names_time
from fedbucket.tables.schema.code_systems import names_code_system
from fedbucket.tables.schema.persons import are_measurements, names_person

# Column names that suggest the identifier of a relative, a household or a case (German: Fall).
_RELATIVE_WORD = "mother|father|parent|child|baby|family|household|hh|case|fall"
_ID_WORD = "id|no|nr|num|code"
_RELATIVES = re.compile(rf"(?i)({_RELATIVE_WORD})[\W_]*({_ID_WORD})?")  # such as mother_id or FallNr
_PLACES = re.compile(r"(?i)zip|post|plz|fips")  # names of columns with postal or county codes
# Names of columns with dates or periods, whose numbers repeat just like a panel's identifiers.
_CODE_PREFIX = "[a-z][a-z_ /-]*"
_CODE_NUMBER = r"\d[\d_/-]*"
_CODE = re.compile(f"(?i){_CODE_PREFIX}{_CODE_NUMBER}")  # such as P-00417
_TOKEN = re.compile(
    r"(?i)(?=.*\d)(?=.*[a-z])[a-z\d+/=_-]{8,}"  # letters mixed with digits
    r"|[\da-f]{8,}"  # a hash
    r"|\S+@\S+"  # an email address
    r"|\d{2,}(-\d{2,})+"  # groups of digits
)
# Dates and periods that resemble identifiers.
_DATE = re.compile(
    r"""
    # The year first, as in 20261231 or 2026-W05:
    (19|20)\d\d -?            # the year
    (0\d | 1[0-2] | w\d\d)    # the month or the week
    (-? [0-3]\d)?             # the day, if any
    |
    # The day first, as in 31DEC2026 or 31-12-26:
    \d\d? -?                  # the day
    ([a-z]{3} | \d\d?-) -?    # the month's name or number
    (19|20)? \d\d             # the year
    """,
    re.IGNORECASE | re.VERBOSE,
)
_SAMPLED_VALUES = 1000  # a column's pattern is judged by its first distinct values, up to this many
_MANY_VALUES = 30  # a column with this many distinct values is not a plain category
_MIN_FORM_SHARE = 0.9  # the share of a column's values that must follow a pattern
_MAX_DISTINCT_SHARE = 0.9  # values repeat often if there are at most this many distinct values per cell
# Numbers are sparse, and so rarely repeat by chance, if their span (largest minus smallest) exceeds both limits.
_SPARSE_SPAN_PER_CELL = 20
_MIN_SPARSE_SPAN = 10_000
_MIN_MEDIAN_SHARE = 0.1  # of the largest number; amounts crowd far below their maximum, unlike identifiers
_MIN_REPEATS = 30  # fewer repeated cells are too few to judge a pattern
_ATTRIBUTE_COLUMNS = 50  # a person's fixed attributes are sought among this many leading columns
_MAX_IDENTIFIER_LENGTH = 128  # characters
_MAX_SERIAL_DIGITS = 29
_MIN_LONG_SERIAL = 1000  # serial numbers that do not count from 1 are expected to have at least four digits
# Whole numbers that all lie within these limits are taken for years.
_FIRST_YEAR = 1850
_LAST_YEAR = 2100
_EVEN_DISPERSION = 0.25  # values repeat evenly if the variance of their repeats is below this share of the mean
# With the rows sorted by identifier, an attribute must return to an earlier value in at least this share of the steps
# from one identifier to the next (see `_has_constant_attribute`).
_MIN_RETURN_SHARE = 0.25

Codes = NDArray[np.integer]  # a column of the first block, with each cell encoded as the index of its distinct value


class Repeat(NamedTuple):
    """A column of identifiers, and the largest number of protected units that share one."""

    column: str
    most_units: int


def find_repeats(
    source: str | Path, person: str | None, agreed: Collection[str] = (), *, only: Collection[str] | None = None
) -> list[Repeat]:
    """Return the columns of identifiers whose values occur in several units; raises TaskError for an unreadable file.

    Args:
        person: the column that identifies a protected unit; None if each row is a unit.
        agreed: the study's own columns. They count as identifiers only by their names, and never by their values.
        only: the columns to examine; None for all.
    """
    header = read_names(source)
    declared = declaration_of(source)
    # A site can declare that a study's column has another name in its file. Drop those declarations from the source,
    # so that every column is read by its name in the file, and translate the study's names instead.
    source = Source.of(source, declared.model_copy(update={"columns": {}, "skip_malformed": True}))
    study_columns = [*agreed, person] if person else list(agreed)
    wanted_by_file_name = {name: name for name in header}
    if only is not None:
        wanted_by_file_name = {in_file: name for name, in_file in _name_in_file(header, list(only), declared).items()}
    name_in_file = _name_in_file(header, study_columns, declared)
    unit_column = name_in_file.get(person) if person else None
    # Look up the header in itself, to leave out the names that occur more than once.
    header_positions = locate_columns(header, header, source.declared)
    unique_names = [name for name, indices in header_positions.items() if len(indices) == 1]
    study_variables = {name for name in name_in_file.values() if not has_identifier_name(name)}
    candidates = [name for name in unique_names if name != unit_column and name not in study_variables]
    candidates = [name for name in candidates if name in wanted_by_file_name]
    if not candidates:
        return []

    leading = unique_names[:_ATTRIBUTE_COLUMNS]
    inspected = list(dict.fromkeys([*leading, *candidates]))
    first_block = next(read_raw(source, inspected), None)
    if first_block is None:
        return []
    fits_in_memory = not is_large(source, len(header))
    columns = _read_candidates(source, first_block, candidates, unit_column, reads_all_rows=fits_in_memory)
    units = columns.pop(unit_column, None) if unit_column else None
    # Attributes are matched with a column's cells row by row. With a person column that is impossible, because
    # `_find_identifiers` then keeps each value only once per person.
    attributes = []
    if columns and unit_column is None:
        for name in leading:
            _, codes = first_block.columns[name].distinct()
            attributes.append(codes)

    # In a large table, an identifier that is unique in the first rows may still repeat later.
    repeats = _find_identifiers(columns, units, attributes, only_repeated=fits_in_memory)
    if not fits_in_memory:
        # Only the first rows were read. In a sorted table they may all be one person's, or lack the identifier, so
        # also count every column whose heading suggests a person.
        suspects = [repeat.column for repeat in repeats]
        suspects += [name for name in columns if names_person(name) and name not in suspects]
        repeats = _count_repeats(source, suspects, unit_column)
    return [Repeat(wanted_by_file_name[column], most_units) for column, most_units in repeats]


def ends_in_id(column: str) -> bool:
    """Return whether a name is like "childid". So is "lipid", so the values must support such a name."""
    return column.lower().endswith("id")


def _name_in_file(header: Sequence[str], names: Sequence[str], declared: FileFormat) -> dict[str, str]:
    """Return the header's spelling of each of these columns that it has."""
    positions = locate_columns(header, names, declared)
    return {name: header[indices[0]] for name, indices in positions.items() if indices}


def _names_other_numbers(column: str) -> bool:
    """Return whether a column's name suggests codes, places or times, which repeat like identifiers."""
    return names_code_system(column) or bool(_PLACES.search(column)) or names_time(column)


def _keep_whole_numbers(cells: Sequence[str]) -> list[str]:
    """Return the cells with "" for a stray text, such as a footnote. If there are many, all cells become ""."""
    values = set(cells) - {""}
    numbers = {text for text in values if text.isdecimal() and len(text) <= _MAX_SERIAL_DIGITS}
    if len(numbers) < _MIN_FORM_SHARE * len(values):
        numbers = set()
    return [cell if cell in numbers else "" for cell in cells]


def _find_identifiers(
    columns: dict[str, list[str]], units: list[str] | None, attributes: Sequence[Codes], *, only_repeated: bool
) -> list[Repeat]:
    """Return the columns whose cells look like identifiers.

    Args:
        units: each row's person; None if each row is its own protected unit.
        only_repeated: leave out the columns in which no value is shared by two units.
    """
    repeats = []
    for name, cells in columns.items():
        once_per_unit = cells
        if units is not None:
            distinct_pairs = dict.fromkeys(zip(cells, units, strict=True))
            once_per_unit = [cell for cell, _ in distinct_pairs]
        counts = Counter(cell for cell in once_per_unit if cell)
        # If most persons have a row with the value 1, the column is a visit number and not an identifier.
        if units is not None:
            num_persons = len(set(units))
            if counts["1"] > num_persons / 2:
                continue
        most_units = max(counts.values(), default=0)
        if only_repeated and most_units <= 1:
            continue
        if _are_identifiers(name, counts, once_per_unit, attributes):
            repeats.append(Repeat(name, most_units))
    return repeats


def _count_repeats(source: Source, names: Sequence[str], unit_column: str | None) -> list[Repeat]:
    """Return those columns of identifiers that repeat anywhere in a large table."""
    if not names:
        return []
    tallies = {name: Tally(source) for name in names}
    columns = [*names, unit_column] if unit_column else names
    (missing_hash,) = hash_texts([""])  # `_list_keys` returns "" for a missing cell
    for block in read_raw(source, columns):
        units = None
        if unit_column:
            units = hash_texts(_list_keys(block.columns[unit_column], source))
        for name, tally in tallies.items():
            hashes = hash_texts(_list_keys(block.columns[name], source))
            if units is None:
                values = hashes
            else:
                # A tally counts single values, so join each pair of 8-byte hashes into one 16-byte string.
                values = np.column_stack([hashes, units]).view("S16").ravel()
            is_present = hashes != missing_hash
            tally.add(values[is_present])

    repeats = []
    for name, tally in tallies.items():
        identifiers = _drop_units(tally, source) if unit_column else tally
        groups = identifiers.summarise()
        # `largest` is the count of the most frequent value.
        if groups.largest > 1 and groups.distinct > 2:  # a column with two values is a flag, not an identifier
            repeats.append(Repeat(name, groups.largest))
    return repeats


def _drop_units(pairs: Tally, source: Source) -> Tally:
    """Turn a tally of (identifier, unit) pairs into a tally that counts each identifier once per unit."""
    identifiers = Tally(source)
    for distinct, _ in pairs:
        hash_pairs = distinct.view(np.int64).reshape(-1, 2)  # split each 16-byte string into its two hashes
        identifiers.add(hash_pairs[:, 0])
    return identifiers


def has_identifier_name(column: str) -> bool:
    """Return whether a name suggests the identifier of a person, a relative or anything else."""
    if names_person(column) or is_identifier_name(column):
        return True
    return _RELATIVES.fullmatch(column) is not None


def _read_candidates(
    source: Source, first_block: RawBlock, names: Sequence[str], unit_column: str | None, reads_all_rows: bool
) -> dict[str, list[str]]:
    """Read `unit_column`, and the columns whose first block could hold identifiers. Missing cells become "".

    Without `reads_all_rows`, reading stops after a third of `limits.SAMPLE_VALUES` cells.
    """
    candidates = [name for name in names if _may_identify(name, _list_keys(first_block.columns[name], source))]
    if not candidates:
        return {}
    columns: dict[str, list[str]] = {name: [] for name in candidates}
    if unit_column:
        columns[unit_column] = []
    for block in read_raw(source, list(columns)):
        for name, cells in columns.items():
            cells += _list_keys(block.columns[name], source)
        cells_read = sum(map(len, columns.values()))
        if not reads_all_rows and cells_read > limits.SAMPLE_VALUES // 3:
            break
    return columns


def _list_keys(column: RawColumn, source: Source) -> list[str]:
    """Return each cell in its normalised spelling, and "" for a missing one."""
    texts, indices = column.distinct()
    keys = []
    for text in texts:
        is_missing = is_absent(text) or text in source.declared.missing
        keys.append("" if is_missing else level_key(text))
    return [keys[index] for index in indices.tolist()]


def _may_identify(name: str, cells: Sequence[str]) -> bool:
    """Return whether a column's name or first cells justify reading more of it."""
    counts = Counter(cell for cell in cells if cell)
    if are_measurements(counts):
        return False
    is_spread = max(counts.values(), default=0) <= counts.total() / 4  # no single value dominates
    are_short = all(len(text) <= _MAX_IDENTIFIER_LENGTH for text in counts)
    has_identifier_form = is_spread and are_short and not _names_other_numbers(name)
    return has_identifier_name(name) or has_identifier_form


def _are_identifiers(name: str, counts: Counter[str], cells: Sequence[str], attributes: Sequence[Codes]) -> bool:
    """Return whether a column holds identifiers, judging by its name and then by the form of its values.

    Args:
        counts: how many protected units have each value.
        cells: the values in the file's order, once per unit.
        attributes: the leading columns, in which the rows of one person may agree.
    """
    if names_person(name) and len(counts) > 2:  # a column with two values is a flag
        return True
    # A plain category has few values, and many cells for each: for example, 5 values in more than 5² cells.
    num_values = len(counts)
    is_plain_category = num_values < _MANY_VALUES and num_values**2 < counts.total()
    if is_plain_category:
        return False
    if has_identifier_name(name):
        return True
    sample = list(counts)[:_SAMPLED_VALUES]
    if _are_mostly(sample, _DATE.fullmatch):
        return False
    whole_numbers = _keep_whole_numbers(cells)
    if any(whole_numbers):
        return _are_serial_numbers(whole_numbers, attributes, is_named=ends_in_id(name))
    if _are_mostly(sample, _TOKEN.fullmatch):
        return True
    # Without their digits, a series of identifiers (P-001, P-002) leaves few prefixes. Diagnosis codes leave many.
    prefixes = {re.sub(r"\d+", "", text) for text in sample}
    max_prefixes = 4 if _repeat_evenly(counts) else 2  # even repeats already suggest identifiers, so allow more
    is_series = len(prefixes) <= max_prefixes
    return is_series and _are_mostly(sample, _CODE.fullmatch)


def _are_mostly(texts: Sequence[str], has_form: Callable[[str], object]) -> bool:
    num_matches = sum(1 for text in texts if has_form(text))
    return num_matches >= _MIN_FORM_SHARE * len(texts)


def _are_serial_numbers(cells: Sequence[str], attributes: Sequence[Codes], *, is_named: bool) -> bool:
    """Return whether whole numbers look like assigned identifiers, unlike ages, years and amounts.

    Args:
        is_named: whether the column's name suggests identifiers, so that weaker evidence is enough.
    """
    counts = Counter(cell for cell in cells if cell)
    numbers = sorted(map(int, counts))
    low = numbers[0]
    high = numbers[-1]
    are_years = low >= _FIRST_YEAR and high <= _LAST_YEAR
    multiples_of_ten = sum(number % 10 == 0 for number in numbers)
    are_mostly_round = multiples_of_ten > len(numbers) / 2
    if are_years or are_mostly_round:
        return False
    if len(counts) >= _MANY_VALUES and _has_constant_attribute(cells, attributes):
        return True

    is_consecutive = len(numbers) >= _MIN_FORM_SHARE * (high - low + 1)
    present = [cell for cell in cells if cell]
    value_changes = sum(before != after for before, after in pairwise(present))
    runs = 1 + value_changes  # stretches of equal adjacent values
    is_grouped = len(counts) >= _MIN_FORM_SHARE * runs  # equal values are mostly in adjacent rows
    are_equally_frequent = len(set(counts.values())) == 1
    is_balanced = are_equally_frequent or _repeat_evenly(counts)
    is_numbering = is_consecutive and low == 1
    if is_named and counts.total() - len(counts) >= _MIN_REPEATS and (is_grouped or is_balanced or is_numbering):
        return True
    if is_consecutive:
        # Small consecutive numbers could also be ages or scores, so they need further evidence.
        has_regular_repeats = is_grouped or is_balanced
        is_numbered_from_one = low <= 1 and has_regular_repeats
        return low >= _MIN_LONG_SERIAL or is_numbered_from_one

    # Numbers with gaps count as identifiers only if chance is unlikely to explain their repeats.
    repeats_often = len(counts) <= _MAX_DISTINCT_SHARE * counts.total()
    if not repeats_often:
        return False
    is_sparse = high - low > max(_SPARSE_SPAN_PER_CELL * counts.total(), _MIN_SPARSE_SPAN)
    is_skewed = numbers[len(numbers) // 2] < _MIN_MEDIAN_SHARE * high
    is_grouped_serial = is_grouped and low >= _MIN_LONG_SERIAL
    return (is_sparse and not is_skewed) or _repeat_evenly(counts) or is_grouped_serial


def _repeat_evenly(counts: Counter[str]) -> bool:
    """Return whether the values repeat about equally often, as with planned visits.

    A value's repeats are its occurrences after the first. If values coincide only by chance, these counts are roughly
    Poisson, with a variance of about their mean, or more. A much smaller variance suggests a schedule.
    """
    repeats = np.array(list(counts.values())) - 1
    if repeats.sum() < _MIN_REPEATS:
        return False
    return bool(repeats.var() < _EVEN_DISPERSION * repeats.mean())


def _has_constant_attribute(cells: Sequence[str], attributes: Sequence[Codes]) -> bool:
    """Return whether rows with the same integer always agree in some other column, as a person's rows agree in sex.

    An age also determines its age group, but is no identifier. With the rows sorted by the integer, an age group never
    returns to an earlier value, whereas sex often does. So the other column must have many such returns.
    """
    if not attributes:
        return False
    first_block = cells[: len(attributes[0])]  # the attributes cover only the first block
    numbers_and_rows = sorted((int(cell), row) for row, cell in enumerate(first_block) if cell)
    numbers = [number for number, _ in numbers_and_rows]
    order = [row for _, row in numbers_and_rows]
    is_repeat = np.array([before == after for before, after in pairwise(numbers)], dtype=bool)
    if is_repeat.sum() < _MIN_REPEATS:
        return False
    for codes in attributes:
        values = codes[order]
        changes = values[1:] != values[:-1]
        if changes[is_repeat].any():
            continue
        # Reaching each distinct value for the first time takes about one change. All other changes are returns.
        returns = changes.sum() - len(np.unique(values))
        steps_to_new_number = (~is_repeat).sum()
        if returns >= _MIN_RETURN_SHARE * steps_to_new_number:
            return True
    return False
