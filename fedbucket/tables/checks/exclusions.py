"""Warn of bias when a study leaves out rows that meet its inclusion criteria but lack a value that the model needs.

Such a row is *lost*, and a cell without a usable value is a *gap*. The warnings contain exact counts, so they stay at
the site.
"""

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Category, Table
from fedbucket.tables.blocks.tally import Tally, find_ranked
from fedbucket.tables.checks.checking import Checked
from fedbucket.tables.formats.sources import Source
from fedbucket.tables.rows.columns import Columns
from fedbucket.wording import SPACE, join_first_few

MANY = 0.1  # losing a larger share of the included rows gets a warning
_MIN_SHARE_DIFFERENCE = 0.1  # the smallest difference between two outcomes' shares of left-out rows that gets a warning
_SIGNIFICANT_Z = 3.3  # standard errors: one false alarm in a thousand tables
_MIN_LOST_ROWS = 3  # an outcome must lose this many rows; with fewer, the normal approximation gives false alarms
_MIN_CAUSE_SHARE = 0.1  # a warning names each column whose unusable cells exceed this share of the left-out rows
_REMEDY = "Correct these cells, extend the column's levels, or choose other columns."


def warn_of_many_exclusions(
    table: Table, checked: Sequence[Checked], incomplete: int, where: str = ""
) -> Iterator[Notice]:
    """Yield a notice if the files together lose more than the share `MANY` of their included rows, but not all.

    The callers report the loss of all rows themselves.

    Args:
        incomplete: how many rows have an outcome, and lack something else that the model needs.
        where: words that name the site, such as " at lyon".
    """
    included = sum(file.rows - file.excluded for file in checked)
    lost = incomplete + sum(file.without_target for file in checked)
    loses_many = lost > MANY * included
    loses_all = lost >= included
    if not loses_many or loses_all:
        return
    gaps = Counter[str]()
    # If no row is incomplete, gaps in the inputs cannot be the cause.
    suspect_columns = list(table.columns) if incomplete else [table.target]
    for name in suspect_columns:
        has_substitute = getattr(table.features.get(name), "missing", None) is not None
        if has_substitute:  # its empty cells are filled in, so they leave out no row
            continue
        for file in checked:
            cells = file.columns[name]
            gaps[name] += cells.missing + cells.unreadable
            if table.columns[name].kind == "category":  # a number outside its range is clipped, and so still usable
                gaps[name] += cells.outside
    if table.person is not None:
        gaps[table.person] = sum(file.unidentified or 0 for file in checked)  # the rows without a person's id
    detail = f"That is {lost:,} of {included:,} ({_percent(lost / included)}){_name_causes(gaps, lost)}."
    yield Notice("biased-exclusion", f"Many rows are left out{where}, which can bias the result.", detail, _REMEDY)


class _Contrast(NamedTuple):
    """The share of lost rows among the rows with one outcome, and among all other rows."""

    lost_share: float
    other_lost_share: float
    outcome: str


