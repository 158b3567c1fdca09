"""Make up rows for a schema, on which a study is rehearsed. They hold no real figure.

Every level occurs, a few rows have missing cells, and the outcome depends on the first few inputs. Each value is drawn
as a *share*: its place in its column, from 0 to 1.
"""

import io
import math
from collections.abc import Mapping
from datetime import date
from statistics import NormalDist

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.settings import Category, Date, Numeric, Table
from fedbucket.protocol.settings.tables.regression import source_column
from fedbucket.protocol.visible import is_formula
from fedbucket.tables.dictionaries.entries import Entry
from fedbucket.tables.formats.made_up import MARKER
from fedbucket.tables.formats.normalising import parse_number
from fedbucket.tables.rows.encoding import Floats
from fedbucket.tables.rows.writing import format_cells, write_cells

_DEFAULT_EVENT_RATE = 0.3
_INCOMPLETE_SHARE = 0.03  # of the rows; a regression leaves them out
_INPUTS_WITH_EFFECT = 3
_EFFECT = 3.0  # on the scale of log odds, from an input's lowest value to its highest
_DEFAULT_SPAN = (10.0, 90.0)
_DEFAULT_DAYS = (date(2020, 1, 1).toordinal(), date(2025, 1, 1).toordinal())
_SPREAD = 0.15  # a number's standard deviation, as a share of its span
_FOLLOW_UP_RATIO = 1.5  # the longest time, as a multiple of the last one for which survival is estimated
_WORDS = ("amber", "birch", "cloud", "delta", "ember", "field", "grove", "harbour", "island", "jade", "kestrel")
_WORDS_PER_TEXT = 6
_ZERO_WIDTH_SPACE = "\u200b"  # the reader drops it, whereas an apostrophe would become part of a level


def format_made_up_rows(
    table: Table, entries: Mapping[str, Entry], rows: int, site_number: int, event_rate: float | None = None
) -> bytes:
    """Return a site's CSV file. The same arguments always give the same rows.

    Args:
        entries: the dictionary's entries, for what a schema does not record, such as a single limit.
        rows: the number of rows. With a person column, every other person has two of them.
        event_rate: the share of the second of two classes.
    """
    random = np.random.default_rng(site_number)
    shares = {name: _to_shares(random.random(rows)) for name in table.columns}
    _plant_effects(table, shares, random)
    cells = {MARKER: ["yes"] * rows}
    if table.person is not None:
        cells[table.person] = [f"made-up-{site_number}-{2 * row // 3}" for row in range(rows)]
    for name, column in table.columns.items():
        if isinstance(column, Category):
            indices = _choose_levels(table, name, shares[name], event_rate or _DEFAULT_EVENT_RATE)
            cells[name] = format_cells(column, indices)
        else:
            cells[name] = format_cells(column, _choose_numbers(table, name, entries.get(name), shares[name]))
    for name in table.embedded:
        cells[name] = [_write_text(outcome, random) for outcome in cells[table.target]]
    _blank_cells(table, entries, cells, random)
    out = io.StringIO()
    write_cells({_as_text(name): list(map(_as_text, texts)) for name, texts in cells.items()}, out)
    return out.getvalue().encode()


def _as_text(cell: str) -> str:
    """Return a cell that a spreadsheet does not run as a formula, and that a study reads as the same value."""
    return _ZERO_WIDTH_SPACE + cell if is_formula(cell) else cell


def _to_shares(scores: Floats) -> Floats:
    """Return each score's rank as a share. The shares are evenly spaced, so that no level is missed by chance."""
    ranks = scores.argsort().argsort()
    return (ranks + 0.5) / len(scores)


def _plant_effects(table: Table, shares: dict[str, Floats], random: np.random.Generator) -> None:
    """Make the outcome depend on the first few inputs, in place."""
    outcomes = {table.target, _find_time(table), table.exposure, table.exposure_column}
    inputs = [name for name in table.columns if name not in outcomes][:_INPUTS_WITH_EFFECT]
    scores = random.logistic(size=len(shares[table.target]))
    for name in inputs:
        scores += _EFFECT * shares[name]
    shares[table.target] = _to_shares(scores)


def _find_time(table: Table) -> str | None:
    if table.survival is not None:
        return table.survival.time
    return table.validation.time if table.validation else None


def _choose_levels(table: Table, name: str, shares: Floats, event_rate: float) -> NDArray[np.int64]:
    """Return level indices. Levels that the inclusion criteria exclude get few rows."""
    column = table.columns[name]
    assert isinstance(column, Category), "only a category has levels"
    is_included = np.isin(np.arange(len(column.levels)), table.included_levels(name))
    weights = np.where(is_included, 1.0, _INCOMPLETE_SHARE)
    if name == table.target and len(column.levels) == 2 and is_included.all():
        weights = np.where(np.array(column.levels) == table.positive_class, event_rate, 1 - event_rate)
    spare_rows = max(len(shares) - len(weights), 0)
    rows_by_level = 1 + spare_rows * weights / weights.sum()  # at least one row for each level
    ends = np.cumsum(rows_by_level) / rows_by_level.sum()
    return np.searchsorted(ends[:-1], shares).astype(np.int64)


