"""The design matrix of a regression, and the conversion of its coefficients to the columns' own units.

A *term* is one column of the design matrix, and has one coefficient. A *number* is a numeric or date column. An
*agreed* value is written in the study's schema. The *state* is the global model's tensors, by name.

A category's *included* levels are those that the study's inclusion criteria admit. The *exposure* of a Poisson model is
the column, such as years of follow-up, whose logarithm is the offset.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import product
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import Category, Date, Numeric, Table
from fedbucket.protocol.settings.tables.regression import source_column
from fedbucket.table_models.regression.state import RegressionState
from fedbucket.table_models.sums.learner import State
from fedbucket.table_models.sums.ranges import within_agreed_range
from fedbucket.tables.rows.columns import Columns, Parsed
from fedbucket.tables.rows.encoding import Floats

MAX_TERMS = 200  # a round's sum grows with the square of the number of terms
_LARGEST_VALUE = 1e12  # limits a standardised value, so that products stay finite
_SMALLEST_SCALE = 1e-100
# Special values of `Factor.level`, for a numeric column.
_VALUE = -1
_IS_MISSING = -2
_MISSING_SHARE = 0.25  # the assumed share of missing values, with which `balanced_matrix` standardises their indicator
_UNCHANGED = (0.0, 1.0)  # the centre and scale that leave a factor as it is
SITE = ""  # the key of each row's site index among the parsed columns. No real column has this name


class Factor(NamedTuple):
    """One column's part in a term.

    Attributes:
        level: for a category, the index of the level that the factor indicates. For a number, it is `_VALUE` for the
            number itself, or `_IS_MISSING` for the indicator of a missing value. For the column `SITE`, it is the
            site's index in `Design.sites`.
    """

    column: str
    level: int

    @property
    def is_value(self) -> bool:
        """Whether the factor is the value of a numeric column."""
        return self.level == _VALUE

    @property
    def is_missing(self) -> bool:
        """Whether the factor indicates a missing number."""
        return self.level == _IS_MISSING


Term = tuple[Factor, ...]
"""A product of factors. The intercept has none."""

_INTERCEPT: Term = ()

Standardise = Callable[[Factor], tuple[float, float]]
"""Returns a factor's centre and scale."""