class OutcomeLosses:
    """Counts outcomes among all rows and among the usable rows, to detect exclusions that depend on the outcome.

    Args:
        scratch: the site's folder for outcomes that do not fit into memory; None selects the default.
    """

    def __init__(self, table: Table, scratch: str | None = None) -> None:
        source = Source()  # a `Tally` reads only the scratch folder of its source
        source.scratch = Path(scratch) if scratch else None
        self._table = table
        self._all = Tally(source)
        self._usable = Tally(source)
        self._gaps_in_lost_rows = Counter[str]()

    @property
    def usable(self) -> int:
        """The number of usable rows."""
        return self._usable.total

    @property
    def lost(self) -> int:
        """The number of rows that are left out."""
        return self._all.total - self.usable

    def add(self, rows: Columns, usable: Columns) -> None:
        """Count the next `rows`. `usable` is the subset that the model can use."""
        # Copy the outcomes, because a view would keep the rows' other columns in memory too.
        self._all.add(rows.values[self._table.target].copy())
        self._usable.add(usable.values[self._table.target].copy())
        # The gaps in the lost rows are those in all rows, minus those in the usable rows.
        self._gaps_in_lost_rows.update(_count_gaps(self._table, rows))
        self._gaps_in_lost_rows.subtract(_count_gaps(self._table, usable))

    def warn(self, where: str = "") -> Iterator[Notice]:
        """Yield a notice if the share of rows that are left out differs strongly between outcomes."""
        if not self.usable or not self.lost:
            return
        contrast = max(self._list_contrasts(), default=None)  # tuples compare by their first item, the lost share
        if contrast is None:
            return
        lost_share, other_lost_share, outcome = contrast
        detail = (
            f"{_percent(lost_share)} of the rows with {outcome} are left out, "
            f"and {_percent(other_lost_share)} of the others"
        )
        table = self._table
        remedy = _REMEDY
        validates_survival = table.validation and table.validation.time
        if table.survival or validates_survival:
            remedy += " A censored row needs the time of its last follow-up."
        sentence = f"Which rows are left out{where} depends strongly on the outcome, which biases the result."
        causes = _name_causes(self._gaps_in_lost_rows, self.lost)
        yield Notice("biased-exclusion", sentence, f"{detail}{causes}.", remedy)

    def _list_contrasts(self) -> Iterator[_Contrast]:
        """Find the outcomes whose rows are left out significantly more often than the other rows."""
        total = self._all.total
        overall_share = self.lost / total
        for outcome, low, high in self._list_outcomes():
            rows = self._all.count_between(low, high)
            usable = self._usable.count_between(low, high)
            if not 0 < rows < total:  # one of the two groups to compare is empty
                continue
            other_rows = total - rows
            lost_share = 1 - usable / rows
            other_lost_share = 1 - (self.usable - usable) / other_rows
            # The standard error of the difference between two proportions.
            pooled_variance = overall_share * (1 - overall_share)
            standard_error = math.sqrt(pooled_variance * (1 / rows + 1 / other_rows))
            required_difference = max(_MIN_SHARE_DIFFERENCE, _SIGNIFICANT_Z * standard_error)
            is_significant = lost_share - other_lost_share > required_difference
            lost_rows = rows - usable
            if is_significant and lost_rows >= _MIN_LOST_ROWS:
                yield _Contrast(lost_share, other_lost_share, outcome)

    def _list_outcomes(self) -> Iterator[tuple[str, float, float]]:
        """Yield a label and the bounds for `Tally.count_between` of each group of outcomes to compare.

        The groups are the classes or, for a numeric outcome, the lowest and the highest quarter.
        """
        name = self._table.target
        for index, level in enumerate(self._table.classes):
            yield f"{name!r} = {level!r}", index - 1, index  # index − 1 < value ≤ index selects just this class
        if not self._table.classes:
            ranks = np.floor(np.array([0.25, 0.75, 1.0]) * (self._all.total - 1))
            lower_quartile, upper_quartile, maximum = find_ranked(self._all, ranks)
            # Ties can put a quartile at the maximum. A cut there would leave no rows above it to compare, so cut just
            # below the maximum instead.
            highest_cut = math.nextafter(maximum, -math.inf)
            yield f"a low {name!r}", -math.inf, min(lower_quartile, highest_cut)
            yield f"a high {name!r}", min(upper_quartile, highest_cut), math.inf


def _count_gaps(table: Table, rows: Columns) -> Counter[str]:
    """Count each column's cells that have no usable value."""
    gaps = Counter[str]()
    for name, column in table.columns.items():
        cells = rows.values[name]
        if isinstance(column, Category):
            is_gap = cells == len(column.levels)  # the index for a cell that matches no level
        else:
            is_gap = np.isnan(cells)
        gaps[name] = int(np.count_nonzero(is_gap))
    return gaps


def _name_causes(gaps: Counter[str], lost: int) -> str:
    negligible_cells = _MIN_CAUSE_SHARE * lost
    columns = [repr(name) for name, cells in gaps.most_common() if cells > negligible_cells]
    if columns:
        return f", mainly for lack of a valid {join_first_few(columns)}"
    return ""


def _percent(share: float) -> str:
    return f"{100 * share:.0f}{SPACE}%"
