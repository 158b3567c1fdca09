"""The figure of `benchmarks.poison`: a panel for each attack, and a bar for each aggregation rule."""

from typing import Any

from markupsafe import Markup

from benchmarks.pictures import WIDTH, format_share, picture, stack_lines
from fedbucket.reports.figures.svg import tag, text

_MAX_DROP = 0.03  # a bar changes colour if its accuracy is more than this below FedAvg's accuracy without an attack
_HEIGHT = 520
_TITLE = "Accuracy when one of ten sites poisons its update"
_MARGIN = 28
_LABEL_WIDTH = 164
_LEFT = _MARGIN + _LABEL_WIDTH
_HEADING_GAP = 14
_BAR_WIDTH = 236
_ROW_HEIGHT = 28
_PANEL_HEIGHT = 190
_TOP = 122
_Row = dict[str, Any]  # the keys: "lie" (the attack), "strategy", "accuracies" (one per seed), and their "mean"


def draw(measurements: dict[str, Any]) -> str:
    """Return the SVG of the output of `benchmarks.poison`."""
    conditions = measurements["conditions"]
    rows = measurements["rows"]
    accuracy_without_attack = {row["strategy"]: row["mean"] for row in rows if row["lie"] == "nobody lies"}
    fedavg_without_attack = accuracy_without_attack["mean"]  # here, "mean" is the name of a strategy
    parts = [text(_TITLE, class_="title", x=_MARGIN, y=40), *_subtitle(conditions)]
    for number, attack in enumerate(_list_attacks(rows)):
        grid_row, grid_column = divmod(number, 2)
        left = _LEFT + grid_column * WIDTH / 2
        top = _TOP + grid_row * _PANEL_HEIGHT
        attack_rows = [row for row in rows if row["lie"] == attack]
        parts += _panel(left, top, attack, attack_rows, fedavg_without_attack)
    parts += _notes(conditions)
    return picture(_TITLE, _description(conditions, rows), _HEIGHT, parts)


def _list_attacks(rows: list[_Row]) -> list[str]:
    """Return each attack once, in the order of the rows."""
    return list(dict.fromkeys(row["lie"] for row in rows))


def _subtitle(conditions: dict[str, Any]) -> list[Markup]:
    lines = [
        "Accuracy on test digits. Dashed: the mean without an attack.",
        f"Means over {conditions['seeds']} seeds; lines on the bars: from the lowest to the highest. "
        f"Brown (orange on a dark page): over {format_share(_MAX_DROP)} below the dashed line.",
    ]
    return stack_lines(lines, class_="dim", x=_MARGIN, first_y=64)


def _panel(left: float, top: float, attack: str, rows: list[_Row], accuracy_without_attack: float) -> list[Markup]:
    """Draw one attack's bars, with whiskers for the range over seeds, and a dashed line for the run without attack."""
    parts = [text(_panel_title(attack), class_="head", x=left - _LABEL_WIDTH, y=top)]
    for number, row in enumerate(rows):
        row_top = top + _HEADING_GAP + _ROW_HEIGHT * number
        bar_y = row_top + 9
        text_y = row_top + 13
        has_withstood = row["mean"] >= accuracy_without_attack - _MAX_DROP
        colour = "first" if has_withstood else "second"  # classes of the picture's style sheet
        parts.append(text(row["strategy"], class_="small dim end", x=left - 8, y=text_y))
        parts.append(_line(left, left + _BAR_WIDTH * row["mean"], bar_y, f"bar {colour}"))
        low = round(left + _BAR_WIDTH * min(row["accuracies"]), 1)
        high = round(left + _BAR_WIDTH * max(row["accuracies"]), 1)
        parts.append(_line(low, high, bar_y, "around"))  # the whisker's outline, in the page's colour
        parts.append(_line(low, high, bar_y, "whisker"))
        parts.append(
            text(
                format_share(row["mean"], 3),
                class_=f"small strong {colour}",
                x=round(left + _BAR_WIDTH + 10, 1),
                y=text_y,
            )
        )
    x = round(left + _BAR_WIDTH * accuracy_without_attack, 1)
    bottom = top + _HEADING_GAP + _ROW_HEIGHT * len(rows)
    return [*parts, tag("line", class_="level third", x1=x, x2=x, y1=top + 10, y2=bottom - 4)]


def _line(begin: float, end: float, y: float, class_: str) -> Markup:
    return tag("line", class_=class_, x1=round(begin, 1), x2=round(end, 1), y1=y, y2=y)


def _panel_title(attack: str) -> str:
    return {
        "nobody lies": "No attack",
        "scaled by 100": "Update scaled by 100",
        "sign turned": "Update with its sign flipped",
        "a constant": "All weights set to 1",
    }[attack]


def _notes(conditions: dict[str, Any]) -> list[Markup]:
    lines = [
        f"{conditions['clients']} sites, digits dealt out evenly, {conditions['rounds']} rounds, no privacy noise. "
        f"max_update_norm = {conditions['max_update_norm']:g} rejects an update before it can be averaged.",
        f"Made by: python -m benchmarks.poison --seeds {conditions['seeds']}",
    ]
    return stack_lines(lines, class_="small dim", x=_MARGIN, first_y=_HEIGHT - 34)


def _description(conditions: dict[str, Any], rows: list[_Row]) -> str:
    sentences = []
    for attack in _list_attacks(rows):
        attack_rows = [row for row in rows if row["lie"] == attack]
        scores = ", ".join(f"{row['strategy']} {format_share(row['mean'], digits=3)}" for row in attack_rows)
        sentences.append(f"{_panel_title(attack)}: {scores}.")
    return f"Mean accuracy after {conditions['rounds']} rounds. " + " ".join(sentences)
