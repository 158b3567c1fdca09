"""A regression's terms as a journal prints them, with grouped levels and a forest plot.

A *term* has one coefficient, and is a tuple of *factors*: one for a main effect, and two for an interaction. A factor
is a numeric input's value, or the indicator of a level, a site or a missing value.

A numeric input's effect is stated per *step*: a change of the input by a round amount, such as 10 years. The step
follows from the input's *spread*, the typical distance of its values from their centre.
"""

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from fedbucket.learners.results.exhibits import CI, Axis, Mark, Row, Table
from fedbucket.learners.results.intervals import Estimate, estimate_from_bounds
from fedbucket.learners.results.names import Names
from fedbucket.learners.results.rounding import (
    NOT_GIVEN,
    WITHHELD,
    decimals_for,
    format_estimate,
    format_number,
    format_p,
    format_ratio,
    format_significant,
)
from fedbucket.protocol.settings import Category, Date, Numeric
from fedbucket.table_models.regression.coefficients import Coefficient, Estimates
from fedbucket.table_models.regression.design import SITE, Design, Factor, Term
from fedbucket.wording import capitalize_first

_DAYS_PER_YEAR = 365.25
_DAYS_PER_QUARTER = _DAYS_PER_YEAR / 4
_DAYS_PER_WEEK = 7.0
# An input whose spread lies between these limits has a step of 1.
_SMALL_SPREAD = 0.1
_LARGE_SPREAD = 5
_LARGEST_LOG = 700.0  # its exponential is still a finite float


class EffectUnit(NamedTuple):
    """The step for which a numeric input's effect is stated, such as `EffectUnit(10.0, "per 10 years")`."""

    size: float
    words: str


