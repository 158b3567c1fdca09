"""Forecast the precision of a private baseline table ("Table 1") from its settings, before any budget is spent.

A *margin* is the half-width of the 95 % interval of the privacy noise.
"""

import math
from collections.abc import Iterator

from fedbucket.learners.results.intervals import Z
from fedbucket.learners.results.rounding import format_margin
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings, Table
from fedbucket.protocol.settings.tables.rules import count_range_rounds
from fedbucket.table_models.statistics.methods import choose_learner
from fedbucket.table_models.sums.forecast import Forecast
from fedbucket.table_models.sums.learner import study_of

_WIDE_POINTS = 10.0  # a wider margin, in percentage points, causes a warning
_WIDE_POINTS_IN_SMALL_GROUP = 2 * _WIDE_POINTS
_SMALL_GROUP = 0.1  # the assumed share of a small group, because the real sizes are not known beforehand
_FEW_COLUMNS = 3  # dropping columns is suggested only if the table has more columns than this


def forecast_margins(settings: FederationSettings) -> Forecast:
    """Return the expected margins of the percentages, as a warning if they are wide."""
    study = study_of(settings)
    if not study.is_private:
        return Forecast()
    table = study.table
    learner = choose_learner(study)
    # The margin of a count over all groups. Rows are counted in the last round, with that round's share of the budget.
    # `count_scale` converts the noise in that round's total to a number of rows.
    count_margin = Z * learner.count_scale * study.noise_at(learner.plan[-1].share)

    margin_points = {"overall": 100 * count_margin / study.rows}
    group_column = table.baseline.by if table.baseline else None
    # The overall count adds up one independently noised count per group, so it has √groups times the noise of each.
    # The groups may include an extra one for values that the schema does not list.
    overall_to_group_noise = math.sqrt(len(learner.groups))
    group_factor = 1.0  # the ratio of a group's margin to the overall margin
    if group_column is not None:
        # Assume that each of the column's k levels has 1/k of the rows, which multiplies a percentage's margin by k.
        level_count = len(table.included_levels(group_column))
        group_factor = level_count / overall_to_group_noise
        margin_points["in groups of equal size"] = margin_points["overall"] * group_factor
    if table.per_site:
        fewest_rows = min(entry.examples for entry in settings.client)
        # One site's count has 1 / √sites of the noise in a count over all sites. If there are groups, this is the
        # margin of one group within the site.
        overall_to_site_noise = math.sqrt(len(settings.client))
        site_margin = 100 * group_factor * count_margin / overall_to_site_noise / fewest_rows
        margin_points["at the smallest site"] = site_margin

    is_wide = max(margin_points.values()) > _WIDE_POINTS
    if group_column is not None:
        # A small group has the same noise as any other group, but its count is divided by fewer rows.
        small_group_margin = margin_points["overall"] / overall_to_group_noise / _SMALL_GROUP
        margin_points["in a group with a tenth of the rows"] = small_group_margin
        is_wide |= small_group_margin > _WIDE_POINTS_IN_SMALL_GROUP

    phrases = []
    for where, points in margin_points.items():
        capped_points = min(points, 100)
        phrases.append(f"±{format_margin(capped_points)} {where}")
    margins = ", ".join(phrases)
    caveat = ""
    if table.include:
        caveat = ", and more if the inclusion criteria leave fewer rows than declared"
    sentence = f"Expect margins, in percentage points, of about {margins}{caveat}."
    if not is_wide:
        return Forecast(sentence)
    remedy = f"Ways to narrow the margins: {'; '.join(_list_remedies(settings, table))}."
    return Forecast(notices=(Notice("excess-noise", sentence, remedy=remedy),))


def _list_remedies(settings: FederationSettings, table: Table) -> Iterator[str]:
    yield "twice the ε, which nearly halves them"
    if len(table.columns) > _FEW_COLUMNS:
        yield f"fewer than {len(table.columns)} columns"
    if count_range_rounds(table):  # the rounds that learn missing ranges use part of the budget
        yield "an agreed range for every numeric column"
    if table.per_site:
        yield "no results per site"
    elif len(settings.client) > 2 and settings.secure_aggregation is None:
        # Secure aggregation lets three or more sites share the noise, instead of each adding all of it.
        yield "secure aggregation"
    if table.baseline is not None and table.baseline.by:
        yield "no groups"