@dataclass(frozen=True)
class Design:
    """The terms of a table's model. Numbers and dates are standardised by the state's `design.*` tensors."""

    table: Table

    @cached_property
    def inputs(self) -> dict[str, Numeric | Category | Date]:
        """The inputs that have coefficients, by name. A column's logarithm is a separate input, named log(COLUMN)."""
        names = self.table.regression.inputs
        if names is None:
            return {name: column for name, column in self.table.features.items() if name != self.table.exposure}
        by_source = sorted(names, key=lambda name: (self.source(name), name))
        return {name: self._describe_input(name) for name in by_source}

    @cached_property
    def numbers(self) -> dict[str, Numeric | Date]:
        """The numeric and date inputs and the exposure, in the order of `design.centres` and `design.scales`."""
        columns = dict(self.inputs)
        if self.table.exposure:
            columns[self.table.exposure] = self.table.columns[self.table.exposure]
        return {name: column for name, column in sorted(columns.items()) if not isinstance(column, Category)}

    @property
    def sites(self) -> tuple[str, ...]:
        """The clients that have an intercept of their own. The first is the reference."""
        sites = self.table.regression.site_effects
        return () if isinstance(sites, str) else sites  # a draft has "auto" until its clients are known

    @property
    def main_input(self) -> str | None:
        """The input of primary interest: the setting `main_input`, or else the only input. Otherwise None."""
        if self.table.regression.main_input:
            return self.table.regression.main_input
        if len(self.inputs) == 1:
            return next(iter(self.inputs))
        return None

    @cached_property
    def terms(self) -> list[Term]:
        """The intercept, the main effects, interactions and site effects; raises SettingsError if they are too many."""
        terms = [_INTERCEPT]
        for name, column in self.inputs.items():
            terms += [(factor,) for factor in self.factors_of(name)]
            missing_term = (Factor(self.source(name), _IS_MISSING),)
            has_missing_indicator = not isinstance(column, Category) and column.missing == "column"
            if has_missing_indicator and missing_term not in terms:  # age and log(age) share one indicator
                terms.append(missing_term)
        for first, second in self.table.regression.interactions:
            terms += product(self.factors_of(first), self.factors_of(second))
        terms += [(Factor(SITE, index),) for index in range(1, len(self.sites))]
        if len(terms) > MAX_TERMS:
            remedy = "move columns to `ignore`, or merge levels"
            if self.sites:
                remedy += f". The intercepts of the {len(self.sites)} sites count too, unless site effects are off"
            raise SettingsError("table.columns", [f"expected at most {MAX_TERMS} terms, got {len(terms)}: {remedy}"])
        return terms

    @cached_property
    def is_intercept(self) -> NDArray[np.bool_]:
        """A mask of the terms that are the intercept or a site's effect."""
        return np.array([term == _INTERCEPT or self.is_site_effect(term) for term in self.terms])

    @cached_property
    def has_number(self) -> NDArray[np.bool_]:
        """A mask of the terms with a numeric factor. Unlike indicators, their values are unbounded."""
        return np.array([any(factor.is_value for factor in term) for term in self.terms])

    def is_site_effect(self, term: Term) -> bool:
        """Return whether a term compares a site with the reference site."""
        return bool(term) and term[0].column == SITE

    def list_site_level(self, is_private: bool) -> list[str]:
        """Return the columns that this model estimates by comparing sites. Their terms get no interval."""
        section = self.table.regression
        is_stratified = self.table.survival is not None and not is_private  # Cox's model
        if self.sites or is_stratified:
            return list(section.site_level)
        return sorted({*section.site_level, *section.nearly_site_level})

    def is_site_level(self, term: Term, is_private: bool) -> bool:
        """Return whether a term reads a column of `list_site_level`."""
        return any(self.source(factor.column) in self.list_site_level(is_private) for factor in term)

    def source(self, name: str) -> str:
        """Return the column that an input is computed from."""
        return source_column(name, self.table.columns)

    def at_site(self, rows: Columns, client: str) -> Columns:
        """Add a column with the client's index in `sites`, if the client has an intercept of its own."""
        if client not in self.sites:
            return rows
        return replace(rows, values={**rows.values, SITE: np.full(len(rows), self.sites.index(client))})

    def initial_state(self) -> dict[str, Floats]:
        """Return the initial centres and scales: the schema's values if it has any, and otherwise 0 and 1."""
        columns = self.numbers.values()
        return {
            "design.centres": np.array([getattr(column, "centre", None) or 0.0 for column in columns]),
            "design.scales": np.array([getattr(column, "scale", None) or 1.0 for column in columns]),
            "design.target": np.array([0.0, 1.0]),  # the target's centre and scale
        }

    def name_term(self, term: Term) -> str:
        """Return a term's name for the coefficient table, such as "age × sex: male"."""
        return " × ".join(map(self._name_factor, term)) or "(intercept)"

    def list_conditions(self, term: Term) -> list[tuple[str, str]]:
        """Return each column that interacts with a main effect, with the value at which that effect applies."""
        if len(term) != 1 or term[0].is_missing:
            return []
        name = term[0].column
        conditions = []
        for first, second in self.table.regression.interactions:
            if name in (first, second):
                partner = second if name == first else first
                conditions.append((self.source(partner), self._name_origin(partner)))
        return conditions

    def _name_origin(self, name: str) -> str:
        """Return the value of an input's column at which its factors are 0."""
        column = self.inputs[name]
        if isinstance(column, Category):
            return column.levels[self.reference_of(name)] or "(missing)"
        if isinstance(column, Date):
            return "0000-12-31"  # the day before the ordinal day 1
        return "0" if self.source(name) == name else "1"  # the logarithm of 1 is 0

    def reference_of(self, name: str) -> int:
        """Return the index of a category's reference level.

        This is the agreed level, or else the first included level. The empty level is a last resort.
        """
        column = self.inputs[name]
        assert isinstance(column, Category), "only a category has levels"
        if column.reference is not None:
            return column.levels.index(column.reference)
        included = self.table.included_levels(name)
        for index in included:
            if column.levels[index]:
                return index
        return included[0]

    def values_of(self, name: str, parsed: Parsed) -> Floats:
        """Return a numeric input's values, clipped to the agreed range and with any agreed substitute for missing ones.

        For the input log(COLUMN), return the logarithms of those values, with NaN where a value is not positive.
        """
        source = self.source(name)
        column = self.table.columns[source]
        assert not isinstance(column, Category), "a category has no values"
        values = within_agreed_range(column, parsed[source])
        if source == name:
            return values
        return np.log(np.where(values > 0, values, np.nan))

    def lacks_logarithm(self, parsed: Parsed) -> NDArray[np.bool_]:
        """Return a mask of the rows in which an input log(COLUMN) is undefined, because the value is 0 or less."""
        is_undefined = np.zeros(count_parsed_rows(parsed), np.bool_)
        for name in self._list_log_inputs():
            is_undefined |= self.values_of(self.source(name), parsed) <= 0
        return is_undefined

    @property
    def required_columns(self) -> list[str]:
        """The columns whose values can make `complete_rows` leave out a row."""
        table = self.table
        # An input is required unless its setting `missing` says how to handle a missing value.
        inputs = [name for name, column in self.inputs.items() if getattr(column, "missing", None) is None]
        columns = {self.source(name) for name in [*inputs, *self._list_log_inputs()]}
        columns.update(table.non_negative)  # the survival time, the exposure and a Poisson count
        if table.survival and table.survival.group:
            columns.add(table.survival.group)
        return sorted(columns)

    def complete_rows(self, rows: Columns) -> Columns:
        """Return the rows that have every input, and a valid time, exposure or count."""
        keep = ~self.lacks_logarithm(rows.values)
        for name, column in self.inputs.items():
            if isinstance(column, Category):
                keep &= rows.values[name] < len(column.levels)  # an unlisted value has the index len(levels)
            elif column.missing is None:
                keep &= ~np.isnan(rows.values[self.source(name)])
        if self.table.exposure is not None:
            keep &= self.values_of(self.table.exposure, rows.values) > 0
        if self.table.survival is not None:
            keep &= rows.values[self.table.survival.time] >= 0
            group = self.table.survival.group
            # A row whose group is not a listed level is in no survival curve, but can still inform the coefficients.
            # A study without inputs has only curves, so it leaves the row out.
            if group and not self.inputs:
                keep &= rows.values[group] < len(getattr(self.table.columns[group], "levels", ()))
        if self.table.family == "poisson":
            keep &= rows.values[self.table.target] >= 0
        return rows if keep.all() else rows.take(keep)

    def matrix(self, state: State, parsed: Parsed) -> Floats:
        """Return the standardised terms, shape (n, terms).

        A missing number is replaced by its column's centre. Indicators are 0 or 1. If the rows have no site column,
        every site indicator is 1 / sites, which averages the sites' intercepts.
        """
        terms = self._multiply_factors(state, parsed, standardise=lambda _: _UNCHANGED)
        return np.ascontiguousarray(terms.T)

    def balanced_matrix(self, state: State, parsed: Parsed) -> Floats:
        """Return the terms, shape (terms, n), with indicators standardised as if all levels were equally frequent.

        With two levels, an indicator is then −1 or 1 instead of 0 or 1. `ClippedLearner` uses this matrix.
        """
        return self._multiply_factors(state, parsed, self._balanced_centre_and_scale)

    def from_balanced(self) -> Floats:
        """Return the matrix that converts coefficients for `balanced_matrix` to coefficients for `matrix`."""
        return self._expand_in_plain_terms(self._balanced_centre_and_scale)

    def to_own_units(self, state: State) -> Floats:
        """Return the matrix that converts standardised coefficients to coefficients per unit of each column."""
        scalings = self._read_scalings(state)

        def standardise(factor: Factor) -> tuple[float, float]:
            return scalings[factor.column] if factor.is_value else _UNCHANGED

        return self._expand_in_plain_terms(standardise)

    def _list_log_inputs(self) -> list[str]:
        """Return the inputs named log(COLUMN). They are the only inputs that are not columns of the table."""
        return [name for name in self.inputs if name not in self.table.columns]

    def _multiply_factors(self, state: State, parsed: Parsed, standardise: Standardise) -> Floats:
        """Return the terms, shape (terms, n). Numbers are standardised by the state before `standardise` applies."""
        standard_numbers = {}
        for name, (centre, scale) in self._read_scalings(state).items():
            with np.errstate(over="ignore"):
                values = (self.values_of(name, parsed) - centre) / scale
            standard_numbers[name] = np.clip(np.nan_to_num(values), -_LARGEST_VALUE, _LARGEST_VALUE)

        matrix = np.ones((len(self.terms), count_parsed_rows(parsed)))
        cells: NDArray[Any] | float
        for index, term in enumerate(self.terms):
            for factor in term:
                if factor.column == SITE and SITE not in parsed:
                    cells = 1 / len(self.sites)
                else:
                    cells = _evaluate_factor(factor, parsed, standard_numbers)
                centre, scale = standardise(factor)
                matrix[index] *= (cells - centre) / scale
        return matrix

    def _expand_in_plain_terms(self, standardise: Standardise) -> Floats:
        """Return the matrix whose columns write each standardised term as a linear combination of the plain terms.

        The *plain* terms are the terms before `standardise` is applied to their factors. For example, the column of
        (age − 50)/10 has 0.1 in the row of age, and −5 in the row of the intercept.
        """
        term_indices = {term: index for index, term in enumerate(self.terms)}
        transform = np.zeros((len(self.terms), len(self.terms)))
        for index, term in enumerate(self.terms):
            # `expansion` holds (plain term, weight) pairs. It starts as the constant 1, which is the intercept.
            expansion: list[tuple[Term, float]] = [(_INTERCEPT, 1.0)]
            for factor in term:  # (x − centre)/scale is the sum of x/scale and −centre/scale
                centre, scale = standardise(factor)
                with_factor = [((*part, factor), weight / scale) for part, weight in expansion]
                without_factor = [(part, -weight * centre / scale) for part, weight in expansion]
                expansion = with_factor + without_factor
            for part, weight in expansion:
                transform[term_indices[part], index] += weight
        return transform

    def _balanced_centre_and_scale(self, factor: Factor) -> tuple[float, float]:
        """Return an indicator's mean and standard deviation if all levels were equally frequent."""
        if factor.is_value:
            return _UNCHANGED
        if factor.is_missing:
            share = _MISSING_SHARE
        elif factor.column == SITE:
            share = 1 / len(self.sites)
        else:
            share = 1 / len(self.table.included_levels(factor.column))
        return share, math.sqrt(share * (1 - share))

    def _describe_input(self, name: str) -> Numeric | Category | Date:
        """Return an input's column settings. For log(COLUMN), the centre and scale are moved to the log scale."""
        column = self.table.columns[self.source(name)]
        is_logarithm = name not in self.table.columns
        if not is_logarithm or not isinstance(column, Numeric):
            return column
        if column.centre is None or not column.scale:
            return column
        # A centre of 0 or less has no logarithm, so the scale stands in as the typical value.
        centre = column.centre if column.centre > 0 else column.scale
        # The new scale is log(centre + scale) − log(centre).
        return column.model_copy(update={"centre": math.log(centre), "scale": math.log1p(column.scale / centre)})

    def _read_scalings(self, state: State) -> dict[str, tuple[float, float]]:
        """Return the centre and the scale of each of `numbers`."""
        fit = RegressionState(state)
        scales = np.maximum(fit.scales, _SMALLEST_SCALE)
        return {name: (centre, scale) for name, centre, scale in zip(self.numbers, fit.centres, scales, strict=True)}

    def factors_of(self, name: str) -> list[Factor]:
        """Return an input's factors: a number's value, or an indicator for each level except the reference."""
        column = self.inputs[name]
        if not isinstance(column, Category):
            return [Factor(name, _VALUE)]
        levels = self.table.included_levels(name)
        return [Factor(name, level) for level in levels if level != self.reference_of(name)]

    def _name_factor(self, factor: Factor) -> str:
        if factor.column == SITE:
            noun = "client" if "site" in self.inputs else "site"  # avoids a clash with an input that is named "site"
            return f"{noun}: {self.sites[factor.level]}"
        column = self.inputs.get(factor.column)
        if isinstance(column, Category):
            level = column.levels[factor.level] or "(empty)"
            return f"{factor.column}: {level}"
        if factor.is_value:
            return factor.column
        return f"{factor.column}: (missing)"


