"""Warnings of rows that a study leaves out although they meet its criteria. They quote rows, and are never sent."""

import math
from collections import Counter
from collections.abc import Iterator, Sequence

import numpy as np

from fedbucket.exchange.notices import Notice
from fedbucket.exchange.settings import Category, Table
from fedbucket.tables.checking import Checked
from fedbucket.tables.columns import Columns
from fedbucket.wording import SPACE, some

MANY = 0.1  # share of the included rows
_STRONG = 0.1  # difference between two outcomes' shares of left-out rows
_SIGNIFICANT = 3.3  # standard errors: one false alarm in a thousand tables
_REMEDY = "Fill in or declare these cells, or choose other columns."


def warn_of_many(table: Table, checked: Sequence[Checked], incomplete: int, where: str = "") -> Iterator[Notice]:
    """Yield a notice if some files lose many of their included rows, but not all.

    Args:
        incomplete: how many rows have an outcome, and lack something else that the model needs.
        where: words that name the site, such as " at lyon".
    """
    included = sum(each.rows - each.excluded for each in checked)
    lost = incomplete + sum(each.without_target for each in checked)
    if not MANY * included < lost < included:
        return
    gaps = Counter[str]()
    for name in table.columns if incomplete else [table.target]:
        for cells in (each.columns[name] for each in checked):
            gaps[name] += (
                cells.missing + cells.unreadable + (cells.outside if table.columns[name].kind == "category" else 0)
            )
    if table.person is not None:
        gaps[table.person] = sum(each.unidentified or 0 for each in checked)
    detail = f"That is {lost:,} of {included:,} ({_percent(lost / included)}){_name_causes(gaps, lost)}."
    yield Notice("biased-exclusion", f"Many rows are left out{where}, which can bias the result.", detail, _REMEDY)


def warn_of_dependence(table: Table, rows: Columns, usable: Columns, where: str = "") -> Iterator[Notice]:
    """Yield a notice if the share of `rows` that is not `usable` differs strongly between outcomes."""
    if not 0 < len(usable) < len(rows):
        return
    lost, contrasts = len(rows) - len(usable), []
    overall = lost / len(rows)
    for outcome, before, after in _count_outcomes(table, rows, usable):
        if 0 < before < len(rows):
            own, others = 1 - after / before, 1 - (len(usable) - after) / (len(rows) - before)
            error = math.sqrt(overall * (1 - overall) * (1 / before + 1 / (len(rows) - before)))
            if own - others > max(_STRONG, _SIGNIFICANT * error) and before - after > 2:
                contrasts.append((own, others, outcome))
    if not contrasts:
        return
    own, others, outcome = max(contrasts)
    gaps = _count_gaps(table, rows) - _count_gaps(table, usable)
    detail = f"{_percent(own)} of the rows with {outcome} are left out, and {_percent(others)} of the others"
    remedy = _REMEDY
    if table.survival or (table.validation and table.validation.time):
        remedy += " A censored row needs the time of its last follow-up."
    sentence = f"Which rows are left out{where} depends strongly on the outcome, which biases the result."
    yield Notice("biased-exclusion", sentence, f"{detail}{_name_causes(gaps, lost)}.", remedy)


def _count_outcomes(table: Table, rows: Columns, usable: Columns) -> Iterator[tuple[str, int, int]]:
    """Yield each class, or both ends of a numeric outcome, with its numbers of all and of usable rows."""
    name = table.target
    before, after = rows.values[name], usable.values[name]
    for index, level in enumerate(table.classes):
        yield f"{name!r} = {level!r}", int((before == index).sum()), int((after == index).sum())
    if not table.classes:
        low, high = np.quantile(before, [0.25, 0.75])
        yield f"a low {name!r}", int((before <= low).sum()), int((after <= low).sum())
        yield f"a high {name!r}", int((before > high).sum()), int((after > high).sum())


def _count_gaps(table: Table, rows: Columns) -> Counter[str]:
    gaps = Counter[str]()
    for name, column in table.columns.items():
        cells = rows.values[name]
        gaps[name] = int(
            np.count_nonzero(cells == len(column.levels) if isinstance(column, Category) else np.isnan(cells))
        )
    return gaps


def _name_causes(gaps: Counter[str], lost: int) -> str:
    columns = [repr(name) for name, cells in gaps.most_common() if cells > MANY * lost]
    return f", mainly for lack of a valid {some(columns)}" if columns else ""


def _percent(share: float) -> str:
    return f"{100 * share:.0f}{SPACE}%"
