"""The design matrix of a regression: its terms, its complete rows, and the way back to the columns' own units."""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.learners.sums.learner import State
from fedbucket.learners.sums.ranges import within_agreed_range
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import Category, Date, Numeric, Table
from fedbucket.protocol.settings.tables.regression import source_column
from fedbucket.tables.rows.columns import Columns, Parsed
from fedbucket.tables.rows.encoding import Floats

MAX_TERMS = 200  # a round's sum grows with their square
_LARGEST = 1e12  # of a standardised value, so that products stay finite
_SMALLEST_SCALE = 1e-100
_VALUE = -1
_IS_MISSING = -2
_MISSING_SHARE = 0.25  # a public guess, by which `balanced_matrix` centres the indicator of a missing number
SITE = ""  # the key of each row's place in `site_effects` among the parsed columns. No column has this name


class Factor(NamedTuple):
    """One column's part in a term: the indicator of a level, or else `_VALUE` or `_IS_MISSING`."""

    column: str
    level: int

    @property
    def is_value(self) -> bool:
        """Whether it is a number itself."""
        return self.level == _VALUE

    @property
    def is_missing(self) -> bool:
        """Whether it indicates a missing number."""
        return self.level == _IS_MISSING


Term = tuple[Factor, ...]
"""A product of factors. The intercept has none."""

Standardise = Callable[[Factor], tuple[float, float]]
"""Returns a factor's centre and scale."""


