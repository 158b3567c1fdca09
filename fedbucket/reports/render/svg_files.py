"""A result's figures as standalone SVG files, for downloads, exports and notebooks.

The charts on a report page rely on the page's style sheet and give positions as percentages. This module converts
them to pixel positions and inline attributes, which drawing programs and word processors can read.
"""

from collections.abc import Iterator, Sequence
from textwrap import wrap
from xml.etree.ElementTree import Element, SubElement, fromstring, tostring

from markupsafe import Markup

from fedbucket.learners.results.exhibits import Exhibit, Figure
from fedbucket.learners.results.flow import Flow
from fedbucket.learners.results.made_up import MARK
from fedbucket.learners.results.study import StudyResult
from fedbucket.reports.figures.forest import ForestPlot
from fedbucket.reports.figures.plots import draw_figure
from fedbucket.reports.figures.svg import Chart, canvas, tag, text
from fedbucket.reports.render.text import plain_text

_CHARTS_PER_ROW = 2
_WIDE_PLOT = 520  # px, for a figure with a single plot
_NARROW_PLOT = 300  # px
_MARGIN = 16  # px
_LINE_HEIGHT = 18  # px
_TITLE_LETTER_WIDTH = 7  # px
_TITLE_BASELINE = 12  # px from the top of a title's line
# The flow diagram, in px. An arrow leads down from each stage's box, and a side box counts the rows that drop out.
_FLOW_WIDTH = 600
_STAGE_HEIGHT = 48
_LABEL_BASELINE = 20  # from the top of a stage's box
_COUNT_BASELINE = 38
_STAGE_WIDTH = 260
_TEXT_INDENT = 12  # from the left edge of a box
_ARROW_X = 60
_SHORTEST_ARROW = 44  # each line of the side box makes the arrow longer
_ARROWHEAD_LENGTH = 8
_ARROWHEAD_HALF_WIDTH = 5
_SIDE_BOX_X = 180
_SIDE_BOX_WIDTH = 400
_SIDE_BOX_MARGIN = 16  # above and below
_REASON_BASELINE = 35  # of the side box's first line, from the top of the arrow
_REASON_LENGTH = 60  # characters in a line of the flow diagram
_INK = "#1b1f24"
_SOFT = "#565d66"
_ORANGE = "#ab4a0a"
_GREY = "#4a5058"
_SERIES_COLOURS = ("#0b57a4", _ORANGE, "#1b7340", "#7b3fa0", _GREY, "#a02c5a")
_DASHES = ("none", "7 4", "2 4", "11 4 2 4", "4 4", "14 5")
# The SVG attributes for each class of report.css. The placeholders COLOUR and DASHES are filled in per series.
_STYLES = {
    "grid": "stroke:#e2dfd8",
    "zero": f"stroke:{_SOFT}",
    "tick": f"fill:{_SOFT}",
    "key": "fill:COLOUR",
    "arrow": "fill:COLOUR",
    "strong": "font-weight:bold",
    "end": "text-anchor:end",
    "middle": "text-anchor:middle",
    "path": "fill:none;stroke:COLOUR;stroke-width:2.25;stroke-dasharray:DASHES",
    "curve": "stroke:COLOUR;stroke-width:2.25;stroke-linecap:round",
    "bar": "stroke:COLOUR;stroke-width:2",
    "band": "fill:COLOUR;opacity:0.16",
    "point": "fill:COLOUR",
    "dot": "fill:COLOUR",
    "hollow": "fill:white;stroke:COLOUR;stroke-width:1.5",
    "void": "fill:#d8d3c8;opacity:0.5",
    "box": f"fill:none;stroke:{_INK}",
}
# The lines that mark the scores of the pooled, local-only and constant models.
_REFERENCE_LINES = {
    "pooled": f"stroke:{_GREY};stroke-width:1.75;stroke-dasharray:7 4",
    "alone": f"stroke:{_ORANGE};stroke-width:1.75;stroke-dasharray:2 3",
    "constant": f"stroke:{_SOFT}",
}


