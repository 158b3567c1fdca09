"""Decide whether a column is a number, a date or a category, or should be ignored, for example as an identifier.

`proposal.py` calls this module for each column of the sample files. The evidence is the column's name and its
`ValueCounts`, in which `words` maps each distinct value to its number of rows. Its fields `present` and `absent` count
the cells with and without a value.

A category's values, its *levels*, are published in the study's settings. A rare level could identify a person, so a
level normally has to be *common*: at least `MIN_PERSONS` persons have it.
"""

import math
import re
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

from fedbucket.protocol.errors import RequestError
from fedbucket.tables.blocks.tally import find_quantiles
from fedbucket.tables.formats.cells import cell_to_day, cell_to_number, is_identifier_name
from fedbucket.tables.formats.reading import default_column_name
from fedbucket.tables.rows.level_labels import BOOLEAN_BY_SPELLING
from fedbucket.tables.schema.calendar_years import names_time
from fedbucket.tables.schema.persons import (
    are_measurements,
    count_persons,
    holds_identifiers,
    names_person,
)
from fedbucket.tables.schema.sites import Sites
from fedbucket.tables.schema.value_counts import (
    FORMATS,
    MAX_CLASSES,
    MAX_LEVELS,
    MIN_EVIDENCE,
    MIN_PERSONS,
    ValueCounts,
    find_number_range,
    has_common_codes,
    propose_date,
)

# Reasons to ignore a column. Other code recognises a reason by these texts.
IDENTIFIER = "is an identifier"
ROW_NUMBER = "is an identifier: it counts the rows"
MANY_CODES = "different values, more than a category has by default"
_MAX_INTEGER_CLASSES = 10  # a target with at most this many distinct integers is a category
_MAX_ROWS_PER_IDENTIFIER = 10  # with this many rows per value or more, a name alone does not make an identifier
_BAND = re.compile(r"\d+ ?(\+|- ?\d+| or more)")
_DATE_EXAMPLES = 200  # distinct texts of each file on which a shared date format is tried

# Repeats distinguish integer measurements from row numbers: measurements repeat by chance, and row numbers do not.
# If chance would give at least this many repeats but a column has none (probability e⁻²⁰ or less), it numbers the rows.
_UNLIKELY_REPEATS = 20
_MAX_SPAN_PER_ROW = 100  # row numbers may have gaps, but their range is at most this multiple of the number of rows
# In a large file, row numbers may repeat once in this many rows. Random integers repeat more often: about once in 200
# rows, even over the widest range that `_MAX_SPAN_PER_ROW` allows.
_ROWS_PER_TOLERATED_REPEAT = 1000

# These constants decide whether a column named "… number" holds counts or identifiers.
_MIN_PHONE_NUMBER = 10**8
_MAX_UNNAMED_COUNT = 10_000  # larger values are a count only if the column's name says what is counted
# Values count as clustered if their interquartile range is below this share of their range. Evenly spread numbers, such
# as identifiers, give about 0.5.
_CLUSTERED_SHARE = 0.4
_ENDS_IN_NUMBER = re.compile(r"(?i)(number|nr)$")
# Things that are counted, as in "platelet number".
COUNTED = re.compile(r"(?i)platelet|cyte|phil|cell|node|lesion|copy|follicle|colony|vessel|child")
# Things that are identified by a number, as in "record number".
_NUMBERED = re.compile(
    r"(?i)(record|case|chart|file|serial|study|screening|sample|specimen|accession|hospital|admission|encounter"
    r"|invoice|order|policy|claim|contract|loan|card|ticket|phone|registration|reference|row)[\W_]*(number|nr)$"
)


