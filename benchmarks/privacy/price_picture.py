"""Draw the plots of accuracy by ε for `benchmarks.privacy_price` and `benchmarks.deep_price`.

There is one panel per example study, and one curve per privacy unit. The word "example" has two meanings in the data:
`row["example"]` names a study, while the unit "example" means that one training example is protected.
"""

from collections.abc import Sequence
from math import ceil, log2
from typing import Any

from markupsafe import Markup

from benchmarks.pictures import Plot, format_exponent, format_share, picture, stack_lines
from fedbucket.reports.figures.svg import spread_labels, text

_MARGINS = 180  # the total height above and below the panels, in pixels
_ROW_HEIGHT = 410
_WEAK_EPSILON = 10  # fedbucket warns of a larger ε
# For each unit: its CSS class, its label, and its adjacency in words.
_UNITS = {
    "example": ("first", "one example", "added or removed"),
    "client": ("second", "one site", "its data replaced"),
}
# For each study: the bottom of its y axis, and the position (ε, accuracy) of each curve's label.
_PANEL_LAYOUTS = {
    "digits": (0.0, {"example": (2.2, 0.66), "client": (48.0, 0.24)}),
    "digits, CNN": (0.0, {"example": (2.6, 0.55), "client": (44.0, 0.2)}),
    "breast cancer": (0.4, {"example": (0.45, 0.74), "client": (40.0, 0.8)}),
    "images, from scratch": (0.0, {"example": (2.6, 0.7)}),
    "texts, an adapter": (0.4, {"example": (2.6, 0.62)}),
}
_BASELINE_CSS_CLASS = "third"
_BASELINE_LABELS = {"pooled": "all data pooled", "no noise": "together, no noise", "alone": "a site alone"}
_Row = dict[str, Any]  # the accuracies of one study, curve and ε; a baseline's "epsilon" is None


def draw(measurements: dict[str, Any], title: str, notes: Sequence[str]) -> str:
    """Return the SVG of a benchmark's output, with notes at the bottom."""
    conditions = measurements["conditions"]
    rows = measurements["rows"]
    height = _MARGINS + _ROW_HEIGHT * ceil(len(conditions["examples"]) / 2)
    parts = [text(title, class_="title", x=28, y=40), *_subtitle(conditions, rows)]
    for number, (name, sizes) in enumerate(conditions["examples"].items()):
        grid_row, grid_column = divmod(number, 2)
        left = 62 + 482 * grid_column
        top = 122 + _ROW_HEIGHT * grid_row
        example_rows = [row for row in rows if row["example"] == name]
        parts += _panel(left, top, name, sizes, example_rows, shows_adjacency=number == 0)
    parts += stack_lines(notes, class_="small dim", x=28, first_y=height - 62)
    return picture(title, _description(conditions, rows), height, parts)


def _subtitle(conditions: dict[str, Any], rows: list[_Row]) -> list[Markup]:
    lines = [
        "Accuracy on test examples, by the ε of all rounds together (logarithmic), at "
        f"δ = {format_exponent(conditions['delta'])}.",
        f"Dots: means over {len(conditions['seeds'])} seeds; bars: from the lowest to the highest. "
        "A curve is named by its unit of privacy.",
    ]
    budgets = [row["epsilon"] for row in rows if row["epsilon"] is not None]
    if any(budget > _WEAK_EPSILON for budget in budgets):
        lines[-1] += f" Tinted: ε above {_WEAK_EPSILON}."
    return stack_lines(lines, class_="dim", x=28, first_y=64)