def list_files(result: StudyResult, with_details: bool = True) -> Iterator[tuple[str, str, str]]:
    """Yield the file name, caption and SVG text of each figure. The flow diagram comes last.

    Args:
        with_details: also yield the secondary figures in `result.details`.
    """
    stamp = ". ".join(filter(None, [MARK if result.is_made_up else "", result.subject]))
    exhibits = list(result.exhibits)
    if with_details:
        exhibits += result.details
    for exhibit in exhibits:
        content = draw_exhibit(exhibit, stamp)
        if content is not None:
            yield f"{exhibit.name}.svg", exhibit.caption, content
    if result.flow is not None:
        diagram = _compose(result.flow.title, [("", _draw_flow(result.flow))], _FLOW_WIDTH, stamp)
        yield "flow.svg", result.flow.title, diagram


def draw_exhibit(exhibit: Exhibit, stamp: str = "") -> str | None:
    """Return a figure or a forest plot as the text of an SVG file; None for a plain table."""
    if isinstance(exhibit, Figure):
        plot_width = _WIDE_PLOT if len(exhibit.plots) == 1 else _NARROW_PLOT
        return _compose(exhibit.caption, draw_figure(exhibit), plot_width, stamp)
    if exhibit.is_forest:
        return _compose(exhibit.caption, [("", ForestPlot(exhibit).draw_whole())], _NARROW_PLOT, stamp)
    return None


