"""Draw the forest plot of a `Table` as SVG.

In the HTML report, the plot is a column of the table, with one drawing per cell. For an exported file, `draw_whole`
makes a single drawing that includes the labels and numbers.
"""

from dataclasses import dataclass
from functools import cached_property

from markupsafe import Markup

from fedbucket.learners.results.exhibits import Row, Table
from fedbucket.reports.figures.axes import FittedAxis, fit_axis_to_marks
from fedbucket.reports.figures.plots import draw_mark
from fedbucket.reports.figures.svg import AXIS_HEIGHT, LETTER, TEXT_DROP, Chart, canvas, gutter_width, tag, text
from fedbucket.wording import shorten_name

_ROW_HEIGHT = 24  # px
_INDENT = 14  # px
_LONGEST_LABEL = 70  # characters
_NUMBERS_GAP = 24  # px between the plot and its column of numbers
_MAX_COLUMNS_BESIDE_WIDE_PLOT = 4  # a table with more columns leaves room for fewer ticks


@dataclass(frozen=True)
class ForestPlot:
    """The forest plot of a table whose `is_forest` is true: one estimate and its interval per row."""

    table: Table

    @cached_property
    def axis(self) -> FittedAxis:
        """The axis that all rows share."""
        assert self.table.axis is not None, "a forest plot has an axis"
        return fit_axis_to_marks(self.table.axis, (row.mark for row in self.table.rows))

    def draw_head(self) -> Markup:
        """Return the axis's labels, for the head of the plot's column."""
        is_narrow = len(self.table.head) > _MAX_COLUMNS_BESIDE_WIDE_PLOT
        ticks = self.axis.list_ticks(max_ticks=3 if is_narrow else 5)
        # On a phone, every other label is hidden. Count from the reference line (for example, at an odds ratio of 1),
        # so that its label stays.
        values = [value for value, _ in ticks]
        reference = self.axis.axis.reference
        reference_index = values.index(reference) if reference in values else 0
        labels = []
        for index, (value, label) in enumerate(ticks):
            is_hidden_on_phone = (index - reference_index) % 2 == 1
            style = "tick middle crowded" if is_hidden_on_phone else "tick middle"
            labels.append(text(label, x=self.axis.across(value), y="75%", class_=style))
        return tag("svg", *labels, aria_hidden="true")

    def draw_cell(self, row: Row) -> Markup:
        """Draw a row's point and interval. Screen readers skip the drawing, because the table has its numbers."""
        parts = []
        reference = self.axis.axis.reference
        if reference is not None:
            x = self.axis.across(reference)
            parts.append(tag("line", x1=x, x2=x, y1=0, y2="100%", class_="zero"))
        if row.mark is not None:
            parts += draw_mark(row.mark, self.axis, y="50%")
        return tag("svg", *parts, aria_hidden="true")

    def draw_whole(self) -> Chart:
        """Draw the whole plot, with the rows' labels at its left and the plotted numbers at its right."""
        table = self.table
        headings = tuple(heading.replace("\n", " ") for heading in table.head[1:])
        rows = [Row(table.head[0], headings, is_strong=True), *table.rows]
        labels = [shorten_name(row.label, _LONGEST_LABEL) for row in rows]
        # `plotted` is the index of the cell that the plot shows. A row without cells is the heading of a group.
        numbers = [row.cells[table.plotted] if row.cells else "" for row in rows]
        left_margin = gutter_width(labels) + _INDENT
        numbers_width = round(max(map(len, numbers)) * LETTER)  # LETTER is the width of one character
        right_margin = numbers_width + _NUMBERS_GAP
        height = _ROW_HEIGHT * len(table.rows)
        parts = self.axis.draw_below(height)
        for index, (row, label, number) in enumerate(zip(rows, labels, numbers, strict=True)):
            y = _ROW_HEIGHT * (index - 0.5)  # the row's middle; row 0 is the heading, which lies above y = 0
            style = "name strong" if row.is_strong else "name"
            indent = _INDENT if row.is_indented else 0
            parts.append(text(label, x=indent - left_margin, y=y + TEXT_DROP, class_=style))
            parts.append(text(number, x="100%", dx=right_margin, y=y + TEXT_DROP, class_=f"{style} end"))
            if row.mark is not None:
                parts += draw_mark(row.mark, self.axis, y)
        drawing = canvas(table.caption, "A forest plot with its numbers.", height + AXIS_HEIGHT, parts)
        return Chart(drawing, left=left_margin, right=right_margin, top=_ROW_HEIGHT)