def propose_target(file: Path, name: str, counts: ValueCounts, task: str | None = None) -> dict[str, Any]:
    """Return the settings of a target as a number or a category; raises RequestError if it can be neither."""
    distinct = len(counts.words)  # `words` maps each value to its number of rows
    if distinct < 2:
        if distinct:
            content = f"{next(iter(counts.words))!r} in every row"
        else:
            content = "nothing but empty cells"
        raise RequestError(
            "target", f"{file}: expected a target with two values or more, {name!r} has {content}: name another"
        )
    number_range = find_number_range(counts)
    numbers = [number for number in map(cell_to_number, counts.words) if not math.isnan(number)]
    has_many_numbers = len(numbers) > _MAX_INTEGER_CLASSES
    is_continuous = has_many_numbers or not all(number.is_integer() for number in numbers)
    if task is None:
        is_regression = is_continuous
    else:
        is_regression = task == "regression"
    if number_range and is_regression:
        return {"kind": "numeric", "range": number_range}
    if distinct > MAX_CLASSES:
        raise RequestError(
            "target",
            f"{file}: expected a target of numbers, or of at most {MAX_CLASSES} classes; {name!r} has {distinct:,} "
            "different texts: name another column",
        )
    # The two largest classes define the study's question, so `MIN_EVIDENCE` persons suffice to publish each of them.
    # `holders` counts the persons who have a value, and `common` lists the values that enough persons share.
    largest_classes = {text for text, _ in counts.words.most_common(2) if counts.holders(text) >= MIN_EVIDENCE}
    common = sorted({*counts.common(), *largest_classes} - {""})  # an empty cell is a missing value, and not a class
    if len(common) < 2:
        raise RequestError(
            "target",
            f"{file}: expected a target with two classes or more, of at least {MIN_EVIDENCE} rows each; "
            f"{name!r} has {len(common)}: name another",
        )
    return {"kind": "category", "levels": common}


def propose_input(
    name: str,
    counts: ValueCounts,
    files: int,
    sampled_from: int = 0,
    is_coded: bool = False,
    is_requested: bool = False,
    is_variable: bool = False,
) -> dict[str, Any] | str:
    """Return an input's settings, or the reason to ignore it.

    Args:
        files: the number of files that `counts` cover.
        sampled_from: 0, unless `counts` come from a sample. Then it is the widest range that row numbers can span:
            the total number of rows, or a multiple of it to allow for gaps.
        is_coded: whether the column is a category even if its cells are numbers or dates.
        is_requested: whether the user has named the column. A category then keeps all its common levels.
        is_variable: whether an option says that the column is no identifier, whatever its name and its form suggest.
    """
    distinct = len(counts.words)
    if distinct < 2:
        return "has one value only" if distinct else "is empty"
    identifier_reason = None if is_variable else _describe_identifier(name, counts, files)
    if identifier_reason:
        return identifier_reason
    missing_setting = {"missing": "column"} if counts.absent else {}  # adds an indicator column for missing values
    if not is_variable and not names_time(name) and _is_row_number(counts, files, sampled_from):
        return ROW_NUMBER
    if not is_coded:
        number_range = find_number_range(counts)
        if number_range:
            return {"kind": "numeric", "range": number_range} | missing_setting
        date_settings = propose_date(counts)
        if date_settings:
            return date_settings | missing_setting
    return _propose_category(counts, is_requested=is_requested)


def _describe_identifier(name: str, counts: ValueCounts, files: int) -> str | None:
    """Return the reason to ignore a column whose name or form suggests identifiers; None for any other column."""
    distinct = len(counts.words)
    is_measured = are_measurements(counts.words) or is_measurement(name, counts, files)
    is_unnamed_first_column = name == default_column_name(1)  # typical of a data frame's exported index
    has_identifier_name = is_identifier_name(name) and not is_measured
    has_many_values = distinct > counts.present / _MAX_ROWS_PER_IDENTIFIER and distinct > MIN_EVIDENCE
    name_suggests_identifier = has_identifier_name or is_unnamed_first_column
    if has_many_values and name_suggests_identifier:
        return "is an identifier, by its name"
    if not is_measured and holds_identifiers(name, list(counts.words)):
        return IDENTIFIER
    return None


