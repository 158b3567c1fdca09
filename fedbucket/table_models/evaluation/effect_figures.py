"""Plot the effects of a model's columns, pairs of columns and sites, for a study's report.

An *effect* is the amount that is added to the model's score, such as the log-odds. A numeric or date column is drawn as
a curve. A categorical column gets one row of dots per *level*, that is, per category.

`effect.at` lists a column's levels, or the points of its curve. `effect.values[i][k]` is the effect of `at[i]` on score
k. Only a model of more than two classes has several scores.
"""

from collections.abc import Sequence
from datetime import date
from itertools import chain

from fedbucket.learners.prediction.hidden_ranges import is_hidden
from fedbucket.learners.results.exhibits import Axis, DotPlot, Figure, HeatMap, LinePlot, Mark, Point, Series
from fedbucket.learners.results.level_order import order_levels
from fedbucket.learners.results.names import Names
from fedbucket.learners.results.rounding import format_significant
from fedbucket.protocol.settings import Table
from fedbucket.table_models.evaluation.column_effects import Effect, PairEffect, SiteEffect

_LEADING_COLUMNS = 6  # the columns in the main figure; the rest go into the report's details
_MAX_LEVELS = 16
_LEADING_PAIRS = 4
_MIN_SITE_LIMIT = 0.25  # the axis of site effects in log-odds or log rates reaches at least this far either way
_ABOVE_ZERO = "above 0"  # all that a model knows of a value if the noise hides its column's range
_PAIRS_NOTE = (
    "Orange raises the prediction and blue lowers it, on one scale for all pairs. Numbers are shown at evenly spaced "
    "quantiles, and categories at their most frequent levels. Where two columns are correlated, some cells have no "
    "rows and mean nothing. Faint patterns may be noise."
)
_SITES_NOTE = (
    "The effects are adjusted for the inputs, and shrunk towards 0 as far as they are uncertain. They include "
    "differences in recording and in whatever the inputs miss, and do not rank the sites."
)
_EFFECTS_NOTE = (
    "The most important column comes first, and all share one scale. Importance is the standard deviation of the "
    "effect over the training rows. Curves leave out sparse tails. Effects are associations, not causes: correlated "
    "columns share them, and small ones may be noise."
)


def present_effects(effects: Sequence[Effect], table: Table, names: Names) -> tuple[list[Figure], list[Figure]]:
    """Return the figures for the main report and for its details. Each list has at most one figure.

    The main figure shows the most important columns, and the other figure shows the rest.
    """
    if not effects:
        return [], []
    values = _list_plotted_values(effects)
    axis = Axis(limits=(min(values), max(values)), reference=0.0)
    plots = [_plot_effect(effect, axis, table, names) for effect in effects]
    caption = f"What each column adds to {_describe_score(table, names)}, compared with an average {names.noun}"
    leading = [Figure("effects", caption, tuple(plots[:_LEADING_COLUMNS]), (_EFFECTS_NOTE,))]
    if len(plots) <= _LEADING_COLUMNS:
        return leading, []
    remaining = Figure("smaller-effects", "Effects of the less important columns", tuple(plots[_LEADING_COLUMNS:]))
    return leading, [remaining]


def present_pairs(pairs: Sequence[PairEffect], table: Table, names: Names) -> tuple[list[Figure], list[Figure]]:
    """Return the figures for the main report and for its details. Each list has at most one figure.

    The main figure shows the most important interactions, and the other figure shows the rest.
    """
    if not pairs:
        return [], []
    rows = chain.from_iterable(pair.values for pair in pairs)
    effects = chain.from_iterable(rows)
    largest_effect = max(abs(effect) for effect in effects)
    colour_limit = largest_effect or 1.0  # the colour scale needs a range even if every effect is 0
    plots = tuple(_plot_pair(pair, colour_limit, table, names) for pair in pairs)
    caption = f"What each pair of columns adds to {_describe_score(table, names)}, beyond their own effects"
    leading = [Figure("interactions", caption, plots[:_LEADING_PAIRS], (_PAIRS_NOTE,))]
    if len(plots) <= _LEADING_PAIRS:
        return leading, []
    return leading, [Figure("smaller-interactions", "The less important pairs", plots[_LEADING_PAIRS:])]