@dataclass(frozen=True)
class TermTable:
    """The estimates of one study, by the terms of its design."""

    design: Design
    estimates: Estimates
    names: Names

    @property
    def measure(self) -> str:
        """The name of each term's effect measure: a ratio, or a difference in the mean."""
        return self.estimates.ratio or "difference"

    @property
    def axis(self) -> Axis:
        """The axis of a forest plot."""
        if self.estimates.ratio:
            return Axis(capitalize_first(self.measure), "log", reference=1.0)
        return Axis(capitalize_first(self.measure), "linear", reference=0.0)

    @property
    def is_stratified(self) -> bool:
        """Whether this is a Cox model without differential privacy, in which each site has its own baseline hazard."""
        return self.design.table.survival is not None and not self.names.settings.uses_dp

    @cached_property
    def coefficients(self) -> dict[Term, Coefficient]:
        """The coefficient of each term that has one, except the intercept."""
        remaining = list(self.estimates.coefficients)
        by_term = {}
        # Match terms and coefficients by their common order, because two terms may have the same name.
        # Some terms have no coefficient, such as one that the data cannot estimate.
        for term in self.design.terms:
            if remaining and remaining[0].term == self.design.name_term(term):
                by_term[term] = remaining.pop(0)
        by_term.pop((), None)  # the intercept is the term without factors
        return by_term

    def main_effects(self, name: str) -> list[Term]:
        """Return the terms of an input's value or levels, without interactions and the indicator of a missing value."""
        return [(factor,) for factor in self.design.factors_of(name) if (factor,) in self.coefficients]

    def effect(self, term: Term) -> Estimate | None:
        """Return a term's ratio or difference per step; None if its interval is withheld."""
        coefficient = self.coefficients[term]
        if coefficient.estimate is None or coefficient.low is None or coefficient.high is None:
            return None
        return self.per_step(term, estimate_from_bounds(coefficient.estimate, coefficient.low, coefficient.high))

    def per_step(self, term: Term, coefficient: Estimate) -> Estimate:
        """Convert a term's coefficient per unit to its ratio or difference per step."""
        size = math.prod(self.step(factor.column).size for factor in term if factor.is_value)
        figures = [size * figure for figure in (coefficient.value, *coefficient.ends)]
        if self.estimates.ratio:
            figures = [math.exp(min(figure, _LARGEST_LOG)) for figure in figures]
        return estimate_from_bounds(*figures)

    def format_effect(self, effect: Estimate, interval_name: str = "") -> str:
        """Return an effect with its interval."""
        if self.estimates.ratio:
            return format_ratio(effect, interval_name)
        return format_estimate(effect, interval_name)

    def step(self, name: str) -> EffectUnit:
        """Return a round step for a numeric input: 1 unless its values typically differ by much more or much less."""
        if name != self.design.source(name):  # the input is the logarithm of a column
            return EffectUnit(math.log(2), "per doubling")
        spread = self.estimates.spreads.get(name, 1.0)
        column = self.design.inputs[name]
        if isinstance(column, Numeric) and column.centre == 0 and column.scale == 1:
            # This is how `fedbucket new` declares a rare 0/1 input. Its spread is small, but it can only change by 1.
            spread = max(spread, 1.0)
        if isinstance(column, Date):
            if spread > _DAYS_PER_QUARTER:
                return EffectUnit(_DAYS_PER_YEAR, "per year")
            return EffectUnit(_DAYS_PER_WEEK, "per week")
        if _SMALL_SPREAD <= spread < _LARGE_SPREAD:
            size = 1.0
        else:
            size = _round_down_to_power_of_ten(2 * spread)  # a spread of 7 gives 10, and 0.03 gives 0.01
        amount = format_number(size, decimals_for(size))
        unit = self.names.unit(name)
        if unit is None:
            return EffectUnit(size, "per unit" if size == 1 else f"per {amount} units")
        if size == 1 and unit in ("seconds", "minutes", "hours", "days", "weeks", "months", "years"):
            return EffectUnit(size, f"per {unit.removesuffix('s')}")
        return EffectUnit(size, f"per {amount} {unit}")

    def reference(self, name: str) -> str:
        """Return the reference level of a category, or the reference site."""
        if name == SITE:
            return self.design.sites[0]
        return self.level(Factor(name, self.design.reference_of(name)))

    def level(self, factor: Factor) -> str:
        """Return the level or the site that a factor indicates."""
        if factor.column == SITE:
            return self.design.sites[factor.level]
        column = self.design.inputs[factor.column]
        assert isinstance(column, Category), "only a category has levels"
        return self.names.level(factor.column, column.levels[factor.level])

    def label_terms(self) -> dict[str, str]:
        """Return the labels of the codes in each coefficient's name, for those that have any."""
        labels = {}
        for term, coefficient in self.coefficients.items():
            coded = [factor for factor in term if self._has_labels(factor.column)]
            if coded:
                labels[coefficient.term] = ", ".join(map(self.level, coded))
        return labels

    def _has_labels(self, name: str) -> bool:
        column = self.design.inputs.get(name)
        return isinstance(column, Category) and bool(column.level_labels)

    def tabulate(self, caption: str, notes: tuple[str, ...], main: str | None) -> Table:
        """Return the table with its forest plot. The input `main` comes first, or else the largest effect."""
        inputs = [name for name in self.design.inputs if name == main]
        inputs += [name for name in self.design.inputs if name != main]
        if main is None:
            inputs.sort(key=self._measure_largest_effect, reverse=True)
        rows: list[Row] = []
        for name in inputs:
            rows += self._list_rows(name, self.main_effects(name), is_main=name == main)
        # Next come the interactions and the indicators of missing values, and last the sites.
        for term in self.coefficients:
            is_interaction = len(term) > 1
            if is_interaction or term[0].is_missing:
                label = " × ".join(map(self.name_factor, term))
                rows.append(self._make_row(label, term))
        site_terms = [term for term in self.coefficients if self.design.is_site_effect(term)]
        rows += self._list_rows(SITE, site_terms, is_main=False)

        head = ("Characteristic", f"{capitalize_first(self.measure)} ({CI})", "p")
        table_name = self.measure.replace(" ", "-") + "s"
        return Table(table_name, caption, head, tuple(rows), notes, self.axis)

    def _measure_largest_effect(self, name: str) -> float:
        """Return the size of an input's largest effect per step, on the scale of the link; 0 if all are withheld."""
        sizes = [0.0]
        for term in self.main_effects(name):
            if self.effect(term) is not None:
                step = self.step(name).size if term[0].is_value else 1.0
                sizes.append(step * abs(self.coefficients[term].estimate or 0.0))
        return max(sizes)

    def _list_rows(self, name: str, terms: list[Term], is_main: bool) -> Iterator[Row]:
        """Yield an input's rows: one row for a single term, or else a heading, the reference and a row per level."""
        if len(terms) == 1:
            (term,) = terms
            yield self._make_row(self.name_main_effect(term), term, is_strong=is_main)
        elif terms:
            no_effect = 1.0 if self.estimates.ratio else 0.0
            yield Row(self._label(name) + self.state_condition(terms[0]), is_strong=is_main)
            cells = (f"{no_effect:g} (reference)", "")
            yield Row(self.reference(name), cells, Mark(no_effect, is_reference=True), is_indented=True)
            for term in terms:
                yield self._make_row(self.level(term[0]), term, full_label=self.name_main_effect(term))

    def _make_row(self, label: str, term: Term, is_strong: bool = False, full_label: str | None = None) -> Row:
        """Return a term's row. A level under a heading is indented, and has a `full_label` that names its input too."""
        effect = self.effect(term)
        p_value = self.coefficients[term].p_value
        if effect is None:
            cells = (WITHHELD, NOT_GIVEN)
            mark = None
        else:
            cells = (self.format_effect(effect), NOT_GIVEN if p_value is None else format_p(p_value))
            mark = Mark(effect.value, *effect.ends)
        return Row(
            label,
            cells,
            mark,
            is_indented=full_label is not None,
            is_strong=is_strong,
            full_label=full_label,
            rank=self._ranks[term],
            noun="site effect" if self.design.is_site_effect(term) else "term",
        )

    @cached_property
    def _ranks(self) -> dict[Term, int]:
        """Each term's `Row.rank`: the main input's strongest term, all other terms by |z|, and then the sites."""
        terms = sorted(self.coefficients, key=self._measure_evidence, reverse=True)
        terms.sort(key=self.design.is_site_effect)
        main = self.design.main_input
        main_effects = self.main_effects(main) if main else []
        if main_effects:
            leading = max(main_effects, key=self._measure_evidence)
            terms.sort(key=lambda term: term != leading)
        return {term: rank for rank, term in enumerate(terms)}

    def _measure_evidence(self, term: Term) -> float:
        """Return the absolute value of a term's z statistic; 0 if its interval is withheld."""
        coefficient = self.coefficients[term]
        if coefficient.estimate is None or not coefficient.standard_error:
            return 0.0
        return abs(coefficient.estimate) / coefficient.standard_error

    def _label(self, name: str) -> str:
        if name == SITE:
            return "Site"
        return self.names.label(self.design.source(name))

    def state_condition(self, term: Term) -> str:
        """Return the ending ", at age = 0" for a main effect that an interaction makes conditional, or else ""."""
        conditions = [self.names.condition(*condition) for condition in self.design.list_conditions(term)]
        return f", at {' and '.join(conditions)}" if conditions else ""

    def name_main_effect(self, term: Term) -> str:
        """Return a main effect's label: "Arm, drug vs placebo, at age = 0"."""
        return self.name_factor(term[0]) + self.state_condition(term)

    def name_factor(self, factor: Factor) -> str:
        """Return a factor with its step or its reference: "Age, per 10 years"."""
        label = self._label(factor.column)
        if factor.is_missing:
            return f"{label}, missing"
        if factor.is_value:
            return f"{label}, {self.step(factor.column).words}"
        return f"{label}, {self.level(factor)} vs {self.reference(factor.column)}"


