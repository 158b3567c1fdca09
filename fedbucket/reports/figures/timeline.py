"""The timeline of one round: a row for each client, then one for each of the parent's steps."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from statistics import median_low

from markupsafe import Markup

from fedbucket.reports.content.facts import ReportedRound, Span
from fedbucket.reports.figures.svg import Chart, Scale, across_axis, canvas, gutter, tag, text, ticks
from fedbucket.wording import brief, duration

PARENT_STEPS = ("publish", "record", "aggregate", "evaluate", "sweep")
THICK, THIN = 18, 6  # row heights in px, with and without a label
MINUTE = 60
HOUR = 3600


def typical(rounds: Sequence[ReportedRound]) -> ReportedRound | None:
    """Return the round of median duration among those with recorded spans, preferring rounds that are not void."""
    drawn = [each for each in rounds if each.spans and not each.void] or [each for each in rounds if each.spans]
    if not drawn:
        return None
    length = {each.number: max(s.end for s in each.spans) - min(s.start for s in each.spans) for each in drawn}
    middle = median_low(length.values())
    return next(each for each in drawn if length[each.number] == middle)


def slowest(each: ReportedRound) -> str:
    """Return the three slowest clients of a round, with their durations."""
    took: dict[str, float] = {}
    for span in each.spans:
        if span.client is not None and span.step not in PARENT_STEPS:
            took[span.client] = took.get(span.client, 0.0) + span.end - span.start
    longest = sorted(took, key=took.__getitem__, reverse=True)[:3]
    return ", ".join(f"{client} {duration(took[client])}" for client in longest)


def timeline_chart(each: ReportedRound, clients: Sequence[str]) -> Chart:
    """Draw the round's spans to scale. With more than 30 rows, the clients get thin rows without labels."""
    rows = _rows(each.spans, clients)
    start = min(span.start for span in each.spans)
    end = max(span.end for span in each.spans)
    scale = Scale(0, end - start)
    parts: list[Markup] = []
    y = 0
    for (is_parent, name), spans in rows.items():
        height = THICK if is_parent or len(rows) <= 30 else THIN
        if height == THICK:
            parts.append(text(brief(name), x=-10, y=y + height / 2 + 4, class_="name end"))
        for span in spans:
            width = f"{max(0.2, 100 * (span.end - span.start) / (scale.high or 1)):.2f}%"
            box = {"x": scale.across(span.start - start), "width": width, "y": y + height / 6, "height": height * 2 / 3}
            parts.append(tag("rect", class_="parents" if is_parent else "clients", **box))
        y += height
    grid = across_axis(scale, _time_ticks(scale.high), _time_label(scale.high), bottom=y)
    description = f"Round {each.number}, of median length, took {duration(scale.high)}."
    return Chart(
        canvas("Timeline of one round", description, y + 26, [*grid, *parts]),
        gutter([brief(name) for _, name in rows]),
        16,
    )


def _rows(spans: Sequence[Span], clients: Sequence[str]) -> dict[tuple[bool, str], list[Span]]:
    """Group the spans into rows: the clients in roster order, then the parent's steps."""
    rows: dict[tuple[bool, str], list[Span]] = {}
    for span in spans:
        is_parent = span.client is None or span.step in PARENT_STEPS
        rows.setdefault((is_parent, span.step if is_parent else str(span.client)), []).append(span)
    order = [*((False, client) for client in clients), *((True, step) for step in PARENT_STEPS)]
    return dict(sorted(rows.items(), key=lambda row: order.index(row[0]) if row[0] in order else len(order)))


def _time_ticks(span: float) -> list[float]:
    """Return ticks at round numbers of seconds, minutes or hours, in seconds."""
    unit = next((unit for unit in (HOUR, MINUTE) if span >= 3 * unit), 1)
    return [unit * value for value in ticks(0, span / unit, 6, steps=(1, 2, 5) if unit == 1 else (1, 2, 3, 5))]


def _time_label(span: float) -> Callable[[float], str]:
    for unit, name in ((HOUR, "h"), (MINUTE, "min")):
        if span >= 3 * unit:
            return lambda seconds: f"{seconds / unit:g} {name}" if seconds else "0"
    return lambda seconds: f"{seconds:g} s" if seconds else "0"
