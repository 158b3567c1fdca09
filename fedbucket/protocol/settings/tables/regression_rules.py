"""Check the settings, and count the rounds, of `table.model = "glm"` and `"survival"`.

A *private* fit uses differential privacy, and an *exact* fit adds no noise.
"""

from __future__ import annotations

from collections.abc import Iterator

from fedbucket.protocol.settings.federation_fields import FederationFields
from fedbucket.protocol.settings.tables.columns import Category, Numeric
from fedbucket.protocol.settings.tables.model_entry import RANGE_ROUNDS
from fedbucket.protocol.settings.tables.model_rules import ModelRules
from fedbucket.protocol.settings.tables.regression import (
    AUTO,
    MIN_PRIVATE_ROUNDS,
    WITHHOLDING_VERSION,
    Glm,
    Regression,
    source_column,
)
from fedbucket.protocol.settings.tables.table import Table
from fedbucket.wording import join_first_few

_MAX_LISTED_LEVELS = 8

MOMENT_ROUNDS = 2  # an exact fit first computes the means, and then the variances
_TOTALS_ROUNDS = 1  # a private fit has one extra round for totals, such as the number of rows
_CURVE_ROUNDS = 1  # a survival model counts the events for its curves in one round


class RegressionRules(ModelRules):
    """The rules and rounds that generalised linear models and survival models share."""

    def count_range_rounds(self, table: Table) -> int:
        inputs_without_scale = table.unscaled  # the range rounds estimate their centres and scales
        return RANGE_ROUNDS if inputs_without_scale else 0

    def count_extra_rounds(self, table: Table, is_private: bool) -> int:
        if is_private:
            level_rounds = 1 if table.has_level_round else 0
            return self.count_range_rounds(table) + _TOTALS_ROUNDS + level_rounds
        return MOMENT_ROUNDS

    def find_study_conflicts(self, settings: FederationFields, table: Table) -> Iterator[str]:
        # `AUTO` is a draft's placeholder for the ids of all sites. It must have been replaced by now.
        sites = table.regression.site_effects
        setting = f"table.{table.model}.site_effects"
        differs_from_roster = bool(sites) and sorted(sites) != settings.roster
        if sites and table.survival and not settings.uses_dp:
            yield f"{setting}: without privacy, Cox's model is stratified by site already: remove it"
        elif sites == AUTO or differs_from_roster:
            yield f"{setting}: expected the id of every site ({', '.join(settings.roster)}), the reference first"
        if settings.uses_dp:
            yield from _find_privacy_conflicts(settings, table)


class GlmRules(RegressionRules):
    """A generalised linear model."""

    def find_section_conflicts(self, table: Table) -> Iterator[str]:
        glm = table.glm
        assert glm is not None, "the table has this section"
        if not table.features:
            yield "table.glm.inputs: expected at least one input"
        yield from _find_term_conflicts(table, glm, "glm")
        yield from _find_family_conflicts(table, glm)


class SurvivalRules(RegressionRules):
    """A survival model. Without inputs it has one round, which counts the events for its curves."""

    def fixed_rounds(self, table: Table) -> int | None:
        return _CURVE_ROUNDS if table.has_only_curves else None

    def count_extra_rounds(self, table: Table, is_private: bool) -> int:
        if table.has_only_curves:
            return 0
        return super().count_extra_rounds(table, is_private) + _CURVE_ROUNDS

    def find_section_conflicts(self, table: Table) -> Iterator[str]:
        """Yield each mistake in `[table.survival]`: its inputs, time, event, grid, horizon and group."""
        survival = table.survival
        assert survival is not None, "the table has this section"
        if not table.features and survival.inputs is None:
            yield "table.survival.inputs: is missing: for survival curves alone, set inputs = []"
        yield from _find_term_conflicts(table, survival, "survival")
        if survival.site_effects and not _list_inputs(table, survival):
            yield "table.survival.site_effects: needs an input, because survival curves are not adjusted for site"
        if not isinstance(table.columns.get(survival.time), Numeric):
            yield f"table.survival.time: expected a numeric column, got {survival.time!r}"
        if len(table.classes) != 2 or survival.event not in table.classes:
            yield f"table.survival.event: expected one of two levels of {table.target!r}, got {survival.event!r}"
        if list(survival.grid) != sorted(set(survival.grid)):
            yield "table.survival.grid: expected increasing times"
        if survival.horizon not in (None, *survival.grid):
            yield f"table.survival.horizon: expected one of the times of the grid, got {survival.horizon:g}"
        group = survival.group
        if group is None:
            return
        if group == table.target or not isinstance(table.columns.get(group), Category):
            yield f"table.survival.group: expected a category other than the target, got {group!r}"


def _list_inputs(table: Table, section: Regression) -> set[str]:
    if section.inputs is None:
        return table.features.keys() - {table.exposure}
    return set(section.inputs)


