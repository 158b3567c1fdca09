"""Draw a `HeatMap` as inline SVG. A cell's colour shows the sign of its value, and its opacity shows the magnitude."""

from markupsafe import Markup

from fedbucket.learners.results.exhibits import HeatMap
from fedbucket.learners.results.rounding import format_significant
from fedbucket.reports.figures.svg import LETTER, TEXT_DROP, TITLE_INSET, Chart, canvas, gutter_width, tag, text
from fedbucket.wording import shorten_name

_HEIGHT = 160  # px for all rows together, unless that breaks one of the next two limits
_MIN_ROW_HEIGHT = 16  # px
_MAX_ROW_HEIGHT = 40  # px
_LONGEST_LABEL = 16  # characters
_MIN_WIDTH = 230  # px: the plot's width on a phone
_LINE_HEIGHT = 14  # px, between staggered labels
_KEY_STEPS = 4  # swatches on each side of zero
_SWATCH_WIDTH = 4  # percent of the plot's width
_KEY_CENTRE = 50  # percent of the plot's width
_TITLE_GAP = 20  # px from the cells to the baseline of the axis's title, not counting the lines of labels
_KEY_ROOM = 26  # px below that baseline


def draw_heat_map(plot: HeatMap) -> Chart:
    """Draw the cells, with the first row at the bottom, and below them a colour key."""
    row_height = min(max(_HEIGHT // len(plot.rows), _MIN_ROW_HEIGHT), _MAX_ROW_HEIGHT)
    height = row_height * len(plot.rows)
    cell_width = 100 / len(plot.columns)  # in percent
    labels = [shorten_name(row, _LONGEST_LABEL) for row in plot.rows]
    left = gutter_width(labels)
    parts = []
    cells = []
    for row_index, (row, label, values) in enumerate(zip(plot.rows, labels, plot.values, strict=True)):
        y = height - row_height * (row_index + 1)
        parts.append(text(label, x=-8, y=y + row_height / 2 + TEXT_DROP, class_="tick end"))
        for column_index, (column, value) in enumerate(zip(plot.columns, values, strict=True)):
            tooltip = f"{row}, {column}: {_format_signed(value)}"
            cells.append((value, tooltip))
            x = column_index * cell_width
            box = {"x": f"{x:.2f}%", "y": y, "width": f"{cell_width:.2f}%", "height": row_height}
            parts.append(_draw_cell(value / plot.limit, tag("title", tooltip), **box))

    # Below the cells come the columns' labels, the axis's title and the key. Distances are in px.
    column_labels, num_lines = _label_columns(plot, top=height + 16)
    title_baseline = height + _TITLE_GAP + _LINE_HEIGHT * num_lines
    key_top = title_baseline + 10
    total_height = title_baseline + _KEY_ROOM
    parts += column_labels
    parts.append(text(plot.y_label, x=TITLE_INSET - left, y=-8, class_="name"))
    parts.append(text(plot.x_label, x="50%", y=title_baseline, class_="name middle"))
    parts += _draw_key(plot.limit, key_top)

    _, highest_tooltip = max(cells)
    _, lowest_tooltip = min(cells)
    description = f"Highest at {highest_tooltip}. Lowest at {lowest_tooltip}."
    return Chart(canvas(plot.title, description, total_height, parts), left=left, right=28, top=24)


def _draw_cell(relative_value: float, *inside: Markup, **box: object) -> Markup:
    """Return the rectangle for a value that has been divided by the plot's `limit`, at which a cell is fully opaque."""
    colour = "point series-1" if relative_value > 0 else "point series-0"  # classes in the report's style sheet
    return tag("rect", *inside, class_=colour, fill_opacity=f"{min(abs(relative_value), 1):.2f}", **box)


def _label_columns(plot: HeatMap, top: int) -> tuple[list[Markup], int]:
    """Return the columns' labels and their number of lines. Labels that would overlap are staggered over more lines."""
    labels = [shorten_name(column, _LONGEST_LABEL) for column in plot.columns]
    needed_width = max(map(len, labels)) * LETTER * len(labels)  # `LETTER` is a character's width in px
    num_lines = 1 + int(needed_width / _MIN_WIDTH)
    ticks = []
    for index, label in enumerate(labels):
        centre = 100 * (index + 0.5) / len(labels)
        y = top + _LINE_HEIGHT * (index % num_lines)
        ticks.append(text(label, x=f"{centre:.2f}%", y=y, class_="tick middle"))
    return ticks, num_lines


def _draw_key(limit: float, top: int) -> list[Markup]:
    """Return a centred row of swatches from −`limit` to `limit`, with a label at each end."""
    swatches = []
    for step in range(-_KEY_STEPS, _KEY_STEPS + 1):
        centre_percent = _KEY_CENTRE + _SWATCH_WIDTH * step
        left_percent = centre_percent - _SWATCH_WIDTH // 2
        swatches.append(
            _draw_cell(step / _KEY_STEPS, x=f"{left_percent}%", y=top, width=f"{_SWATCH_WIDTH}%", height=10)
        )
    baseline = top + 9  # 1 px above the swatches' lower edge
    # The swatches reach from 32 % to 68 % of the width, and the labels stand just outside them.
    low_label = text(_format_signed(-limit), x="30%", y=baseline, class_="tick end")
    high_label = text(_format_signed(limit), x="70%", y=baseline, class_="tick")
    return [low_label, *swatches, high_label]


def _format_signed(value: float) -> str:
    sign = "+" if value > 0 else ""
    return sign + format_significant(value, 2)
