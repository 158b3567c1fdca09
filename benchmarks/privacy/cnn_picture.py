"""The figure of `benchmarks.cnn_opacus`: accuracy by round, with one curve per training method."""

from typing import Any

from markupsafe import Markup

from benchmarks.pictures import Plot, format_exponent, format_share, picture, stack_lines
from fedbucket.reports.figures.svg import spread_labels, text

_HEIGHT = 520
_LOWEST_ACCURACY = 0.4  # the bottom of the y axis, which is about the accuracy after one round
_TITLE = "The same DP-SGD, here and with Opacus: a small CNN on digits"
# One entry per curve: fedbucket, a federation of Opacus clients, and Opacus on pooled data.
_CSS_CLASSES = ("first", "second", "third")
_CURVE_NOTES = ("noise at each site", "noise at each site", "noise once, by one trusted party")


def draw(measurements: dict[str, Any]) -> str:
    """Return the SVG of the output of `cnn_opacus`."""
    conditions = measurements["conditions"]
    rows = measurements["rows"]
    plot = Plot(left=62, top=124, width=660, height=270, across=(1, conditions["rounds"]), up=(_LOWEST_ACCURACY, 1.0))
    parts = [text(_TITLE, class_="title", x=28, y=40), *_subtitle(conditions)]
    lowest_tenth = round(10 * _LOWEST_ACCURACY)
    grid_accuracies = [tenths / 10 for tenths in range(lowest_tenth, 11)]  # up to 1.0
    parts += plot.levels(grid_accuracies)
    marked_rounds = [1, *range(5, conditions["rounds"] + 1, 5)]
    parts += plot.marks([(round_, str(round_)) for round_ in marked_rounds])
    right = plot.left + plot.width
    bottom = plot.top + plot.height
    parts.append(text("round", class_="dim", x=right + 22, y=bottom + 20))
    for row, class_ in reversed(list(zip(rows, _CSS_CLASSES, strict=True))):  # so that fedbucket's curve is on top
        points = list(enumerate(row["by_round"]))
        parts.append(plot.curve(points[1:], class_))  # without the initial model
        # At the last round, draw a bar for the range over the seeds, and a dot for their mean.
        parts += plot.spread(conditions["rounds"], row["accuracies"], row["mean"], class_, number=False)
    parts += _labels(plot, rows)
    parts += _notes(conditions)
    return picture(_TITLE, _description(conditions, rows), _HEIGHT, parts)


def _subtitle(conditions: dict[str, Any]) -> list[Markup]:
    guarantee = f"ε = {conditions['epsilon']['fedbucket']:.3g} (unit: one {conditions['unit']}, "
    guarantee += f"{conditions['adjacency']}; δ = {format_exponent(conditions['delta'])})"
    lines = [
        f"Accuracy on test examples; {guarantee} after {conditions['rounds']} rounds.",
        f"Means over {conditions['seeds']} seeds; bars at the end: from the lowest to the highest.",
    ]
    return stack_lines(lines, class_="dim", x=28, first_y=64)


def _labels(plot: Plot, rows: list[dict[str, Any]]) -> list[Markup]:
    x = plot.left + plot.width + 14
    parts = []
    label_ys = spread_labels([plot.y(row["mean"]) for row in rows], gap=38)
    for row, y, class_, meaning in zip(rows, label_ys, _CSS_CLASSES, _CURVE_NOTES, strict=True):
        parts.append(
            text(f"{format_share(row['mean'], 3)} {row['name']}", class_=f"strong {class_}", x=x, y=round(y, 1))
        )
        parts.append(text(meaning, class_="small dim", x=x, y=round(y + 16, 1)))
    return parts


def _notes(conditions: dict[str, Any]) -> list[Markup]:
    lines = [
        f"{conditions['clients']} sites, {conditions['training_examples']:,} examples, "
        f"{conditions['weights']:,} weights. Same split, initial weights, and in each step of all three: "
        f"q = {conditions['sampling_probability']:g}, z = {conditions['noise_multiplier']:.4g}, clip "
        f"{conditions['clip_norm']:g};",
        f"{conditions['steps_in_a_round']} steps per round. Each site adds noise, so the total is "
        f"√{conditions['clients']} times that of pooled training.",
        f"Made by: python -m benchmarks.cnn_opacus --seeds {conditions['seeds']}",
    ]
    return stack_lines(lines, class_="small dim", x=28, first_y=_HEIGHT - 62)


def _description(conditions: dict[str, Any], rows: list[dict[str, Any]]) -> str:
    final_accuracies = ", ".join(f"{row['name']} {format_share(row['mean'], 3)}" for row in rows)
    guarantee = f"unit one {conditions['unit']}, δ = {format_exponent(conditions['delta'])}"
    return f"Mean accuracy after {conditions['rounds']} rounds, {guarantee}: {final_accuracies}."
