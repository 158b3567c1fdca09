"""Find the inputs that vary mainly between sites, although they are not collinear with the sites.

An example is the arm of a cluster trial in which a few rows cross over, or have a third level. A model without site
effects estimates such an input by comparing sites, so an interval that counts rows is far too narrow. An input's
*within share* is its sum of squares within sites, divided by its total sum of squares.
"""

from collections.abc import Sequence
from itertools import combinations

import numpy as np

from fedbucket.protocol.settings import Category, Table
from fedbucket.table_models.regression.design import Design
from fedbucket.tables.blocks.streaming import StoredRows
from fedbucket.tables.rows.encoding import Floats

_MIN_WITHIN_SHARE = 0.2  # two equal arms have this share if about 5 % of the rows cross over
_COMMON_SHARE = 0.2  # a level is compared only if it has this share of some site's rows; rarer ones part by chance
_COMMON_ROWS = 10  # it also needs this many rows at that site


def find_nearly_site_level(table: Table, sites: Sequence[StoredRows]) -> set[str]:
    """Return the inputs, and the group of survival curves, whose comparisons lie mainly between sites."""
    if len(sites) < 2:
        return set()
    design = Design(table)
    columns = dict(design.inputs)
    if table.survival and table.survival.group:
        columns[table.survival.group] = table.columns[table.survival.group]
    categories = {name: len(column.levels) for name, column in columns.items() if isinstance(column, Category)}
    counts = {name: np.zeros((len(sites), levels)) for name, levels in categories.items()}
    moments = {name: _SiteMoments(len(sites)) for name in columns if name not in categories}
    for index, site in enumerate(sites):
        for rows in map(design.complete_rows, site):
            for name, levels in categories.items():
                counts[name][index] += [np.count_nonzero(rows.values[name] == level) for level in range(levels)]
            for name, site_moments in moments.items():
                site_moments.add(index, design.values_of(name, rows.values))

    names = {name for name in counts if _has_separated_levels(counts[name])}
    return names | {design.source(name) for name in moments if _is_mainly_between(*moments[name].sums.T)}


class _SiteMoments:
    """Each site's count, sum and sum of squares of a number. The first value is the origin, to avoid cancellation."""

    def __init__(self, sites: int) -> None:
        self.sums = np.zeros((sites, 3))
        self._origin: float | None = None

    def add(self, site: int, values: Floats) -> None:
        present = values[np.isfinite(values)]
        if not len(present):
            return
        if self._origin is None:
            self._origin = float(present[0])
        distances = present - self._origin
        self.sums[site] += [len(distances), distances.sum(), distances @ distances]


def _has_separated_levels(counts: Floats) -> bool:
    """Return whether two common levels rarely share a site, given the rows in an array of shape (sites, levels)."""
    min_rows = np.maximum(_COMMON_SHARE * counts.sum(axis=1, keepdims=True), _COMMON_ROWS)
    is_common = (counts >= min_rows).any(axis=0)
    pairs = combinations(counts.T[is_common], 2)
    # Among the rows of two levels, the first level's indicator is its own square.
    return any(_is_mainly_between(first + second, first, first) for first, second in pairs)


def _is_mainly_between(rows: Floats, sums: Floats, squares: Floats) -> bool:
    """Return whether a number's within share is small. Each argument has one element per site."""
    within = np.sum(squares - sums**2 / np.maximum(rows, 1))
    total = squares.sum() - sums.sum() ** 2 / max(rows.sum(), 1)
    return bool(within < _MIN_WITHIN_SHARE * total)