def present_sites(
    effects: Sequence[SiteEffect], table: Table, names: Names, column_effects: Sequence[Effect] = ()
) -> list[Figure]:
    """Return a list with the figure of the site effects. It is empty for a model without site effects.

    The axis covers `column_effects` too, so that a small difference between sites looks small.
    """
    if not effects:
        return []
    values = _list_plotted_values(column_effects)
    values += chain.from_iterable(effect.values for effect in effects)
    if table.classes or table.has_log_link:
        values += [-_MIN_SITE_LIMIT, _MIN_SITE_LIMIT]
    axis = Axis(limits=(min(values), max(values)), reference=0.0)
    score_names = _name_scores(table, names)
    rows = tuple((effect.site, tuple(map(Mark, effect.values))) for effect in effects)
    caption = f"What each site adds to {_describe_score(table, names)}, compared with the average site"
    plot = DotPlot("Effect of the site", axis, score_names, rows)
    return [Figure("site-effects", caption, (plot,), (_SITES_NOTE,))]


def _list_plotted_values(effects: Sequence[Effect]) -> list[float]:
    """Return the values that an axis of these effects must cover, including 0."""
    values = [0.0]
    for effect in effects:
        values += chain.from_iterable(effect.values)
        if effect.kind == "category" and effect.otherwise:  # the effect of an unlisted category is plotted too
            values += effect.otherwise
    return values


def _plot_pair(pair: PairEffect, colour_limit: float, table: Table, names: Names) -> HeatMap:
    pair = _order_pair(pair, table)
    first, second = pair.columns
    first_points, second_points = pair.at  # the values of each column at which the effect is given
    first_labels = _label_points(first, table, first_points, names)
    second_labels = _label_points(second, table, second_points, names)
    first_axis = names.with_unit(first)
    second_axis = names.with_unit(second)
    title = f"{names.label(first)} with {names.phrase(second)} (importance {format_significant(pair.importance, 2)})"

    # The column with the longer labels goes on the y axis, which has more room.
    if len("".join(second_labels)) > len("".join(first_labels)):
        transposed = tuple(zip(*pair.values, strict=True))
        return HeatMap(
            title,
            x_label=first_axis,
            y_label=second_axis,
            columns=first_labels,
            rows=second_labels,
            values=transposed,
            limit=colour_limit,
        )
    return HeatMap(
        title,
        x_label=second_axis,
        y_label=first_axis,
        columns=second_labels,
        rows=first_labels,
        values=pair.values,
        limit=colour_limit,
    )


def _order_pair(pair: PairEffect, table: Table) -> PairEffect:
    """Return the pair with its levels in their natural order, where they have one."""
    orders = []
    for name, points in zip(pair.columns, pair.at, strict=True):
        texts = list(map(str, points))
        natural = order_levels(texts) if table.columns[name].kind == "category" else None
        orders.append([texts.index(text) for text in natural or texts])
    at = tuple(tuple(points[index] for index in order) for points, order in zip(pair.at, orders, strict=True))
    rows, columns = orders
    values = tuple(tuple(pair.values[row][column] for column in columns) for row in rows)
    return pair.model_copy(update={"at": at, "values": values})


def _has_hidden_range(points: Sequence[str | float]) -> bool:
    return is_hidden(float(points[0]), float(points[-1]))