def _propose_category(counts: ValueCounts, *, is_requested: bool) -> dict[str, Any] | str:
    """Return a category's settings with the levels that may be published, or the reason to ignore the column."""
    distinct = len(counts.words)
    if distinct == counts.present and distinct > MIN_EVIDENCE:
        return "is an identifier, or free text: it has a different value in each row"
    # A column with too many values is still a category if its most frequent ones cover half of the present cells.
    if distinct > MAX_LEVELS and not has_common_codes(counts):
        if len(set(counts.common()) - {""}) < 2:
            return f"is an identifier, or free text: it has {distinct:,} different values"
        if not is_requested:
            return f"has {distinct:,} {MANY_CODES}"
    common = list_levels(counts, is_requested)
    other_values = counts.words.keys() - common
    persons_with_other_values = sum(counts.holders(text) for text in other_values)
    is_nearly_constant = len(common) == 1 and persons_with_other_values < MIN_PERSONS
    has_common_value = any(text != "" for text in common)
    if not has_common_value or is_nearly_constant:
        return f"has fewer than two values that {MIN_PERSONS} persons share"
    return {"kind": "category", "levels": common}


def list_levels(counts: ValueCounts, is_requested: bool) -> list[str]:
    """Return the levels that may be published. Unless the user has named the column, only the most frequent count."""
    truths = [BOOLEAN_BY_SPELLING.get(text.lower()) for text in counts.words]
    if len(truths) == 2 and set(truths) == {False, True}:  # yes and no identify nobody, however rare one of them is
        return sorted({*counts.common(), *counts.words})
    max_levels = None if is_requested else MAX_LEVELS
    frequent = dict(counts.words.most_common(max_levels))
    candidates = {"", *frequent}  # "" stands for missing cells
    return [text for text in counts.common() if text in candidates]


def propose_sampled_input(
    sites: Sites, name: str, counts: ValueCounts, is_coded: bool, is_requested: bool = False, is_variable: bool = False
) -> dict[str, Any] | str:
    """Return an input's settings, or the reason to ignore it, when `counts` cover only a sample of the rows."""
    files = len(sites.files)
    rows = sum(detection.survey.rows for detection in sites.detections)
    propose = partial(
        propose_input, name, counts, files, is_coded=is_coded, is_requested=is_requested, is_variable=is_variable
    )
    if not sites.is_large:
        return propose(sampled_from=rows)
    # In a small sample of a large file, even integers such as prices may never repeat, and so look like row numbers.
    # If they do, check for repeats in all rows.
    max_span = rows * _MAX_SPAN_PER_ROW
    proposed = propose(sampled_from=max_span)
    if proposed == ROW_NUMBER:
        totals = count_persons(sites.sources, name)  # works for any column: each distinct value is a "person"
        distinct_values = totals.count
        repeats = totals.rows - distinct_values
        if repeats > totals.rows / _ROWS_PER_TOLERATED_REPEAT:
            # Judge the column again, without allowing for the gaps that sampling leaves.
            return propose(sampled_from=0)
    return proposed


def propose_duration(sites: Sites, name: str, counts: ValueCounts) -> dict[str, Any] | None:
    """Return the settings of a column that the files store with a duration type; None for any other column.

    Such a column never holds codes or identifiers.
    """
    range_in_days = find_number_range(counts) if sites.is_duration(name) else None
    if range_in_days is None:
        return None
    settings = {**sites.describe_number(name), "range": range_in_days}
    if counts.absent:
        settings["missing"] = "column"
    return settings


def find_shared_format(sites: Sites, name: str) -> dict[str, str]:
    """Return the `format` setting of a date column if all files write their dates in one format other than ISO."""
    examples = []
    for iso_by_text in sites.standardise(name, is_target=False):  # one mapping per file
        examples += [(text, iso) for text, iso in islice(iso_by_text.items(), _DATE_EXAMPLES) if iso]
    for date_format in FORMATS:
        # The format None reads ISO dates.
        are_read_correctly = (cell_to_day(text, date_format) == cell_to_day(iso, form=None) for text, iso in examples)
        if all(are_read_correctly):
            return {"format": date_format} if date_format else {}
    return {}