def _panel(
    left: float, top: float, name: str, sizes: dict[str, Any], rows: list[_Row], shows_adjacency: bool
) -> list[Markup]:
    budgets = sorted({row["epsilon"] for row in rows if row["epsilon"] is not None})
    y_min, label_positions = _PANEL_LAYOUTS[name]
    x_range = (log2(budgets[0]) - 0.5, log2(budgets[-1]) + 0.5)
    plot = Plot(left, top + 38, width=285, height=300, across=x_range, up=(y_min, 1.0))
    head = f"{name[0].upper()}{name[1:]}: {sizes['clients']} sites, {sizes['training_examples']:,} examples"
    parts = [text(head, class_="head", x=left, y=top)]
    parts += [text(f"{sizes['weights']:,} weights, {sizes['rounds']} rounds", class_="small dim", x=left, y=top + 20)]
    if budgets[-1] > _WEAK_EPSILON:
        parts += plot.band(log2(_WEAK_EPSILON), "weak privacy")
    grid_step_percent = 20 if y_min == 0 else 10
    grid_percents = range(round(100 * y_min), 101, grid_step_percent)
    parts += plot.levels([percent / 100 for percent in grid_percents])
    x_ticks = [(log2(budget), f"{budget:g}".removeprefix("0")) for budget in budgets]  # 0.5 is labelled ".5"
    parts += plot.marks(x_ticks)
    right = plot.left + plot.width
    bottom = plot.top + plot.height
    parts.append(text("ε", class_="dim strong", x=right + 8, y=bottom + 20))
    parts += _baselines(plot, [row for row in rows if row["epsilon"] is None])
    for unit, position in label_positions.items():
        parts += _curve(plot, unit, [row for row in rows if row["curve"] == unit])
        parts += _label_curve(plot, unit, position, shows_adjacency)
    return parts


def _baselines(plot: Plot, rows: list[_Row]) -> list[Markup]:
    """Draw each non-private baseline as a horizontal line, with its label to the right of the plot."""
    label_ys = spread_labels([plot.y(row["mean"]) for row in rows], gap=17)
    parts = [plot.level(row["mean"], _BASELINE_CSS_CLASS) for row in rows]
    right = plot.left + plot.width
    for row, y in zip(rows, label_ys, strict=True):
        label = f"{format_share(row['mean'])} {_BASELINE_LABELS[row['curve']]}"
        text_y = round(y + 4, 1)  # 4 pixels lower, which centres the text on y
        parts.append(text(label, class_="small dim", x=right + 6, y=text_y))
    return parts


def _curve(plot: Plot, unit: str, rows: list[_Row]) -> list[Markup]:
    class_, _, _ = _UNITS[unit]
    points = [(log2(row["epsilon"]), row["mean"]) for row in rows]
    parts = [plot.curve(points, class_)]
    for (x, mean), row in zip(points, rows, strict=True):
        parts += plot.spread(x, row["accuracies"], mean, class_)
    return parts


def _label_curve(plot: Plot, unit: str, position: tuple[float, float], shows_adjacency: bool) -> list[Markup]:
    class_, label, adjacency = _UNITS[unit]
    epsilon, accuracy = position
    x = plot.x(log2(epsilon))
    y = plot.y(accuracy)
    parts = [text(label, class_=f"strong {class_}", x=x, y=y)]
    if shows_adjacency:
        return [*parts, text(adjacency, class_=f"small {class_}", x=x, y=y + 17)]
    return parts


def _description(conditions: dict[str, Any], rows: list[_Row]) -> str:
    """Return the picture's alternative text, which lists every mean accuracy."""
    sentences = []
    for name in conditions["examples"]:
        example_rows = [row for row in rows if row["example"] == name]
        parts = [
            f"{_BASELINE_LABELS[row['curve']]} {format_share(row['mean'])}"
            for row in example_rows
            if row["epsilon"] is None
        ]
        for unit, (_, label, adjacency) in _UNITS.items():
            points = [
                f"{format_share(row['mean'])} at ε = {row['epsilon']:g}" for row in example_rows if row["curve"] == unit
            ]
            if points:
                parts.append(f"unit {label}, {adjacency}: {', '.join(points)}")
        sentences.append(f"{name}: {'; '.join(parts)}.")
    return f"Mean accuracy, δ = {format_exponent(conditions['delta'])}. " + " ".join(sentences)
