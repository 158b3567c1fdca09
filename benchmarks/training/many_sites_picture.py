"""The figure of `benchmarks.many_sites`: each job's gain over a site alone, by the number of sites."""

from typing import Any

from markupsafe import Markup

from benchmarks.pictures import Plot, picture, stack_lines
from fedbucket.reports.figures.svg import tag, text

_HEIGHT = 600
_TITLE = "A private network's gain over a site alone, by the number of sites"
_PRIVACY = "ε = 4 (unit: one example, δ = 1e-5)"
_SUBTITLE = (
    f"Alike sites of 500 examples; {_PRIVACY}. A site alone is tuned, and has no noise. The dashed line is 0.",
    "One run of python -m benchmarks.many_sites per point. Blue jobs were chosen before any result was known.",
)
_METRICS = {"r2": "r²", "auc": "AUC", "accuracy": "accuracy"}
_COLUMNS = 4
_PANEL_WIDTH = 238
_PANEL_HEIGHT = 160
_COMMON_SCALE = (-0.03, 0.06)


def draw(measurements: dict[str, Any]) -> str:
    """Return the SVG of the output of `many_sites`, with a panel for each job."""
    jobs = measurements["jobs"]
    outcomes = measurements["outcomes"]["all"]
    gains = {name: [run["federated"] - run["alone"] for run in runs.values()] for name, runs in jobs.items()}
    parts = [text(_TITLE, class_="title", x=28, y=40), *stack_lines(_SUBTITLE, class_="dim", x=28, first_y=64)]
    for rank, name in enumerate(sorted(gains, key=lambda name: -gains[name][-1])):
        metric = _METRICS[next(iter(jobs[name].values()))["metric"]]
        title = f"{name.replace('_', ' ')} ({metric})"
        class_ = "first" if name in measurements["held_out"] else "third"
        parts += _draw_panel(rank, title, dict(zip(outcomes, gains[name], strict=True)), class_)
    return picture(_TITLE, _describe(outcomes), _HEIGHT, parts)


def _draw_panel(rank: int, title: str, gains: dict[str, float], class_: str) -> list[Markup]:
    """Draw one job's gain by the number of sites. A gain beyond the common scale widens that of its panel."""
    row, column = divmod(rank, _COLUMNS)
    left = 28 + column * _PANEL_WIDTH
    top = 122 + row * _PANEL_HEIGHT
    scale = (min(_COMMON_SCALE[0], *gains.values()), max(_COMMON_SCALE[1], *gains.values()))
    if scale != _COMMON_SCALE:
        title += ", wider scale"
    plot = Plot(left=left, top=top + 22, width=_PANEL_WIDTH - 28, height=80, across=(-0.4, len(gains) - 0.6), up=scale)
    points = list(enumerate(gains.values()))
    parts = [text(title, class_=f"small strong {class_}", x=left, y=top)]
    parts += plot.marks([(position, f"{count} sites") for position, count in enumerate(gains)])
    parts += [plot.level(0, "second"), plot.curve(points, class_)]
    for position, gain in points:
        label = f"{gain:+.3f}".replace("-", "−").replace("0.", ".")
        parts.append(tag("circle", class_=f"mean {class_}", cx=plot.x(position), cy=plot.y(gain), r=4))
        parts.append(text(label, class_="small middle halo", x=plot.x(position), y=plot.y(gain) - 9))
    return parts


def _format_outcome(outcome: dict[str, int]) -> str:
    return f"{outcome['wins']}–{outcome['ties']}–{outcome['losses']}"


def _describe(outcomes: dict[str, dict[str, int]]) -> str:
    counts = [f"{_format_outcome(outcome)} at {count} sites" for count, outcome in outcomes.items()]
    return f"One line per job, at {_PRIVACY}. Wins, ties and losses against a site alone: {', '.join(counts)}."
