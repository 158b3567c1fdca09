"""Charts of a metric by round, as inline SVG."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise
from math import ceil, floor, isfinite, nan

from markupsafe import Markup

from fedbucket.learners.results.comparison import BEST_ALONE, Result
from fedbucket.learners.results.scores import is_error
from fedbucket.reports.figures.svg import (
    SMALLEST,
    Chart,
    Scale,
    Write,
    canvas,
    gutter,
    level_axis,
    limited,
    round_axis,
    rounded,
    spread,
    tag,
    text,
    ticks,
)
from fedbucket.wording import brief, metric, model_label, short

Scores = Sequence[tuple[int, float | None]]  # pairs of a round and its model's metric
RUN_COLOURS = 6  # the number of curve colours that compared.html defines


def readable(needed: Sequence[float], welcome: Sequence[float]) -> Scale:
    """Return an axis with round ends that covers all `needed` values.

    A `welcome` value is covered only if it is near them, since an outlying first round would flatten the rest.
    """
    known = [limited(value) for value in needed if isfinite(value)] or [0.0]
    low = min(known)
    high = max(known)
    room = high - low
    if _is_one_value(low, high):
        room = 0.1 * abs(high) if abs(high) > 1000 * SMALLEST else 1.0
    near = [value for value in welcome if low - room <= value <= high + room]
    low = min([low, *near])
    high = max([high, *near])
    if _is_one_value(low, high):
        low = low - room / 2
        high = high + room / 2
    for _ in range(2):  # twice, since a longer axis can have a larger step
        marks = ticks(low, high, 6)
        step = float(f"{marks[1] - marks[0] if len(marks) > 1 else high - low:.3g}")
        low = rounded(step * floor(low / step + 1e-9))
        high = rounded(step * ceil(high / step - 1e-9))
    return Scale(low, high)


def _is_one_value(low: float, high: float) -> bool:
    """Return whether two values are too close for an axis to label differently."""
    return high - low <= max(10 * SMALLEST, 1e-4 * max(abs(low), abs(high)))


def _drop_unscored(scored: Scores) -> Scores:
    """Return the scores with None for those that are not finite."""
    return [(at, value if value is not None and isfinite(value) else None) for at, value in scored]


def curve_chart(result: Result, scored: Scores, void: Sequence[int], constant: str, height: int) -> Chart:
    """Draw a metric of the federated model by round, with the baselines as reference lines.

    A round without a score leaves a gap. A bar at the right is the 95 % interval of a model's distance from the
    federated one: if it excludes the curve's last value, the difference is statistically significant.

    Args:
        constant: the name of the constant baseline.
    """
    scored = _drop_unscored(scored)
    known = [value for _, value in scored if value is not None]
    drawn = _choose_baselines(result)
    others = {model: result.values[model] for model in drawn if model in result.values}
    late = known[len(known) // 2 :]
    early = known[: len(known) // 2]
    levels = readable([*late, *others.values()], [*early, *result.values.values()])
    across = Scale(scored[0][0], scored[-1][0])
    parts = _void_bands(void, across, height)
    parts += level_axis(levels, height, _written(result.metric, levels))
    parts += round_axis(across, height, scored[0][0], scored[-1][0])
    for model, value in result.values.items():
        if model in (*drawn, "constant") and levels.low <= value <= levels.high:
            y = levels.down(value, height)
            parts.append(tag("line", x1="0%", x2="100%", y1=y, y2=y, class_=f"reference {_style(model)}"))
    parts.append(tag("svg", *_curve(result.metric, scored, across, levels, height), class_="clip", height=height))
    parts += _intervals(result, levels, height)
    parts += _ends(result.metric, ({"federated": known[-1]} if known else {}) | others, levels, height)
    values = {model_label(model, constant): value for model, value in result.values.items()}
    description = ", ".join(f"{model} {metric(result.metric, value)}" for model, value in values.items())
    return Chart(canvas(f"{result.metric} by round", f"{description}.", height + 30, parts), left=48, right=132)


def _choose_baselines(result: Result) -> tuple[str, str]:
    return "pooled", BEST_ALONE if BEST_ALONE in result.values else "alone"


def _style(model: str) -> str:
    return "alone" if model == BEST_ALONE else model


def runs_chart(name: str, runs: Mapping[str, Scores], height: int) -> Chart:
    """Draw a metric of several runs by round. Each curve has its own colour, and its name at its end."""
    runs = {run: _drop_unscored(scored) for run, scored in runs.items()}
    known = {run: [value for _, value in scored if value is not None] for run, scored in runs.items()}
    late = [value for values in known.values() for value in values[len(values) // 2 :]]
    final = {run: values[-1] if values else nan for run, values in known.items()}
    levels = readable(late, [value for values in known.values() for value in values[: len(values) // 2]])
    first, last = (end(at for scored in runs.values() for at, _ in scored) for end in (min, max))
    across = Scale(first, last)
    parts = [*level_axis(levels, height, _written(name, levels)), *round_axis(across, height, first, last)]
    places = spread([levels.down(value, height) for value in final.values()], 16)
    for index, ((run, scored), y) in enumerate(zip(runs.items(), places, strict=True)):
        colour = f"run-{index % RUN_COLOURS}"
        parts.append(tag("svg", *_curve(name, scored, across, levels, height), class_=f"clip {colour}", height=height))
        value = tag("tspan", metric(name, final[run]), class_="strong")
        label = f"label federated {colour}"
        parts.append(text(value, f" {brief(run)}", x="100%", dx=8, y=round(y + 4, 1), class_=label))
    description = ", ".join(f"{run} {metric(name, value)}" for run, value in final.items())
    right = gutter([f"{metric(name, 0.999)} {brief(run)}" for run in runs])
    return Chart(canvas(f"{name} by round", f"{description}.", height + 30, parts), left=48, right=right)


def _written(name: str, scale: Scale) -> Write:
    digits = 0 if scale.high - scale.low > 0.05 else 1
    if name == "accuracy":
        return lambda share: f"{100 * share:.{digits}f} %"
    return short


def _void_bands(void: Sequence[int], across: Scale, height: int) -> list[Markup]:
    width = 100 / max(1.0, across.high - across.low)
    bands = []
    for at in void:
        start = max(0.0, 100 * across.share(at) - width / 2)
        stop = min(100.0, 100 * across.share(at) + width / 2)
        hover = tag("title", f"round {at}: void")
        box = {"x": f"{start:.2f}%", "width": f"{stop - start:.2f}%", "y": 0, "height": height}
        bands.append(tag("rect", hover, class_="void", **box))
    return bands


def _curve(name: str, scored: Scores, across: Scale, levels: Scale, height: int) -> list[Markup]:
    """Return the lines between consecutive scores, and a dot with a tooltip for each."""
    parts = []
    for (at, value), (then, following) in pairwise(scored):
        if value is not None and following is not None:
            ys = {"y1": levels.down(value, height), "y2": levels.down(following, height)}
            parts.append(tag("line", x1=across.across(at), x2=across.across(then), class_="curve", **ys))
    for at, value in scored:
        if value is not None:
            hover = tag("title", f"round {at}: {metric(name, value)}")
            parts.append(tag("circle", hover, cx=across.across(at), cy=levels.down(value, height), r=2.5, class_="dot"))
    return parts


def _intervals(result: Result, levels: Scale, height: int) -> list[Markup]:
    """Return the interval of each baseline's difference from the federated model, as bars beside the plot."""
    sign = 1 if is_error(result.metric) else -1
    bars = []
    for place, model in enumerate(_choose_baselines(result)):
        gain = result.gains.get(model)
        if gain is not None and gain.low is not None and gain.high is not None:
            ends = [result.values["federated"] + sign * end for end in (gain.low, gain.high)]
            top, bottom = (min(height, max(0, levels.down(end, height))) for end in (max(ends), min(ends)))
            move = f"translate({6 + 6 * place} 0)"
            bars.append(
                tag("line", x1="100%", x2="100%", y1=top, y2=bottom, transform=move, class_=f"interval {_style(model)}")
            )
    return bars


def _ends(name: str, ends: Mapping[str, float], levels: Scale, height: int) -> list[Markup]:
    """Return the labels at the lines' ends, moved apart."""
    rows = spread([levels.down(value, height) for value in ends.values()], 16)
    return [
        text(
            tag("tspan", metric(name, value), class_="strong"),
            f" {model_label(model)}",
            x="100%",
            dx=20,
            y=round(y + 4, 1),
            class_=f"label {_style(model)}",
        )
        for (model, value), y in zip(ends.items(), rows, strict=True)
    ]