def _find_term_conflicts(table: Table, section: Regression, model: str) -> Iterator[str]:
    """Yield each mistake in a regression's inputs and interactions. `model` is "glm" or "survival"."""
    if table.version == 1:
        yield f'table.version: "{model}" needs version 2'
    for mistake in section.contradictions():
        yield f"table.{model}.{mistake}"
    inputs = _list_inputs(table, section)
    # A study of statistics or counts may keep a regression's section, but its per-site results are not estimates.
    if table.per_site and table.is_regression:
        yield from _find_per_site_conflicts(section, inputs, model)
    for name in sorted(inputs):
        source = source_column(name, table.columns)
        is_logarithm = source != name  # `name` is "log(SOURCE)"
        is_exposure = name == table.exposure and not is_logarithm  # the exposure cannot be an input, but its log can
        if source not in table.features or is_exposure:
            yield f"table.{model}.inputs: expected names of [table.columns] other than the outcome's, got {name!r}"
        elif is_logarithm and not isinstance(table.columns[source], Numeric):
            yield f"table.{model}.inputs: {name} expects a numeric column, which {source!r} is not"
    if section.main_input is not None and section.main_input not in inputs:
        expected = ", ".join(sorted(inputs)) or "there is none"
        yield f"table.{model}.main_input: expected one of the inputs ({expected}), got {section.main_input!r}"
    yield from _find_unknown_site_level(table, section, model)
    pairs = [frozenset(pair) for pair in section.interactions]  # an input paired with itself gives a set of one
    if not all(len(pair) == 2 and pair.issubset(inputs) for pair in pairs):
        yield f"table.{model}.interactions: expected pairs of two different inputs"
    elif len(set(pairs)) < len(pairs):
        yield f"table.{model}.interactions: expected every pair once"


def _find_unknown_site_level(table: Table, section: Regression, model: str) -> Iterator[str]:
    for setting, names in (("site_level", section.site_level), ("nearly_site_level", section.nearly_site_level)):
        for name in names:
            if name not in table.columns:
                yield f"table.{model}.{setting}: expected names of [table.columns], got {name!r}"


def _find_per_site_conflicts(section: Regression, inputs: set[str], model: str) -> Iterator[str]:
    # Older versions fail on collinear terms, instead of only withholding their estimates.
    if section.version < WITHHOLDING_VERSION:
        yield f"table.{model}.version: per-site estimates need version = {WITHHOLDING_VERSION}"
    if section.main_input is None and len(inputs) != 1:
        yield f"table.{model}.main_input: is missing: per-site estimates are those of the main input"
    if any(section.main_input in pair for pair in section.interactions):
        yield f"table.{model}.interactions: per-site estimates need a main input without an interaction"


def _find_family_conflicts(table: Table, glm: Glm) -> Iterator[str]:
    if glm.family == "binomial":
        is_valid_target = len(table.classes) == 2
        expected = "a target with two levels"
    else:
        is_valid_target = not table.classes
        expected = "a numeric target"
    target = table.columns[table.target]
    if glm.family == "binomial" and isinstance(target, Category) and len(target.levels) > 2:
        levels = join_first_few([repr(target.describe_level(level)) for level in target.levels], _MAX_LISTED_LEVELS)
        yield (
            f'table.glm.family: "binomial" expects {expected}, and {table.target!r} has {levels}. If one stands for '
            "no answer, declare it as missing in the codebook or in the file, or empty its cells"
        )
    elif not is_valid_target:
        yield f'table.glm.family: "{glm.family}" expects {expected}, which {table.target!r} is not'
    if glm.exposure is not None and glm.family != "poisson":
        yield 'table.glm.exposure: needs family = "poisson"'
    elif glm.exposure is not None and not isinstance(table.features.get(glm.exposure), Numeric):
        yield f"table.glm.exposure: expected a numeric column other than the target, got {glm.exposure!r}"


def _find_privacy_conflicts(settings: FederationFields, table: Table) -> Iterator[str]:
    """Yield each setting that a regression cannot have under differential privacy."""
    if table.per_site:
        yield 'table.per_site: the estimates of a regression are per site only with privacy.mechanism = "none"'
    if settings.rounds < MIN_PRIVATE_ROUNDS and not table.has_only_curves:
        yield f"rounds: a private regression needs at least {MIN_PRIVATE_ROUNDS}, got {settings.rounds}"
    if table.person is not None and not settings.protects_persons:
        yield (
            'privacy.unit: expected "person" with table.person. Otherwise the confidence intervals would treat a '
            "person's rows as independent"
        )
    target = table.columns.get(table.target)
    if not isinstance(target, Numeric):
        return
    if not _has_usable_range(target, table):
        yield (
            f"table.columns.{table.target}.range: differential privacy needs an agreed bound on the response, such as "
            "range = [0, 30]. Choose it wide enough: values beyond it are clipped, which biases the estimates"
        )


def _has_usable_range(target: Numeric, table: Table) -> bool:
    """Return whether the response has an agreed range. The range of a count must also extend above 0."""
    if target.range is None:
        return False
    if table.family != "poisson":
        return True
    _, largest_count = target.range
    return largest_count > 0