def adapt_to_sums(column: dict[str, Any], counts: ValueCounts) -> dict[str, Any]:
    """Adapt a column's settings to a model that is fitted from the sites' sums (`SUM_MODELS`).

    Such a model estimates any ranges that it needs during the study, so the `range` setting is removed.

    A numeric column with only two values becomes a category if both are common enough to publish. The values 0 and 1
    always do, even if one of them is rare, because these level names identify nobody.
    """
    if "duration" in column:
        return without_range(column)
    if column["kind"] == "numeric" and counts.words.keys() == {"0", "1"}:
        return {"kind": "category", "levels": ["0", "1"]}
    has_two_numbers = column["kind"] == "numeric" and len(counts.words) == 2
    if has_two_numbers and set(counts.words).issubset(counts.common()):
        return {"kind": "category", "levels": counts.common()}
    return without_range(column)


def without_range(column: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of a column's settings without `range`."""
    return {name: value for name, value in column.items() if name != "range"}


def describe_doubt(counts: ValueCounts) -> str | None:
    """Return why a column that is proposed as a category may be numeric; None if nothing suggests that."""
    non_numeric_texts = sorted(text for text in counts.words if math.isnan(cell_to_number(text)))
    numeric_cells = counts.words.total() - sum(counts.words[text] for text in non_numeric_texts)
    is_mostly_numeric = numeric_cells > counts.words.total() / 2
    has_only_bands = all(_BAND.fullmatch(text) for text in non_numeric_texts)
    if has_only_bands and len(counts.words) <= _MAX_INTEGER_CLASSES:  # a scale such as 0, 1, 2, 3+
        return None
    if non_numeric_texts and is_mostly_numeric and not find_number_range(counts):
        return f"is read as a category, though most cells are numbers: one exception is {non_numeric_texts[0]!r}"
    return None


def _is_row_number(counts: ValueCounts, files: int, sampled_from: int) -> bool:
    """Return whether the cells look like row numbers: consecutive integers, each once per file, possibly with gaps.

    Measurements repeat by chance, so integers that lie close together and never repeat are row numbers with gaps.
    """
    values = [cell_to_number(text) for text in counts.words]
    if len(values) <= MIN_EVIDENCE:
        return False
    if not all(value.is_integer() for value in values):
        return False
    max_occurrences = max(counts.words.values())
    if max_occurrences > files:
        return False
    span = max(values) - min(values) + 1
    expected_repeats = len(values) ** 2 / (2 * span)  # among random integers, as in the birthday problem
    is_improbably_unique = max_occurrences == 1 and expected_repeats >= _UNLIKELY_REPEATS
    is_consecutive = span == len(set(values))
    # A sample of row numbers has gaps, but spans at most `sampled_from`. A limit of 0 turns this test off.
    may_be_sampled_row_numbers = span <= sampled_from
    return is_consecutive or may_be_sampled_row_numbers or is_improbably_unique


def is_measurement(name: str, counts: ValueCounts, files: int) -> bool:
    """Return whether a column called "… number" holds counts rather than identifiers.

    The evidence is its name, or small values that repeat or cluster.
    """
    if not _ENDS_IN_NUMBER.search(name) or names_person(name) or _NUMBERED.search(name):
        return False
    if not find_number_range(counts):
        return False
    rows_by_text = {text: count for text, count in counts.words.items() if not math.isnan(cell_to_number(text))}
    values = [cell_to_number(text) for text in rows_by_text]
    row_counts = list(rows_by_text.values())
    low, lower_quartile, upper_quartile, high = find_quantiles(values, row_counts, [0.01, 0.25, 0.75, 0.99])
    if COUNTED.search(name):
        return bool(high < _MIN_PHONE_NUMBER)  # a "cell number" may be a telephone number
    has_repeats = max(counts.words.values()) > files  # each file may number its rows from 1
    is_clustered = upper_quartile - lower_quartile < _CLUSTERED_SHARE * (high - low)
    is_distributed_like_counts = has_repeats or is_clustered
    return bool(high < _MAX_UNNAMED_COUNT and is_distributed_like_counts)
