"""Parse a study's inclusion criteria, and find the rows that meet them.

A user writes conditions such as `age >= 18`. All conditions on one column become one `Criterion` in `table.include`,
which every site applies when it reads its rows.
"""

import csv
import math
import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import date
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.errors import RequestError
from fedbucket.protocol.settings import Category, Date, Numeric, Table
from fedbucket.protocol.settings.tables.cohort import COMPARISONS, Criterion, bound_value
from fedbucket.protocol.settings.tables.table_conflicts import find_conflicts

# The fields of `Criterion` that each operator sets.
_BOUNDS = {
    ">=": ("at_least",),
    ">": ("above",),
    "<=": ("at_most",),
    "<": ("below",),
    "=": ("at_least", "at_most"),
}
_SPELLINGS = {"≥": ">=", "≤": "<=", "==": "=", "≠": "!="}
SYMBOL_OPERATOR = ">=|<=|==|!=|[<>=≥≤≠]"
_AFTER_SPACE = r"(?<=\s)"
_BEFORE_SPACE_OR_BRACKET = r"(?=[\s(\[])"
_WORD_OPERATOR = f"{_AFTER_SPACE}(?:not in|in){_BEFORE_SPACE_OR_BRACKET}"  # as in: stage in (I, II)
# The part of a condition after the column's name. Its two groups are the operator, and the value or values.
_CONDITION = re.compile(rf"\s*({SYMBOL_OPERATOR}|{_WORD_OPERATOR})\s*(\S.*)", re.DOTALL)
_EXAMPLES = "'age >= 18', 'admitted < 2026-01-01' or 'ward in a, b'"


def meets_criteria(table: Table, parsed: Mapping[str, NDArray[Any]], rows: int) -> NDArray[np.bool_]:
    """Return which rows meet the criteria on the columns in `parsed`.

    Each row is judged by its own cells, before they are clipped or substituted. A missing value fails every comparison.
    """
    meets = np.ones(rows, np.bool_)
    for name in table.include.keys() & parsed.keys():
        column = table.columns[name]
        cells = parsed[name]
        if isinstance(column, Category):
            meets &= np.isin(cells, table.included_levels(name))  # both hold indices into the column's levels
            continue
        if isinstance(column, Date):
            cells = np.floor(cells)  # dates are in days, so this drops the time of day
        for comparison, bound in table.include[name].bounds.items():
            meets &= COMPARISONS[comparison](cells, bound_value(bound))
    return meets


def with_criteria(table: Table, conditions: Sequence[str], kept: Mapping[str, Criterion] | None = None) -> Table:
    """Return the table with conditions such as `age >= 18` as its criteria; raises RequestError.

    Args:
        kept: criteria that stay, unless a condition names their column.
    """
    table = table.model_copy(update={"include": {**(kept or {}), **parse_criteria(table, conditions)}})
    if not conditions:
        return table
    mistakes = list(find_conflicts(table))
    if mistakes:
        raise RequestError("include", "; ".join(mistakes))
    return table


def parse_criteria(table: Table, conditions: Sequence[str]) -> dict[str, Criterion]:
    """Return conditions as criteria by column; raises RequestError."""
    fields_by_column: dict[str, dict[str, Any]] = {}
    for condition in conditions:
        try:
            name, parsed = _parse_condition(table, condition.strip())
        except ValueError as error:
            raise RequestError("include", f"{condition!r}: {error}") from None
        earlier = fields_by_column.get(name, {})
        if parsed.keys() & earlier.keys():
            raise RequestError("include", f"{condition!r}: {name!r} already has such a condition: keep one")
        fields_by_column[name] = earlier | parsed
    return {name: Criterion(**fields) for name, fields in fields_by_column.items()}


def _parse_condition(table: Table, condition: str) -> tuple[str, dict[str, Any]]:
    """Return the name of a condition's column, and the fields of `Criterion` that the condition sets.

    The longest column name is tried first, because a name may itself contain an operator.
    """
    for name in sorted([*table.columns, *table.ignore], key=len, reverse=True):
        match = _CONDITION.fullmatch(condition, pos=len(name))
        if not condition.startswith(name) or match is None:
            continue
        if name in table.ignore:
            raise ValueError(f"{name!r} is not an agreed column: add it to [table.columns] by hand")
        written_operator, value = match.groups()
        operator = _SPELLINGS.get(written_operator, written_operator)
        column = table.columns[name]
        if isinstance(column, Category):
            return name, {"one_of": _parse_levels(column, operator, value)}
        if operator not in _BOUNDS:
            raise ValueError(f"{name!r} is a {column.kind} column: expected one of {' '.join(_BOUNDS)}")
        return name, dict.fromkeys(_BOUNDS[operator], _parse_bound(column, value))
    raise ValueError(f"expected a condition such as {_EXAMPLES}, on one of {', '.join(map(repr, table.columns))}")


def _parse_levels(column: Category, operator: str, text: str) -> tuple[str, ...]:
    """Return the category's levels that meet a condition. `!=` and `not in` also exclude "", the missing value."""
    if operator not in ("=", "!=", "in", "not in"):
        raise ValueError("the column is a category: expected =, !=, in or not in")
    entries = [text]
    if operator in ("in", "not in") and text not in column.levels:  # a level's own name may contain a comma
        entries = _split_list(text, column.levels)
    named_levels = []
    for entry in entries:
        if entry not in column.levels:
            entry = entry.strip().strip("'\"")
        named_levels.append(entry)
    unknown = [level for level in named_levels if level not in column.levels]
    if unknown:
        raise ValueError(f"expected levels among {', '.join(map(repr, column.levels))}, got {unknown[0]!r}")
    if operator in ("=", "in"):
        return tuple(level for level in column.levels if level in named_levels)
    excluded_levels = {"", *named_levels}
    return tuple(level for level in column.levels if level not in excluded_levels)


def _split_list(text: str, levels: Sequence[str]) -> list[str]:
    """Return the entries of a comma-separated list, which may stand in brackets."""
    outer_characters = text[0] + text[-1]
    if outer_characters in ("()", "[]"):
        text = text[1:-1]
    for level in levels:
        if "," in level:  # the CSV reader keeps a comma only inside double quotes
            text = text.replace(f"'{level}'", f'"{level}"')
    line = " ".join(text.splitlines())
    return next(csv.reader([line], skipinitialspace=True), [])


def _parse_bound(column: Numeric | Date, text: str) -> float | date:
    if isinstance(column, Date):
        with suppress(ValueError):
            return date.fromisoformat(text)
        expected = "a date such as 2026-12-31"
    else:
        with suppress(ValueError):
            bound = float(text)
            if math.isfinite(bound):
                return bound
        expected = "a number"
    raise ValueError(f"expected {expected}, got {text!r}; give each condition separately")