def _round_down_to_power_of_ten(number: float) -> float:
    decimals = decimals_for(number)  # the decimal place of the leading digit: 2 for 0.04, and −1 for 70
    return 10.0**-decimals


def tabulate_coefficients(
    estimates: Estimates, notes: tuple[str, ...], labels: Mapping[str, str] | None = None
) -> Table:
    """Return every coefficient per unit and on the scale of the link, with the intercept and any terms' `labels`."""
    head: tuple[str, ...] = ("Term", "Coefficient", "Standard error", CI, "p")
    if estimates.ratio:
        head += (f"{capitalize_first(estimates.ratio)} ({CI})",)
    rows = []
    for coefficient in estimates.coefficients:
        *cells, ratio = _format_coefficient(coefficient)
        if estimates.ratio:
            cells.append(ratio)
        condition = f", at {coefficient.applies_at}" if coefficient.applies_at else ""
        label = f" ({labels[coefficient.term]})" if labels and coefficient.term in labels else ""
        rows.append(Row(coefficient.term + label + condition, tuple(cells)))
    return Table("coefficients", "Coefficients per unit", head, tuple(rows), notes)


def _format_coefficient(row: Coefficient) -> tuple[str, ...]:
    """Return the cells for the estimate, the standard error, the interval, the p-value and the ratio."""

    def format_cell(value: float | None) -> str:
        if value is None:
            return NOT_GIVEN
        return format_significant(value, 4)

    if row.low is None:
        return format_cell(row.estimate), NOT_GIVEN, WITHHELD, NOT_GIVEN, NOT_GIVEN
    p_value = NOT_GIVEN if row.p_value is None else format_p(row.p_value)
    ratio = NOT_GIVEN
    if row.ratio is not None:
        ratio = f"{format_cell(row.ratio)} ({format_cell(row.ratio_low)} to {format_cell(row.ratio_high)})"
    interval = f"{format_cell(row.low)} to {format_cell(row.high)}"
    return format_cell(row.estimate), format_cell(row.standard_error), interval, p_value, ratio