def _compose(caption: str, charts: Sequence[tuple[str, Chart]], plot_width: int, stamp: str) -> str:
    """Return an SVG file with the (title, chart) pairs in up to two columns. A single chart is drawn without title.

    Args:
        stamp: a text to draw above the charts; "" for none.
    """
    root = Element("svg", {"xmlns": "http://www.w3.org/2000/svg", "role": "img", "fill": _INK, "font-size": "12"})
    root.set("font-family", "Helvetica, Arial, sans-serif")
    SubElement(root, "title").text = plain_text(caption)
    SubElement(root, "rect", width="100%", height="100%", fill="white")
    left = max(chart.left for _, chart in charts)
    right = max(chart.right for _, chart in charts)
    column_width = left + plot_width + right + _MARGIN
    top = _MARGIN
    stamp_lines = wrap(stamp, column_width // _TITLE_LETTER_WIDTH, break_on_hyphens=False)
    _add_title(root, stamp_lines, _MARGIN, top)
    top += _LINE_HEIGHT * len(stamp_lines)
    if len(charts) == 1:  # the caption serves as the chart's title
        charts = [("", chart) for _, chart in charts]
    for start in range(0, len(charts), _CHARTS_PER_ROW):
        row = charts[start : start + _CHARTS_PER_ROW]
        titles = [wrap(plain_text(title), column_width // _TITLE_LETTER_WIDTH) for title, _ in row]
        title_height = _LINE_HEIGHT * max(map(len, titles))
        plot_top = top + title_height + max(chart.top for _, chart in row)
        heights = []
        for column, (_, chart) in enumerate(row):
            x = _MARGIN + column * column_width
            _add_title(root, titles[column], x, top)
            heights.append(_add_chart(root, chart, x + left, plot_top, plot_width))
        top = plot_top + max(heights) + _MARGIN
    width = _MARGIN + column_width * min(len(charts), _CHARTS_PER_ROW)
    root.attrib |= {"width": str(width), "height": str(top), "viewBox": f"0 0 {width} {top}"}
    return f'<?xml version="1.0" encoding="UTF-8"?>\n{tostring(root, encoding="unicode")}\n'


def _add_title(root: Element, lines: Sequence[str], left: int, top: int) -> None:
    for number, line in enumerate(lines):
        y = top + _TITLE_BASELINE + _LINE_HEIGHT * number
        title_line = SubElement(root, "text", {"x": str(left), "y": str(y), "font-weight": "bold"})
        title_line.text = line


def _add_chart(root: Element, chart: Chart, left: int, top: int, plot_width: int) -> int:
    """Add a chart to `root` with its origin at (left, top), and return its height in pixels."""
    drawing = fromstring(plain_text(str(chart.svg)))
    group = SubElement(root, "g", transform=f"translate({left} {top})")
    for child in drawing:
        if child.tag != "title":  # the file has the caption as its title
            _convert_to_pixels(child, plot_width)
            _inline_styles(child, series=0)
            group.append(child)
    return int(drawing.attrib["height"])


def _convert_to_pixels(element: Element, width: int) -> None:
    """Convert the horizontal positions in an element and its children from percentages of `width` to pixels."""
    if "viewBox" in element.attrib:  # a curve's nested SVG, in which x runs from 0 to 100 over the plot's width
        element.tag = "g"
        element.attrib = {}
        for shape in element:
            corners = []
            for corner in shape.attrib["points"].split():
                x_percent, y = corner.split(",")
                x_pixels = float(x_percent) * width / 100
                corners.append(f"{x_pixels:.1f},{y}")
            shape.set("points", " ".join(corners))
    elif element.tag == "svg":  # a nested SVG that clips a curve to the plot
        element.set("width", str(width))
    for name in ("x", "x1", "x2", "cx", "width"):
        if element.get(name, "").endswith("%"):
            percent = float(element.attrib[name].removesuffix("%"))
            element.set(name, f"{percent * width / 100:.1f}")
    for child in element:
        _convert_to_pixels(child, width)


def _inline_styles(element: Element, series: int) -> None:
    """Replace the CSS classes of an element and its children by attributes. `series` selects the colour."""
    classes = element.attrib.pop("class", "").split()
    for name in classes:
        if name.startswith("series-"):
            series = int(name.removeprefix("series-"))

    styles = _STYLES
    if element.tag == "line":  # a reference line's label has the same class as the line, but must not get its stroke
        styles = _STYLES | _REFERENCE_LINES
    for name in classes:
        if name not in styles:
            continue
        style = styles[name].replace("COLOUR", _SERIES_COLOURS[series]).replace("DASHES", _DASHES[series])
        for declaration in style.split(";"):
            attribute, value = declaration.split(":")
            element.set(attribute, value)
    for child in element:
        _inline_styles(child, series)


def _draw_flow(flow: Flow) -> Chart:
    """Draw a box for each stage, with an arrow to the next and a side box for the rows that leave."""
    parts: list[Markup] = []
    y = 0
    for number, stage in enumerate(flow.stages, start=1):
        parts.append(tag("rect", x=0, y=y, width=_STAGE_WIDTH, height=_STAGE_HEIGHT, class_="box"))
        parts.append(text(stage.label, x=_TEXT_INDENT, y=y + _LABEL_BASELINE))
        parts.append(text(stage.count, x=_TEXT_INDENT, y=y + _COUNT_BASELINE, class_="strong"))
        y += _STAGE_HEIGHT
        if number < len(flow.stages):
            reasons = []
            for reason, count in stage.exclusions:
                reasons += wrap(f"{reason}: {count}", _REASON_LENGTH)
            arrow_length = _LINE_HEIGHT * len(reasons) + _SHORTEST_ARROW
            parts += _draw_arrow(y, arrow_length)
            if reasons:
                parts += _draw_side_box(reasons, y, arrow_length)
            y += arrow_length
    return Chart(canvas(flow.title, "A flow diagram with its counts.", y, parts), left=0, right=0)


def _draw_arrow(top: int, length: int) -> Iterator[Markup]:
    """Draw the arrow that leads down to the next stage."""
    tip = top + length
    head_top = tip - _ARROWHEAD_LENGTH
    head_left = _ARROW_X - _ARROWHEAD_HALF_WIDTH
    head_right = _ARROW_X + _ARROWHEAD_HALF_WIDTH
    yield tag("line", x1=_ARROW_X, x2=_ARROW_X, y1=top, y2=tip, class_="box")
    yield tag("polygon", points=f"{head_left},{head_top} {head_right},{head_top} {_ARROW_X},{tip}")


def _draw_side_box(lines: Sequence[str], arrow_top: int, arrow_length: int) -> Iterator[Markup]:
    """Draw a box with `lines` of text, connected to the middle of an arrow."""
    middle = arrow_top + arrow_length / 2
    box_height = arrow_length - 2 * _SIDE_BOX_MARGIN
    box_top = arrow_top + _SIDE_BOX_MARGIN
    yield tag("line", x1=_ARROW_X, x2=_SIDE_BOX_X, y1=middle, y2=middle, class_="box")
    yield tag("rect", x=_SIDE_BOX_X, y=box_top, width=_SIDE_BOX_WIDTH, height=box_height, class_="box")
    for number, line in enumerate(lines):
        yield text(line, x=_SIDE_BOX_X + _TEXT_INDENT, y=arrow_top + _REASON_BASELINE + _LINE_HEIGHT * number)