def _label_points(name: str, table: Table, points: Sequence[str | float], names: Names) -> tuple[str, ...]:
    kind = table.columns[name].kind
    if kind == "category":
        return tuple(names.level(name, str(level)) for level in points)
    if _has_hidden_range(points):
        return tuple(_ABOVE_ZERO if point else "0" for point in points)
    if kind == "date":
        # The points are day numbers. `date.fromordinal` would fail on one outside the years 1 to 9999.
        first_day = date.min.toordinal()
        last_day = date.max.toordinal()
        valid_days = [min(max(int(day), first_day), last_day) for day in points]
        return tuple(date.fromordinal(day).isoformat() for day in valid_days)
    return tuple(f"{point:.10g}".replace("-", "\N{MINUS SIGN}") for point in points)


def _name_scores(table: Table, names: Names) -> tuple[str, ...]:
    """Return a name for each of the model's scores. A multiclass model has one per class, and any other has one."""
    if len(table.classes) > 2:
        return tuple(names.level(table.target, level) for level in table.classes)
    return ("effect",)


def _describe_score(table: Table, names: Names) -> str:
    if len(table.classes) > 2:
        return f"the logit of each class of {names.phrase(table.target)}"
    if table.classes:
        return f"the log-odds of {names.condition(table.target, table.classes[1])}"
    if table.has_log_link:
        return f"the logarithm of the predicted {names.phrase(table.target)}"
    return f"the predicted {names.phrase(table.target)}"


def _plot_effect(effect: Effect, axis: Axis, table: Table, names: Names) -> LinePlot | DotPlot:
    """Plot one column's effect: a dot per level of a category, or a curve for a number or date."""
    score_names = _name_scores(table, names)
    remark = f"importance {format_significant(effect.importance, 2)}"
    # With `missing = "column"`, a missing value has its own effect, which is `effect.otherwise`.
    if effect.otherwise and getattr(table.columns[effect.column], "missing", None) == "column":
        if_missing = ", ".join(format_significant(value, 2) for value in effect.otherwise)
        remark += f"; if missing: {if_missing}"
    if len(effect.at) > _MAX_LEVELS and effect.kind == "category":
        remark += f"; {len(effect.at) - _MAX_LEVELS} smaller effects not shown"
    title = f"Effect of {names.phrase(effect.column)} ({remark})"
    if effect.kind == "category":
        return DotPlot(title, axis, score_names, _list_levels(effect, names))
    if _has_hidden_range(effect.at):
        ends = {"0": effect.values[0], _ABOVE_ZERO: effect.values[-1]}
        return DotPlot(title, axis, score_names, tuple((label, tuple(map(Mark, row))) for label, row in ends.items()))

    positions = [float(x) for x in effect.at]
    series = []
    for index, name in enumerate(score_names):
        points = tuple(Point(x, row[index]) for x, row in zip(positions, effect.values, strict=True))
        series.append(Series(name, points))
    x_axis = Axis(names.with_unit(effect.column), "date" if effect.kind == "date" else "linear")
    return LinePlot(title, x_axis, axis, tuple(series))


def _list_levels(effect: Effect, names: Names) -> tuple[tuple[str, tuple[Mark, ...]], ...]:
    """Return a label and marks for each of the levels with the largest absolute effects.

    Two levels, and ordered ones, keep their order, so that opposite effects look opposite. Other levels are in
    descending order of their effect. With several scores, the effect on the last score decides.
    """
    values_by_level = dict(zip(map(str, effect.at), effect.values, strict=True))
    by_size = sorted(values_by_level, key=lambda level: -max(map(abs, values_by_level[level])))
    by_last_score = sorted(values_by_level, key=lambda level: -values_by_level[level][-1])
    levels = order_levels(list(values_by_level)) or by_last_score
    shown_levels = set(by_size[:_MAX_LEVELS])
    rows = [(names.level(effect.column, level), values_by_level[level]) for level in levels if level in shown_levels]
    if effect.otherwise:
        rows.append(("(any other)", effect.otherwise))
    return tuple((level, tuple(map(Mark, values))) for level, values in rows)
