"""The design matrix of a regression: its terms, its complete rows, and the way back to the columns' own units."""

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.exchange.errors import SettingsError
from fedbucket.exchange.settings import Category, Date, Numeric, Table
from fedbucket.learners.ranges import within_agreed_range
from fedbucket.learners.sum_learner import State
from fedbucket.tables.columns import Columns, Parsed
from fedbucket.tables.encoding import Floats

MAX_TERMS = 200  # a round's sum grows with their square
_LARGEST = 1e12  # of a standardised value, so that products stay finite
_SMALLEST_SCALE = 1e-100
_VALUE, _IS_MISSING = -1, -2


class Factor(NamedTuple):
    """One column's part in a term: the indicator of a level, or else `_VALUE` or `_IS_MISSING`."""

    column: str
    level: int


Term = tuple[Factor, ...]
"""A product of factors. The intercept has none."""


@dataclass(frozen=True)
class Design:
    """The terms of a table's model. Numbers and dates are standardised by the state's `design.*` tensors."""

    table: Table

    @cached_property
    def inputs(self) -> dict[str, Numeric | Category | Date]:
        """The columns that have coefficients, by name."""
        return {name: column for name, column in self.table.features.items() if name != self.table.exposure}

    @cached_property
    def numbers(self) -> dict[str, Numeric | Date]:
        """The numeric and date inputs and the exposure, in the order of `design.centres` and `design.scales`."""
        return {name: column for name, column in self.table.features.items() if not isinstance(column, Category)}

    @cached_property
    def terms(self) -> list[Term]:
        """The intercept, the main effects and the interactions; raises SettingsError if they are too many."""
        terms: list[Term] = [()]
        for name, column in self.inputs.items():
            terms += [(factor,) for factor in self._factors(name)]
            if not isinstance(column, Category) and column.missing == "column":
                terms.append((Factor(name, _IS_MISSING),))
        for first, second in self.table.regression.interactions:
            terms += [(one, other) for one in self._factors(first) for other in self._factors(second)]
        if len(terms) > MAX_TERMS:
            remedy = "move columns to `ignore`, or merge levels"
            raise SettingsError("table.columns", [f"expected at most {MAX_TERMS} terms, got {len(terms)}: {remedy}"])
        return terms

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
        column = self.table.columns[name]
        assert not isinstance(column, Category), "a category has no values"
        return within_agreed_range(column, parsed[name])

    def complete_rows(self, rows: Columns) -> Columns:
        """Return the rows that have every input, and a valid time, exposure or count."""
        keep = np.ones(len(rows), np.bool_)
        for name, column in self.inputs.items():
            if isinstance(column, Category):
                keep &= rows.values[name] < len(column.levels)
            elif column.missing is None:
                keep &= ~np.isnan(rows.values[name])
        if self.table.exposure is not None:
            keep &= self.values_of(self.table.exposure, rows.values) > 0
        if self.table.survival is not None:
            keep &= rows.values[self.table.survival.time] >= 0
        if self.table.family == "poisson":
            keep &= rows.values[self.table.target] >= 0
        return rows if keep.all() else rows.take(keep)

    def matrix(self, state: State, parsed: Parsed) -> Floats:
        """Return the standardised terms, shape (n, terms). A missing number is its centre."""
        standard = {}
        for name, centre, scale in zip(self.numbers, state["design.centres"], self._scales(state), strict=True):
            with np.errstate(over="ignore"):
                values = (self.values_of(name, parsed) - centre) / scale
            standard[name] = np.clip(np.nan_to_num(values), -_LARGEST, _LARGEST)
        matrix = np.ones((len(next(iter(parsed.values()))), len(self.terms)))
        for index, term in enumerate(self.terms):
            for factor in term:
                matrix[:, index] *= _evaluate(factor, parsed, standard)
        return matrix

    def to_own_units(self, state: State) -> Floats:
        """Return the matrix that maps standardised coefficients to those of the columns as they are written."""
        pairs = zip(state["design.centres"], self._scales(state), strict=True)
        standardisation, places = dict(zip(self.numbers, pairs, strict=True)), {t: i for i, t in enumerate(self.terms)}
        transform = np.zeros((len(self.terms), len(self.terms)))
        for index, term in enumerate(self.terms):
            expansion: list[tuple[Term, float]] = [((), 1.0)]
            for factor in term:  # (x − centre)/scale is the sum of x/scale and −centre/scale
                centre, scale = standardisation[factor.column] if factor.level == _VALUE else (0.0, 1.0)
                with_factor = [((*part, factor), weight / scale) for part, weight in expansion]
                expansion = with_factor + [(part, -weight * centre / scale) for part, weight in expansion]
            for part, weight in expansion:
                transform[places[part], index] += weight
        return transform

    def _scales(self, state: State) -> Floats:
        return np.maximum(state["design.scales"], _SMALLEST_SCALE)

    def _factors(self, name: str) -> list[Factor]:
        column = self.inputs[name]
        if not isinstance(column, Category):
            return [Factor(name, _VALUE)]
        return [Factor(name, level) for level in self.table.included_levels(name) if level != self.reference_of(name)]

    def _name_factor(self, factor: Factor) -> str:
        column = self.inputs[factor.column]
        if isinstance(column, Category):
            return f"{factor.column}: {column.levels[factor.level] or '(empty)'}"
        return factor.column if factor.level == _VALUE else f"{factor.column}: (missing)"


def _evaluate(factor: Factor, parsed: Parsed, standard: Mapping[str, Floats]) -> NDArray[Any]:
    if factor.level == _VALUE:
        return standard[factor.column]
    cells = parsed[factor.column]
    found: NDArray[Any] = np.isnan(cells) if factor.level == _IS_MISSING else cells == factor.level
    return found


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