def count_parsed_rows(parsed: Parsed) -> int:
    """Return the common length of parsed columns."""
    any_column = next(iter(parsed.values()))
    return len(any_column)


def _evaluate_factor(factor: Factor, parsed: Parsed, standard_numbers: Mapping[str, Floats]) -> NDArray[Any]:
    if factor.is_value:
        return standard_numbers[factor.column]
    cells = parsed[factor.column]
    indicator: NDArray[Any] = np.isnan(cells) if factor.is_missing else cells == factor.level
    return indicator


def pack_symmetric(matrix: Floats) -> Floats:
    """Return a symmetric matrix's upper triangle as a vector.

    Off-diagonal elements are multiplied by √2, so that the vector's L2 norm equals the matrix's Frobenius norm.
    """
    rows, columns = np.triu_indices(len(matrix))
    return np.asarray(matrix[rows, columns] * np.where(rows == columns, 1.0, np.sqrt(2)))


def unpack_symmetric(packed: Floats, size: int) -> Floats:
    """Invert `pack_symmetric` for a matrix of shape (size, size)."""
    rows, columns = np.triu_indices(size)
    matrix = np.zeros((size, size))
    triangle = packed / np.where(rows == columns, 1.0, np.sqrt(2))
    matrix[rows, columns] = triangle
    matrix[columns, rows] = triangle
    return matrix


def packed_size(size: int) -> int:
    """Return the length of a packed symmetric matrix."""
    return size * (size + 1) // 2
