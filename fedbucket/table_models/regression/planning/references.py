"""Choose a reference level for each category for which the user has not named one."""

import math
import re
from collections.abc import Collection, Mapping, Sequence

import numpy as np

from fedbucket.protocol.settings import Category, Table
from fedbucket.table_models.regression.design import Design
from fedbucket.tables.formats.cells import cell_to_number
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.schema.levels import find_baseline

# A reference level needs at least this share of the largest level's rows, because a rare reference widens the interval
# of every other level. A natural reference, such as "no" or the lowest stage, may be rarer than an arbitrary one.
_MIN_NATURAL_RATIO = 0.1
_MIN_ARBITRARY_RATIO = 0.5
_ROMAN_STAGE = r"\b(i{1,3}|iv|v)[abc]?"  # I to V, with an optional substage: "IIIa"
_GRADED = re.compile(rf".*(\d|{_ROMAN_STAGE}$).*", re.IGNORECASE)  # has a digit, or ends with a stage
# A hyphen is a minus sign, unless it joins a range or a word, as in "40-59", "5%-9%" and "grade-2".
_MINUS_SIGN = r"(?<![\w%])-"
_NUMBER = re.compile(rf"(?:{_MINUS_SIGN})?\d+\.?\d*")  # such as "40" or "-1.5"


def choose_references(table: Table, rows: Columns | None = None, ordered: Collection[str] = ()) -> Table:
    """Give each category a natural reference level, such as "no" or the lowest stage, or else a frequent level.

    Args:
        rows: sample rows, which show how frequent each level is. Without them, only the names of the levels decide.
        ordered: the categories for which a data file declares an order of the levels.
    """
    design = Design(table)
    columns = dict(table.columns)
    complete = None if rows is None else design.complete_rows(rows)
    for name, column in design.inputs.items():
        if not isinstance(column, Category) or column.reference is not None:
            continue
        if complete is None:
            counts = np.ones(len(column.levels), np.int64)  # treat all levels as equally frequent
        else:
            counts = np.bincount(complete.values[name], minlength=len(column.levels))
        row_counts = {column.levels[index]: int(counts[index]) for index in table.included_levels(name)}
        row_counts.pop("", None)  # the level for missing values is not a candidate
        if len(row_counts) < 2:
            continue
        reference = _choose_level(row_counts, is_ordered=name in ordered)
        default_reference = column.levels[design.reference_of(name)]
        if reference != default_reference:
            columns[name] = column.model_copy(update={"reference": reference})
    return table.model_copy(update={"columns": columns})


def _choose_level(row_counts: Mapping[str, int], is_ordered: bool) -> str:
    """Return the natural reference level, or else the first level. If it is too rare, return the most frequent one."""
    levels = list(row_counts)
    most_frequent = max(row_counts, key=lambda level: row_counts[level])
    natural = find_baseline(levels)  # recognised by its name, such as "placebo" or "never"
    if not natural:
        natural = levels[0] if is_ordered else _find_lowest_grade(levels)
    if natural is None:
        if row_counts[levels[0]] >= _MIN_ARBITRARY_RATIO * row_counts[most_frequent]:
            return levels[0]
        return most_frequent
    # Of two levels, keep the natural one even if it is rare: reversing the comparison would gain no precision.
    if len(levels) == 2:
        return natural
    if row_counts[natural] >= _MIN_NATURAL_RATIO * row_counts[most_frequent]:
        return natural
    return most_frequent


def _find_lowest_grade(levels: Sequence[str]) -> str | None:
    """Return the lowest level if the names imply an order; otherwise None.

    Examples of such names are "2" and "10", "<40" and "40-59", or "stage I" and "stage II".
    """
    if not any(math.isnan(cell_to_number(level)) for level in levels):
        return min(levels, key=cell_to_number)
    if all(map(_GRADED.fullmatch, levels)):
        return min(levels, key=_rank_grade)
    return None


def _rank_grade(level: str) -> tuple[int, list[float]]:
    """Return a sort key that puts a level such as "<40" first, and orders the others by their numbers."""
    priority = 0 if level.startswith(("<", "≤")) else 1
    with_hyphens = level.replace("\N{MINUS SIGN}", "-")
    numbers = [float(text) for text in _NUMBER.findall(with_hyphens)]
    if not numbers:
        # A level without digits has a Roman numeral. Rank them all as 1: after "stage 0", and in their listed order.
        numbers = [1.0]
    return priority, numbers