def _choose_numbers(table: Table, name: str, entry: Entry | None, shares: Floats) -> Floats:
    """Return numbers or ordinal days with a bell shape, or evenly spread times of follow-up."""
    column = table.columns[name]
    low, high = _choose_span(table, name, entry)
    if name != _find_time(table):
        bell = NormalDist(0.5, _SPREAD)
        shares = np.clip([bell.inv_cdf(share) for share in shares], 0.02, 0.98)
    values = low + shares * (high - low)
    is_count = name == table.target and table.family == "poisson"
    has_integers = isinstance(column, Date) or is_count or (entry is not None and entry.is_integer)
    if has_integers and math.floor(high) > math.ceil(low):
        smallest = max(math.ceil(low), 1) if name in _list_positive_columns(table) else math.ceil(low)
        values = np.clip(values.round(), smallest, math.floor(high))
    else:
        # Three decimals would look like a thousands mark, so their number is even.
        decimals = 2 * math.ceil((3 - math.log10(high - low)) / 2)
        values = values.round(max(decimals, 0))
    codes = [parse_number(code) for code in column.missing_codes]
    return np.where(np.isin(values, codes), np.nan, values)


def _list_positive_columns(table: Table) -> set[str | None]:
    """Return the time, the exposure, and the columns whose logarithm is an input."""
    terms = (table.regression.inputs or ()) if table.is_regression else ()
    logarithms = {source_column(term, table.columns) for term in terms if term not in table.columns}
    return {_find_time(table), table.exposure, table.exposure_column, *logarithms}


def _choose_span(table: Table, name: str, entry: Entry | None) -> tuple[float, float]:
    """Return the ends of a column's values: its usual ones, as far as its limits and the criteria allow."""
    lowest = -math.inf if entry is None or entry.minimum is None else entry.minimum
    highest = math.inf if entry is None or entry.maximum is None else entry.maximum
    if name in _list_positive_columns(table) or name in table.non_negative:
        lowest = max(lowest, 0.0)
    criterion = table.include.get(name)
    for comparison, bound in criterion.bounds.items() if criterion else ():
        number = bound.toordinal() if isinstance(bound, date) else bound
        if comparison in ("at_least", "above"):
            lowest = max(lowest, number)
        else:
            highest = min(highest, number)

    low, high = _find_usual_span(table, name)
    width = high - low
    if max(low, lowest) < min(high, highest):
        return max(low, lowest), min(high, highest)
    if lowest >= highest:  # the criteria leave one value, or none
        return lowest, lowest + 1e-6
    if lowest >= high:
        return lowest, min(lowest + width, highest)
    return max(highest - width, lowest), highest


def _find_usual_span(table: Table, name: str) -> tuple[float, float]:
    column = table.columns[name]
    if isinstance(column, Date):
        first, last = [day.toordinal() for day in column.range or ()] or _DEFAULT_DAYS
        return first, last
    assert isinstance(column, Numeric), "a category has no span"
    if table.survival is not None and name == table.survival.time:
        return 0.0, _FOLLOW_UP_RATIO * table.survival.grid[-1]
    if table.validation is not None and table.validation.horizon and name == table.validation.time:
        return 0.0, _FOLLOW_UP_RATIO * table.validation.horizon
    if name == table.risk_column:
        return 0.0, 1.0
    if name in table.typical_sizes:
        return 0.0, 2 * table.typical_sizes[name]
    return column.range or column.plausible or _DEFAULT_SPAN


def _write_text(outcome: str, random: np.random.Generator) -> str:
    words = random.choice(_WORDS, _WORDS_PER_TEXT).tolist()
    return " ".join(["made-up", *words, outcome])


def _blank_cells(
    table: Table, entries: Mapping[str, Entry], cells: dict[str, list[str]], random: np.random.Generator
) -> None:
    """Empty one input in each of a few rows, in place. The inputs take turns."""
    required = {name for name, entry in entries.items() if entry.is_required}
    required |= {
        table.target,
        *table.non_negative,
        *table.include,
        table.exposure_column or "",
        _find_time(table) or "",
    }
    names = [name for name in table.columns if name not in required]
    if not names:
        return
    rows = len(cells[MARKER])
    incomplete_rows = random.permutation(rows)[: math.ceil(_INCOMPLETE_SHARE * rows)]
    for turn, row in enumerate(incomplete_rows):
        name = names[turn % len(names)]
        cell = cells[name][row]
        cells[name][row] = ""
        if isinstance(table.columns[name], Category) and cell not in cells[name]:  # it was that level's last row
            cells[name][row] = cell
