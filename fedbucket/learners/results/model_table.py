"""The table that compares the federated model with its baselines: a column per model, and a line per set of rows.

Every output that compares models shows this table, followed by the sentences of `verdict.py`.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from fedbucket.learners.results.comparison import BEST_ALONE, MetricComparison
from fedbucket.learners.results.exhibits import Row, Table
from fedbucket.wording import capitalize_first, label, metric, model_label, shorten_name

_LONGEST_METRIC_NAME = 32  # characters; users name their own metrics
_EXACT = "exact, not covered by ε"


class ScoredRows(NamedTuple):
    """The models' scores on one set of rows.

    Attributes:
        rows: a phrase for the rows, such as "400 common test rows".
        values: the table's metric, by model.
        other_metrics: further metrics on the same rows, each of which gets an indented line.
        parts: the table's metric on parts of these rows, such as one site's. Each gets an indented line.
    """

    rows: str
    values: Mapping[str, float]
    other_metrics: Sequence[MetricComparison] = ()
    parts: Sequence["ScoredRows"] = ()


def tabulate_models(
    name: str, row_sets: Sequence[ScoredRows], *, constant: str | None = None, is_outside_epsilon: bool = False
) -> Table:
    """Return each model's value of the metric `name` on each set of rows. A model that was not scored has no cell text.

    Args:
        constant: the name of the constant baseline, such as "majority class"; None leaves that baseline out.
        is_outside_epsilon: whether the heading marks the figures as exact.
    """
    scored_models = {model for scored in row_sets for model in scored.values}
    if constant is None:
        scored_models.discard("constant")
    models = choose_models(scored_models)

    rows = []
    for scored in row_sets:
        rows.append(Row(f"On {scored.rows}", _format_cells(name, scored.values, models)))
        for part in scored.parts:
            rows.append(Row(part.rows, _format_cells(name, part.values, models), is_indented=True))
        for other in scored.other_metrics:
            cells = _format_cells(other.metric, other.values, models)
            rows.append(Row(shorten_name(label(other.metric), _LONGEST_METRIC_NAME), cells, is_indented=True))

    heading = shorten_name(name_metric(name), _LONGEST_METRIC_NAME)
    if is_outside_epsilon:
        heading += f" ({_EXACT})"
    model_headings = [capitalize_first(model_label(model, constant or "")) for model in models]
    return Table("models", "The federated model and its baselines", (heading, *model_headings), tuple(rows))


def choose_models(scored: Collection[str]) -> list[str]:
    """Return the table's models in order, with only one local-only and one pooled model."""
    local = BEST_ALONE if BEST_ALONE in scored else "alone"
    # Prefer pooled boosting. The other pooled model ignores a row's site, so it can be too easy to beat.
    pooled = "pooled_boosting" if "pooled_boosting" in scored else "pooled"
    order = ("federated", "personalized", local, pooled, "initial", "constant")
    return [model for model in order if model in scored]


def name_metric(name: str) -> str:
    """Return a metric's name for a heading."""
    if name == "r2":  # a symbol keeps its case
        return label(name)
    return capitalize_first(label(name))


def _format_cells(name: str, values: Mapping[str, float], models: Sequence[str]) -> tuple[str, ...]:
    return tuple(metric(name, values[model]) if model in values else "" for model in models)
