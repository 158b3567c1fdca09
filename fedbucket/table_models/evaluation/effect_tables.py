"""Tabulate the effects of a model's columns, pairs of columns and sites, for export.

An *effect* is the amount that is added to a score of the model, such as the log-odds. A model of more than two classes
has one score per class, and any other model has a single score.
"""

from collections.abc import Iterator, Sequence
from typing import Any

from fedbucket.learners.prediction.input_check import format_value
from fedbucket.learners.results.stored_tables import DataTable
from fedbucket.protocol.settings import Table
from fedbucket.table_models.evaluation.column_effects import Effect, PairEffect, SiteEffect


def tabulate_effects(
    table: Table, effects: Sequence[Effect], pairs: Sequence[PairEffect], sites: Sequence[SiteEffect]
) -> list[DataTable]:
    """Return the tables "importance", "effects", "pair-effects" and "site-effects", omitting empty tables."""
    importances = [(effect.column, effect.importance) for effect in effects]
    by_column = [row for effect in effects for row in _list_effect_rows(table, effect)]
    by_pair = [row for pair in pairs for row in _list_pair_rows(table, pair)]
    by_site = []
    for site in sites:
        by_site += [(site.site, *cells) for cells in _list_score_cells(table, site.values)]
    effect_columns = ("outcome", "effect", "scale")
    tables = [
        DataTable("importance", ("column", "importance"), importances),
        DataTable("effects", ("column", "value", "level", *effect_columns), by_column),
        DataTable("pair-effects", ("first", "first_at", "second", "second_at", *effect_columns), by_pair),
        DataTable("site-effects", ("site", *effect_columns), by_site),
    ]
    return [data for data in tables if data.rows]


def _list_effect_rows(table: Table, effect: Effect) -> Iterator[tuple[Any, ...]]:
    """Yield one column's rows of the table "effects": one per score and per category or point of the curve.

    A numeric point goes into the table's column `value`, and a category or a date into `level`.
    """
    formatted_points = [_format_point(table, effect.column, point) for point in effect.at]
    points = list(zip(formatted_points, effect.values, strict=True))
    # `effect.otherwise` is the effect of an unlisted category, or of a missing number.
    if effect.otherwise and effect.kind == "category":
        points.append(("(any other)", effect.otherwise))
    elif effect.otherwise and any(effect.otherwise):  # all 0 if no effect was fitted for missing values
        points.append(("(missing)", effect.otherwise))
    for point, values in points:
        value_and_level = (None, point) if isinstance(point, str) else (point, None)
        for cells in _list_score_cells(table, values):
            yield effect.column, *value_and_level, *cells


def _list_pair_rows(table: Table, pair: PairEffect) -> Iterator[tuple[Any, ...]]:
    first, second = pair.columns
    first_points, second_points = pair.at
    for first_at, values in zip(first_points, pair.values, strict=True):
        for second_at, value in zip(second_points, values, strict=True):
            (cells,) = _list_score_cells(table, [value])  # a pair has an effect on a single score
            yield first, _format_point(table, first, first_at), second, _format_point(table, second, second_at), *cells


def _format_point(table: Table, name: str, point: Any) -> Any:
    column = table.columns[name]
    if column.kind == "date":
        return format_value(column, point)
    return point


def _list_score_cells(table: Table, values: Sequence[float]) -> list[tuple[str, float, str]]:
    """Return the cells (outcome, effect, scale) for each score. `values` has the effect on each score."""
    if len(table.classes) > 2:
        return [(name, value, "logit") for name, value in zip(table.classes, values, strict=True)]
    if table.classes:
        return [(table.classes[1], values[0], "log-odds")]
    return [(table.target, values[0], "log" if table.has_log_link else "value")]