@dataclass(frozen=True)
class Design:
    """The terms of a table's model. Numbers and dates are standardised by the state's `design.*` tensors."""

    table: Table

    @cached_property
    def inputs(self) -> dict[str, Numeric | Category | Date]:
        """The inputs that have coefficients, by name. A logarithm is a number of its own, named log(COLUMN)."""
        names = self.table.regression.inputs
        if names is None:
            return {name: column for name, column in self.table.features.items() if name != self.table.exposure}
        return {name: self._describe_input(name) for name in sorted(names, key=lambda name: (self.source(name), name))}

    @cached_property
    def numbers(self) -> dict[str, Numeric | Date]:
        """The numeric and date inputs and the exposure, in the order of `design.centres` and `design.scales`."""
        used = self.inputs | {name: self.table.columns[name] for name in filter(None, [self.table.exposure])}
        return {name: column for name, column in sorted(used.items()) if not isinstance(column, Category)}

    @property
    def sites(self) -> tuple[str, ...]:
        """The clients that have an intercept of their own. The first is the reference."""
        sites = self.table.regression.site_effects
        return () if isinstance(sites, str) else sites  # a draft has no roster yet

    @property
    def main_input(self) -> str | None:
        """The input that was named beforehand, or the only one."""
        return self.table.regression.main_input or (next(iter(self.inputs)) if len(self.inputs) == 1 else None)

    @cached_property
    def terms(self) -> list[Term]:
        """The intercept, the main effects, interactions and site effects; raises SettingsError if they are too many."""
        terms: list[Term] = [()]
        for name, column in self.inputs.items():
            terms += [(factor,) for factor in self.factors_of(name)]
            is_missing = (Factor(self.source(name), _IS_MISSING),)
            if not isinstance(column, Category) and column.missing == "column" and is_missing not in terms:
                terms.append(is_missing)
        for first, second in self.table.regression.interactions:
            terms += [(one, other) for one in self.factors_of(first) for other in self.factors_of(second)]
        terms += [(Factor(SITE, index),) for index in range(1, len(self.sites))]
        if len(terms) > MAX_TERMS:
            remedy = "move columns to `ignore`, or merge levels"
            raise SettingsError("table.columns", [f"expected at most {MAX_TERMS} terms, got {len(terms)}: {remedy}"])
        return terms

    @cached_property
    def is_intercept(self) -> NDArray[np.bool_]:
        """Which terms are the intercept or a site's effect."""
        return np.array([all(factor.column == SITE for factor in term) for term in self.terms])

    @cached_property
    def has_number(self) -> NDArray[np.bool_]:
        """Which terms have a numeric factor, and so no bound."""
        return np.array([any(factor.level == _VALUE for factor in term) for term in self.terms])

    def is_site_effect(self, term: Term) -> bool:
        """Return whether a term compares a site with the reference site."""
        return bool(term) and term[0].column == SITE

    def source(self, name: str) -> str:
        """Return the column that an input is computed from."""
        return source_column(name, self.table.columns)

    def at_site(self, rows: Columns, client: str) -> Columns:
        """Return a client's rows with what the site effects need; unchanged if it has no intercept of its own."""
        if client not in self.sites:
            return rows
        return replace(rows, values={**rows.values, SITE: np.full(len(rows), self.sites.index(client))})

    def initial_state(self) -> dict[str, Floats]:
        """Return the agreed centres and scales, 0 and 1 where there are none, and those of the target."""
        columns = self.numbers.values()
        return {
            "design.centres": np.array([getattr(each, "centre", None) or 0.0 for each in columns]),
            "design.scales": np.array([getattr(each, "scale", None) or 1.0 for each in columns]),
            "design.target": np.array([0.0, 1.0]),
        }

    def name_term(self, term: Term) -> str:
        """Return a term as a coefficient table names it."""
        return " × ".join(map(self._name_factor, term)) or "(intercept)"

    def reference_of(self, name: str) -> int:
        """Return the index of a category's reference level: the agreed one, or else the first that is not empty."""
        column = self.inputs[name]
        assert isinstance(column, Category), "only a category has levels"
        if column.reference is not None:
            return column.levels.index(column.reference)
        included = self.table.included_levels(name)
        return next((index for index in included if column.levels[index]), included[0])

    def values_of(self, name: str, parsed: Parsed) -> Floats:
        """Return a number or date column within its agreed range, with the agreed substitute for missing values."""
        source = self.source(name)
        column = self.table.columns[source]
        assert not isinstance(column, Category), "a category has no values"
        values = within_agreed_range(column, parsed[source])
        if source == name:
            return values
        return np.log(np.where(values > 0, values, np.nan))

    def lacks_logarithm(self, parsed: Parsed) -> NDArray[np.bool_]:
        """Return which rows have a number of 0 or less where a term takes its logarithm."""
        lacks = np.zeros(len(next(iter(parsed.values()))), np.bool_)
        for name in self.inputs.keys() - self.table.columns.keys():
            lacks |= self.values_of(self.source(name), parsed) <= 0
        return lacks

    @property
    def required_columns(self) -> list[str]:
        """The columns by whose cells `complete_rows` can leave out a row."""
        table = self.table
        inputs = [name for name, column in self.inputs.items() if getattr(column, "missing", None) is None]
        logarithms = self.inputs.keys() - table.columns.keys()
        if table.survival and table.survival.group:
            group = [table.survival.group]
        else:
            group = []
        return sorted({*map(self.source, [*inputs, *logarithms]), *table.non_negative, *group})

    def complete_rows(self, rows: Columns) -> Columns:
        """Return the rows that have every input, and a valid time, exposure or count."""
        keep = ~self.lacks_logarithm(rows.values)
        for name, column in self.inputs.items():
            if isinstance(column, Category):
                keep &= rows.values[name] < len(column.levels)
            elif column.missing is None:
                keep &= ~np.isnan(rows.values[self.source(name)])
        if self.table.exposure is not None:
            keep &= self.values_of(self.table.exposure, rows.values) > 0
        if self.table.survival is not None:
            keep &= rows.values[self.table.survival.time] >= 0
            group = self.table.survival.group
            if group and not self.inputs:
                keep &= rows.values[group] < len(getattr(self.table.columns[group], "levels", ()))
        if self.table.family == "poisson":
            keep &= rows.values[self.table.target] >= 0
        return rows if keep.all() else rows.take(keep)

    def matrix(self, state: State, parsed: Parsed) -> Floats:
        """Return the standardised terms, shape (n, terms). A missing number is its centre, and indicators are 0 or 1.

        Rows that name no site belong to all sites in equal parts.
        """
        return np.ascontiguousarray(self._multiply_factors(state, parsed, lambda _: (0.0, 1.0)).T)

    def balanced_matrix(self, state: State, parsed: Parsed) -> Floats:
        """Return the terms, shape (terms, n), with indicators standardised as if all levels were equally frequent."""
        return self._multiply_factors(state, parsed, self._balance)

    def from_balanced(self) -> Floats:
        """Return the matrix that maps coefficients of `balanced_matrix` to those of `matrix`."""
        return self._expand(self._balance)

    def to_own_units(self, state: State) -> Floats:
        """Return the matrix that maps standardised coefficients to those of the columns as they are written."""
        pairs = dict(zip(self.numbers, zip(state["design.centres"], self._scales(state), strict=True), strict=True))
        return self._expand(lambda factor: pairs[factor.column] if factor.level == _VALUE else (0.0, 1.0))

    def _multiply_factors(self, state: State, parsed: Parsed, standardise: Standardise) -> Floats:
        standard = {}
        for name, centre, scale in zip(self.numbers, state["design.centres"], self._scales(state), strict=True):
            with np.errstate(over="ignore"):
                values = (self.values_of(name, parsed) - centre) / scale
            standard[name] = np.clip(np.nan_to_num(values), -_LARGEST, _LARGEST)
        matrix = np.ones((len(self.terms), len(next(iter(parsed.values())))))
        for index, term in enumerate(self.terms):
            for factor in term:
                is_unplaced = factor.column == SITE and SITE not in parsed
                centre, scale = standardise(factor)
                if is_unplaced:
                    cells = 1 / len(self.sites)
                else:
                    cells = _evaluate(factor, parsed, standard)
                matrix[index] *= (cells - centre) / scale
        return matrix

    def _expand(self, standardise: Standardise) -> Floats:
        places = {term: index for index, term in enumerate(self.terms)}
        transform = np.zeros((len(self.terms), len(self.terms)))
        for index, term in enumerate(self.terms):
            expansion: list[tuple[Term, float]] = [((), 1.0)]
            for factor in term:  # (x − centre)/scale is the sum of x/scale and −centre/scale
                centre, scale = standardise(factor)
                with_factor = [((*part, factor), weight / scale) for part, weight in expansion]
                expansion = with_factor + [(part, -weight * centre / scale) for part, weight in expansion]
            for part, weight in expansion:
                transform[places[part], index] += weight
        return transform

    def _balance(self, factor: Factor) -> tuple[float, float]:
        if factor.level == _VALUE:
            return 0.0, 1.0
        if factor.level == _IS_MISSING:
            share = _MISSING_SHARE
        else:
            if factor.column == SITE:
                levels = self.sites
            else:
                levels = self.table.included_levels(factor.column)
            share = 1 / len(levels)
        return share, math.sqrt(share * (1 - share))

    def _describe_input(self, name: str) -> Numeric | Category | Date:
        """Return an input's column. That of a logarithm has the agreed centre and scale on the log scale."""
        column = self.table.columns[self.source(name)]
        if name in self.table.columns or not isinstance(column, Numeric) or column.centre is None or not column.scale:
            return column
        centre = column.centre if column.centre > 0 else column.scale
        return column.model_copy(update={"centre": math.log(centre), "scale": math.log1p(column.scale / centre)})

    def _scales(self, state: State) -> Floats:
        return np.maximum(state["design.scales"], _SMALLEST_SCALE)

    def factors_of(self, name: str) -> list[Factor]:
        """Return an input's value, or the indicator of each level but the reference."""
        column = self.inputs[name]
        if not isinstance(column, Category):
            return [Factor(name, _VALUE)]
        return [Factor(name, level) for level in self.table.included_levels(name) if level != self.reference_of(name)]

    def _name_factor(self, factor: Factor) -> str:
        if factor.column == SITE:
            return f"{'client' if 'site' in self.inputs else 'site'}: {self.sites[factor.level]}"
        column = self.inputs.get(factor.column)
        if isinstance(column, Category):
            return f"{factor.column}: {column.levels[factor.level] or '(empty)'}"
        if factor.level == _VALUE:
            return factor.column
        return f"{factor.column}: (missing)"


def _evaluate(factor: Factor, parsed: Parsed, standard: Mapping[str, Floats]) -> NDArray[Any]:
    if factor.level == _VALUE:
        return standard[factor.column]
    cells = parsed[factor.column]
    indicator: NDArray[Any] = np.isnan(cells) if factor.level == _IS_MISSING else cells == factor.level
    return indicator


def pack_symmetric(matrix: Floats) -> Floats:
    """Return a symmetric matrix as a vector with the same norm: its upper triangle, off the diagonal times √2."""
    rows, columns = np.triu_indices(len(matrix))
    return np.asarray(matrix[rows, columns] * np.where(rows == columns, 1.0, np.sqrt(2)))


def unpack_symmetric(packed: Floats, size: int) -> Floats:
    """Return the matrix that `pack_symmetric` made a vector of."""
    rows, columns = np.triu_indices(size)
    matrix = np.zeros((size, size))
    matrix[rows, columns] = matrix[columns, rows] = packed / np.where(rows == columns, 1.0, np.sqrt(2))
    return matrix


def packed_size(size: int) -> int:
    """Return the length of a packed symmetric matrix."""
    return size * (size + 1) // 2
