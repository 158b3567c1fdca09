"""Refuse a file without a header. Its first row would become the column names, which are published to all parties.

`proposal.py` runs this check on the sample files. Each column's name is compared with the column's distinct values,
which are the keys of `ValueCounts.words`.
"""

import math
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import islice, pairwise
from pathlib import Path

from fedbucket.protocol.errors import TaskError
from fedbucket.tables.formats.cells import cell_to_level, cell_to_number, is_absent
from fedbucket.tables.schema.value_counts import MIN_EVIDENCE, ValueCounts

_SAMPLED_VALUES = 100  # distinct values from which a column's usual digit pattern is found


def require_header_of_names(file: Path, counts: Mapping[str, ValueCounts]) -> None:
    """Raise TaskError if at least half of the column names look like cells of their columns.

    Two kinds of name are accepted anyway: consecutive numbers, and those that `_are_named_after_levels` recognises.
    """
    numbers = [int(name) for name in counts if name.isdecimal()]
    are_consecutive = all(second == first + 1 for first, second in pairwise(numbers))
    is_numbered = len(numbers) > 1 and are_consecutive
    names = list(counts)
    if is_numbered:  # 0, 1, 2, … is a real header: pandas writes it for unnamed columns
        names = [name for name in names if not name.isdecimal()]
    suspicious_names = [name for name in names if _looks_like_cell(name, counts[name])]
    looks_like_data = len(suspicious_names) >= len(counts) / 2
    if looks_like_data and not _are_named_after_levels(suspicious_names, counts):
        raise TaskError(
            f"{file}: expected column names in the first line, but it looks like a row of data: add a header line, "
            "or rename each column that is named after one of its values. Column names are published to all parties"
        )


def _are_named_after_levels(suspicious_names: Sequence[str], counts: Mapping[str, ValueCounts]) -> bool:
    """Return whether the suspicious names are real headings that happen to equal a value of their column.

    An example is a column `dead` with the levels alive and dead. A name such as "1" or "18-24", which starts with a
    digit, never counts as such a heading. At least half of the other names must clearly be headings.
    """
    for name in suspicious_names:
        starts_with_digit = name[:1].isdigit()
        if starts_with_digit or not _is_frequent_level(name, counts[name]):
            return False
    others = [name for name in counts if name not in suspicious_names]
    num_headings = sum(_looks_like_heading(name, counts[name]) for name in others)
    return num_headings > 0 and num_headings >= len(others) / 2


def _looks_like_heading(name: str, counts: ValueCounts) -> bool:
    """Return whether a name is clearly a heading.

    It must start with a letter and not occur in its column, and the column must hold only numbers or frequent values.
    """
    occurs_in_column = counts.words[cell_to_level(name)] > 0
    if not name[:1].isalpha() or is_absent(name) or occurs_in_column:
        return False
    holds_numbers = not any(math.isnan(cell_to_number(text)) for text in counts.words)
    return holds_numbers or all(_is_frequent_level(text, counts) for text in counts.words)


def _is_frequent_level(text: str, counts: ValueCounts) -> bool:
    """Return whether more than `MIN_EVIDENCE` cells, and more than 1 % of the non-missing cells, have this text."""
    return counts.words[cell_to_level(text)] > max(MIN_EVIDENCE, counts.present / 100)


def _looks_like_cell(name: str, counts: ValueCounts) -> bool:
    """Return whether a name resembles its column's cells: as a frequent level, a nearby number or a digit pattern."""
    if _is_frequent_level(name, counts):
        return True
    value = cell_to_number(name)
    if not math.isnan(value):
        numbers = [cell for cell in map(cell_to_number, counts.words) if not math.isnan(cell)]
        if not numbers:
            return False
        low = min(numbers)
        high = max(numbers)
        # Extend the column's range by its own width on each side.
        extended_low = 2 * low - high
        extended_high = 2 * high - low
        return extended_low <= value <= extended_high
    if not any(character.isdigit() for character in name):
        return False
    # Dates and identifiers share a shape: P-417 and P-902 are both P-000. Does the name have the usual shape?
    shapes = Counter(_mask_digits(text) for text in islice(counts.words, _SAMPLED_VALUES))
    return shapes[_mask_digits(name)] > shapes.total() / 2


def _mask_digits(text: str) -> str:
    return re.sub(r"\d", "0", text)
