"""Draws the plots of a `Figure` as inline SVG."""

from collections.abc import Sequence

from markupsafe import Markup

from fedbucket.learners.results.exhibits import DotPlot, Figure, HeatMap, LinePlot, Mark, Plot, RoundsPlot, Series
from fedbucket.reports.figures.axes import FittedAxis, fit_axis
from fedbucket.reports.figures.charts import curve_chart
from fedbucket.reports.figures.heat_maps import draw_heat_map
from fedbucket.reports.figures.svg import Chart, canvas, gutter, tag, text
from fedbucket.wording import brief

COLOURS = 6  # the classes series-0 to series-5 of report.css
_LINE = 18  # px, of a line of text
_LONGEST_LABEL, _LONGEST_LEGEND = 24, 40  # characters


def draw_figure(figure: Figure) -> list[tuple[str, Chart]]:
    """Return the title and the drawing of each plot. The more plots there are, the lower each is."""
    height = {1: 280, 2: 240}.get(len(figure.plots), 160)
    return [(plot.title, draw_plot(plot, height)) for plot in figure.plots]


def draw_plot(plot: Plot, height: int) -> Chart:
    """Return a plot. That of a `DotPlot` is as high as its rows need."""
    if isinstance(plot, HeatMap):
        return draw_heat_map(plot)
    if isinstance(plot, RoundsPlot):
        return curve_chart(plot.result, plot.scored, plot.void, plot.constant, height)
    if isinstance(plot, DotPlot):
        return _draw_dots(plot)
    return _draw_lines(plot, height)


def draw_mark(mark: Mark, axis: FittedAxis, y: float | str, series: int = 0) -> list[Markup]:
    """Return a point with its interval. An interval that leaves the axis ends in an arrow."""
    parts = []
    if mark.low is not None and mark.high is not None:
        parts.append(tag("line", x1=axis.across(mark.low), x2=axis.across(mark.high), y1=y, y2=y, class_="bar"))
        if mark.low < axis.low:
            parts.append(text("◂", x="0%", y=y, dy=4, class_="arrow middle"))
        if mark.high > axis.high:
            parts.append(text("▸", x="100%", y=y, dy=4, class_="arrow middle"))
    if axis.low <= mark.value <= axis.high:
        shape = "hollow" if mark.is_reference or series % 2 else "point"
        parts.append(tag("circle", cx=axis.across(mark.value), cy=y, r=4, class_=shape))
    return parts


def _draw_lines(plot: LinePlot, height: int) -> Chart:
    points = [point for series in plot.series for point in series.points]
    x = fit_axis(plot.x, (point.x for point in points))
    y = fit_axis(plot.y, (value for point in points for value in (point.y, point.low, point.high)))
    parts = [*y.draw_beside(height), *x.draw_below(height)]
    if plot.has_diagonal:
        parts.append(tag("line", x1="0%", y1=height, x2="100%", y2=0, class_="reference pooled"))
    for index, series in enumerate(plot.series):
        if series.is_scatter:
            drawn = _draw_scatter(series, x, y, height)
        else:
            drawn = _draw_curve(series, x, y, height)
        parts.append(tag("g", tag("title", series.name), *drawn, class_=f"series-{index % COLOURS}"))
    left = gutter([label for _, label in y.list_ticks()])
    legend = _draw_legend([series.name for series in plot.series], has_lines=True, above=_LINE * bool(plot.y.label))
    top = _LINE * len(legend) + 8
    if plot.y.label:
        parts.append(text(plot.y.label, x=8 - left, y=-12, class_="name"))
        top += _LINE
    footer = _draw_footer(plot, x, height + 64, left)
    bottom = 46 + (_LINE + 2 * _LINE * len(plot.footer) if plot.footer else 0)
    drawing = canvas(plot.title, _describe_lines(plot, x, y), height + bottom, [*parts, *legend, *footer])
    return Chart(drawing, left=left, right=28, top=top)


def _draw_curve(series: Series, x: FittedAxis, y: FittedAxis, height: int) -> list[Markup]:
    def join(corners: Sequence[tuple[float, float | None]]) -> str:
        return " ".join(f"{100 * x.share(at):.2f},{y.down(value or 0.0, height)}" for at, value in corners)

    shapes = []
    banded = [point for point in series.points if point.low is not None]
    if banded:
        outline = [(point.x, point.high) for point in banded] + [(point.x, point.low) for point in reversed(banded)]
        shapes.append(tag("polygon", points=join(outline), class_="band"))
    shapes.append(tag("polyline", points=join([(point.x, point.y) for point in series.points]), class_="path"))
    box = {"viewBox": f"0 0 100 {height}", "preserveAspectRatio": "none", "width": "100%", "height": height}
    return [tag("svg", *shapes, **box)]


