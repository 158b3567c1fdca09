"""The pictures of `benchmarks.privacy_price` and `deep_price`: the examples, two in a row, a curve for each unit."""

from collections.abc import Sequence
from math import ceil, log2
from typing import Any

from markupsafe import Markup

from benchmarks.pictures import Plot, picture, power, share
from fedbucket.reports.figures.svg import spread, text

_AROUND = 180  # above the examples, and below them
_ROW = 410  # from the top of one row of examples to the next
_WEAK = 10  # above, `fedbucket` warns
_UNITS = {
    "example": ("first", "one example", "added or removed"),
    "client": ("second", "one client", "its data replaced"),
}
# Of each example: the accuracy that its axis begins with; and in ε and accuracy, where the names of the units stand.
_PLACES = {
    "digits": (0.0, {"example": (2.2, 0.66), "client": (48.0, 0.24)}),
    "digits, CNN": (0.0, {"example": (2.6, 0.55), "client": (44.0, 0.2)}),
    "breast cancer": (0.4, {"example": (0.45, 0.74), "client": (40.0, 0.8)}),
    "images, from scratch": (0.0, {"example": (2.6, 0.7)}),
    "texts, an adapter": (0.4, {"example": (2.6, 0.62)}),
}
_LEVELS = {"pooled": "all data pooled", "no noise": "together, no noise", "alone": "a client alone"}
_Row = dict[str, Any]


def draw(found: dict[str, Any], title: str, notes: Sequence[str]) -> str:
    """Return the SVG of what a benchmark found, with notes at its foot."""
    conditions = found["conditions"]
    rows = found["rows"]
    height = _AROUND + _ROW * ceil(len(conditions["examples"]) / 2)
    parts = [text(title, class_="title", x=28, y=40), *_subtitle(conditions, rows)]
    for number, (name, about) in enumerate(conditions["examples"].items()):
        left = 62 + 482 * (number % 2)
        top = 122 + _ROW * (number // 2)
        parts += _panel(left, top, name, about, [row for row in rows if row["example"] == name], in_full=not number)
    for number, line in enumerate(notes):
        parts.append(text(line, class_="small dim", x=28, y=height - 62 + 20 * number))
    return picture(title, _description(conditions, rows), height, parts)


def _subtitle(conditions: dict[str, Any], rows: list[_Row]) -> list[Markup]:
    weak = any(row["epsilon"] is not None and row["epsilon"] > _WEAK for row in rows)
    said = [
        "Accuracy on test examples, by the ε of all rounds together (logarithmic), at "
        f"δ = {power(conditions['delta'])}.",
        f"Dots: means over {len(conditions['seeds'])} seeds; bars: from the lowest to the highest. "
        "A curve is named by its unit of privacy." + f" Tinted: ε above {_WEAK}." * weak,
    ]
    return [text(line, class_="dim", x=28, y=64 + 20 * number) for number, line in enumerate(said)]


def _panel(left: float, top: float, name: str, about: dict[str, Any], rows: list[_Row], in_full: bool) -> list[Markup]:
    budgets = sorted({row["epsilon"] for row in rows if row["epsilon"] is not None})
    lowest, places = _PLACES[name]
    plot = Plot(left, top + 38, 285, 300, (log2(budgets[0]) - 0.5, log2(budgets[-1]) + 0.5), (lowest, 1.0))
    head = f"{name[0].upper()}{name[1:]}: {about['clients']} clients, {about['training_examples']:,} examples"
    parts = [text(head, class_="head", x=left, y=top)]
    parts += [text(f"{about['weights']:,} weights, {about['rounds']} rounds", class_="small dim", x=left, y=top + 20)]
    if budgets[-1] > _WEAK:
        parts += plot.band(log2(_WEAK), "a weak promise")
    parts += plot.levels([level / 10 for level in range(round(10 * lowest), 11, 1 if lowest else 2)])
    parts += plot.marks([(log2(budget), f"{budget:g}".removeprefix("0")) for budget in budgets])
    parts.append(text("ε", class_="dim strong", x=plot.left + plot.width + 8, y=plot.top + plot.height + 20))
    parts += _levels(plot, [row for row in rows if row["epsilon"] is None])
    for unit, place in places.items():
        parts += _curve(plot, unit, [row for row in rows if row["curve"] == unit])
        parts += _name(plot, unit, place, in_full)
    return parts


def _levels(plot: Plot, rows: list[_Row]) -> list[Markup]:
    places = spread([plot.y(row["mean"]) for row in rows], 17)
    parts = [plot.level(row["mean"], "third") for row in rows]
    for row, y in zip(rows, places, strict=True):
        label = f"{share(row['mean'])} {_LEVELS[row['curve']]}"
        parts.append(text(label, class_="small dim", x=plot.left + plot.width + 6, y=round(y + 4, 1)))
    return parts


def _curve(plot: Plot, unit: str, rows: list[_Row]) -> list[Markup]:
    class_ = _UNITS[unit][0]
    points = [(log2(row["epsilon"]), row["mean"]) for row in rows]
    parts = [plot.curve(points, class_)]
    for (x, mean), row in zip(points, rows, strict=True):
        parts += plot.spread(x, row["accuracies"], mean, class_)
    return parts


def _name(plot: Plot, unit: str, place: tuple[float, float], in_full: bool) -> list[Markup]:
    class_, label, changed = _UNITS[unit]
    x = plot.x(log2(place[0]))
    y = plot.y(place[1])
    parts = [text(label, class_=f"strong {class_}", x=x, y=y)]
    if in_full:
        return [*parts, text(changed, class_=f"small {class_}", x=x, y=y + 17)]
    return parts


def _description(conditions: dict[str, Any], rows: list[_Row]) -> str:
    sentences = []
    for name in conditions["examples"]:
        of = [row for row in rows if row["example"] == name]
        levels = [f"{_LEVELS[row['curve']]} {share(row['mean'])}" for row in of if row["epsilon"] is None]
        curves = [
            f"unit {label}, {changed}: "
            + ", ".join(f"{share(row['mean'])} at ε = {row['epsilon']:g}" for row in of if row["curve"] == unit)
            for unit, (_, label, changed) in _UNITS.items()
            if any(row["curve"] == unit for row in of)
        ]
        sentences.append(f"{name}: {'; '.join(levels + curves)}.")
    return f"Mean accuracy, δ = {power(conditions['delta'])}. " + " ".join(sentences)
