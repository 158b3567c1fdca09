"""Draws the forest plot of a `Table`: cell by cell for a page, and with its labels and numbers for a file."""

from dataclasses import dataclass
from functools import cached_property

from markupsafe import Markup

from fedbucket.learners.results.exhibits import Row, Table
from fedbucket.reports.figures.axes import FittedAxis, fit_axis
from fedbucket.reports.figures.plots import draw_mark
from fedbucket.reports.figures.svg import LETTER, Chart, canvas, gutter, tag, text
from fedbucket.wording import brief

_ROW, _INDENT = 24, 14  # px
_LONGEST_LABEL = 70  # characters


@dataclass(frozen=True)
class Forest:
    """The plot of a table with `is_forest`."""

    table: Table

    @cached_property
    def axis(self) -> FittedAxis:
        """The axis that all rows share."""
        assert self.table.axis is not None, "a forest plot has an axis"
        marks = [row.mark for row in self.table.rows if row.mark is not None]
        return fit_axis(self.table.axis, (value for mark in marks for value in (mark.value, mark.low, mark.high)))

    def draw_head(self) -> Markup:
        """Return the axis's labels, for the head of the plot's column."""
        labels = []
        labelled = self.axis.list_ticks(3 if len(self.table.head) > 4 else 5)
        kept = next((index for index, (value, _) in enumerate(labelled) if value == self.axis.axis.reference), 0)
        for index, (value, label) in enumerate(labelled):
            crowded = " crowded" if (index - kept) % 2 else ""
            labels.append(text(label, x=self.axis.across(value), y="75%", class_=f"tick middle{crowded}"))
        return tag("svg", *labels, aria_hidden="true")

    def draw_cell(self, row: Row) -> Markup:
        """Return a row's mark. Its numbers stand in the table, so a screen reader skips it."""
        parts = []
        if self.axis.axis.reference is not None:
            x = self.axis.across(self.axis.axis.reference)
            parts.append(tag("line", x1=x, x2=x, y1=0, y2="100%", class_="zero"))
        if row.mark is not None:
            parts += draw_mark(row.mark, self.axis, "50%")
        return tag("svg", *parts, aria_hidden="true")

    def draw_whole(self) -> Chart:
        """Return the plot between its labels and its plotted column of numbers."""
        table = self.table
        heading = Row(table.head[0], tuple(each.replace("\n", " ") for each in table.head[1:]), is_strong=True)
        labels = [brief(row.label, _LONGEST_LABEL) for row in (heading, *table.rows)]
        numbers = [row.cells[table.plotted] if row.cells else "" for row in (heading, *table.rows)]
        left = gutter(labels) + _INDENT
        right = round(max(map(len, numbers)) * LETTER) + 24
        height = _ROW * len(table.rows)
        parts = self.axis.draw_below(height)
        for place, (row, label, number) in enumerate(zip((heading, *table.rows), labels, numbers, strict=True)):
            y = _ROW * (place - 0.5)
            style = "name strong" if row.is_strong else "name"
            parts.append(text(label, x=_INDENT * row.is_indented - left, y=y + 4, class_=style))
            parts.append(text(number, x="100%", dx=right, y=y + 4, class_=f"{style} end"))
            if row.mark is not None:
                parts += draw_mark(row.mark, self.axis, y)
        return Chart(canvas(table.caption, "A forest plot with its numbers.", height + 46, parts), left, right, _ROW)