def _draw_scatter(series: Series, x: FittedAxis, y: FittedAxis, height: int) -> list[Markup]:
    parts = []
    for point in series.points:
        across = x.across(point.x)
        down = y.down(point.y, height)
        if point.low is not None and point.high is not None:
            ends = {"y1": y.down(point.low, height), "y2": y.down(point.high, height)}
            parts.append(tag("line", x1=across, x2=across, class_="bar", **ends))
        if point.left is not None and point.right is not None:
            parts.append(tag("line", x1=x.across(point.left), x2=x.across(point.right), y1=down, y2=down, class_="bar"))
        hover = tag("title", f"{x.write(point.x)}, {y.write(point.y)}")
        parts.append(tag("circle", hover, cx=across, cy=down, r=4, class_="point"))
    return parts


def _draw_legend(names: Sequence[str], has_lines: bool, above: int = 0) -> list[Markup]:
    """Return one line per series above the plot; nothing for a single series."""
    entries = []
    for index, name in enumerate(names if len(names) > 1 else ()):
        y = -above - _LINE * (len(names) - index) + 2
        if has_lines:
            sample = tag("line", x1=0, x2=24, y1=y, y2=y, class_="path")
        else:
            sample = tag("circle", cx=18, cy=y, r=4, class_="hollow" if index % 2 else "point")
        label = text(brief(name, _LONGEST_LEGEND), x=30, y=y + 4, class_="name")
        entries.append(tag("g", sample, label, class_=f"series-{index % COLOURS}"))
    return entries


def _draw_footer(plot: LinePlot, x: FittedAxis, top: int, left: int) -> list[Markup]:
    if not plot.footer:
        return []
    parts = [text(plot.footer_title, x=8 - left, y=top, class_="name strong")]
    for index, (name, cells) in enumerate(plot.footer):
        y = top + _LINE * (2 * index + 1)
        row = [text(brief(name, _LONGEST_LEGEND), x=8 - left, y=y, class_="key")]
        for place, (at, cell) in enumerate(cells):
            crowded = " crowded" if place % 2 and len(cells) > 4 else ""
            row.append(text(cell, x=x.across(at), y=y + _LINE - 3, class_=f"name middle{crowded}"))
        parts.append(tag("g", *row, class_=f"series-{index % COLOURS}"))
    return parts


def _describe_lines(plot: LinePlot, x: FittedAxis, y: FittedAxis) -> str:
    """Return the first, middle and last point of each series, for a screen reader."""
    described = []
    for series in plot.series:
        if series.points:
            places = sorted({0, len(series.points) // 2, len(series.points) - 1})
        else:
            places = []
        points = (f"{y.write(series.points[place].y)} at {x.write(series.points[place].x)}" for place in places)
        described.append(f"{series.name}: {', '.join(points)}")
    return f"{'; '.join(described)}."


def _draw_dots(plot: DotPlot) -> Chart:
    marks = [mark for _, row in plot.rows for mark in row if mark is not None]
    axis = fit_axis(plot.axis, (value for mark in marks for value in (mark.value, mark.low, mark.high)))
    row_height = 16 + 7 * len(plot.series)
    height = row_height * len(plot.rows)
    parts = axis.draw_below(height)
    labels = [brief(label, _LONGEST_LABEL) for label, _ in plot.rows]
    for place, ((label, row), shown) in enumerate(zip(plot.rows, labels, strict=True)):
        middle = row_height * (place + 0.5)
        parts.append(text(tag("title", label), shown, x=-10, y=middle + 4, class_="name end"))
        for index, mark in enumerate(row):
            if mark is not None:
                y = middle + 7 * (index - (len(row) - 1) / 2)
                if plot.has_bars:
                    drawn = [_draw_bar(mark, axis, y)]
                else:
                    drawn = draw_mark(mark, axis, y, index)
                hover = tag("title", f"{label}, {plot.series[index]}: {axis.write(mark.value)}")
                parts.append(tag("g", hover, *drawn, class_=f"series-{index % COLOURS}"))
    legend = _draw_legend(plot.series, has_lines=False)
    values = (f"{label}: {', '.join(axis.write(mark.value) for mark in row if mark)}" for label, row in plot.rows)
    drawing = canvas(plot.title, f"{'; '.join(values)}.", height + (46 if plot.axis.label else 26), [*parts, *legend])
    return Chart(drawing, left=gutter(labels), right=28, top=_LINE * len(legend) + 8)


def _draw_bar(mark: Mark, axis: FittedAxis, y: float) -> Markup:
    return tag("rect", x=0, y=y - 7, width=axis.across(mark.value), height=14, class_="point")
