"""A study's tables and figures (*exhibits*) as formatted text and plain numbers, independent of the output format."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from fedbucket.learners.results.comparison import MetricComparison
from fedbucket.wording import SPACE

CI = f"95{SPACE}% CI"


class Mark(NamedTuple):
    """A value to draw, with its interval if it has one. A reference level is drawn hollow."""

    value: float
    low: float | None = None
    high: float | None = None
    is_reference: bool = False


@dataclass(frozen=True)
class Axis:
    """An axis of a plot.

    Attributes:
        scale: "percent" writes shares as percentages, and "date" takes ordinal days.
        limits: the lowest and the highest value on the axis; None fits them to the data.
        reference: a value at which a line is drawn, such as an odds ratio of 1.
    """

    label: str = ""
    scale: Literal["linear", "log", "percent", "date"] = "linear"
    limits: tuple[float, float] | None = None
    reference: float | None = None


@dataclass(frozen=True)
class Row:
    """One row of a table. Without cells it is the heading of the indented rows below it.

    Attributes:
        mark: the row's point in the table's forest plot.
        full_label: the label to use in an output that shows the row without its heading.
        rank: a shortened table keeps the rows of the lowest rank, and of those the first.
        noun: what the row is, such as "site effect". A shortened table counts the rows that it omits by their noun.
    """

    label: str
    cells: tuple[str, ...] = ()
    mark: Mark | None = None
    is_indented: bool = False
    is_strong: bool = False
    full_label: str | None = None
    rank: int = 0
    noun: str = ""


@dataclass(frozen=True)
class Table:
    """A table as a journal prints it.

    Attributes:
        name: its id on a page, and the stem of its files.
        head: the column headings, starting with that of the row labels. A line break starts a smaller second line.
        axis: if given, the rows' marks are drawn on this axis as a forest plot.
        plotted: the index of the cell whose value each row's mark shows.
        scope: the rows behind the figures, such as "On 400 test rows". It heads the labels where there is no caption.
    """

    name: str
    caption: str
    head: tuple[str, ...]
    rows: tuple[Row, ...]
    notes: tuple[str, ...] = ()
    axis: Axis | None = None
    plotted: int = 0
    scope: str = ""

    @property
    def is_forest(self) -> bool:
        """Whether the table has a forest plot to draw: an axis, and a mark that is not just a reference level."""
        if self.axis is None:
            return False
        marks = (row.mark for row in self.rows if row.mark)
        return any(not mark.is_reference for mark in marks)


class Point(NamedTuple):
    """A point of a series. `low` and `high` bound y, and `left` and `right` bound x."""

    x: float
    y: float
    low: float | None = None
    high: float | None = None
    left: float | None = None
    right: float | None = None


@dataclass(frozen=True)
class Series:
    """A line with a band for its intervals or, with `is_scatter`, single points with bars."""

    name: str
    points: tuple[Point, ...]
    is_scatter: bool = False


_FooterCell = tuple[float, str]  # the position on the x axis, and the text
_FooterRow = tuple[str, tuple[_FooterCell, ...]]  # the row's name, and its cells


@dataclass(frozen=True)
class LinePlot:
    """Series on two axes.

    Attributes:
        has_diagonal: whether a line joins the lower left and upper right corners, as in a ROC plot.
        footer_title, footer: rows of numbers below the plot, such as the numbers at risk. Each row is a name and a
            tuple of (x position, text) pairs.
    """

    title: str
    x: Axis
    y: Axis
    series: tuple[Series, ...]
    has_diagonal: bool = False
    footer_title: str = ""
    footer: tuple[_FooterRow, ...] = ()


@dataclass(frozen=True)
class DotPlot:
    """A plot with labelled rows. Each row has one mark for each of `series`, or None where a series has no value."""

    title: str
    axis: Axis
    series: tuple[str, ...]
    rows: tuple[tuple[str, tuple[Mark | None, ...]], ...]
    has_bars: bool = False  # draws each mark as a bar instead of a dot


@dataclass(frozen=True)
class RoundsPlot:
    """One metric of the federated model by round, compared with the baselines' values.

    Attributes:
        scored: pairs of a round's number and the metric's value in that round.
        void: the numbers of the rounds that closed without updating the model.
        constant: the display name of the constant baseline.
    """

    title: str
    result: MetricComparison
    scored: Sequence[tuple[int, float | None]]
    void: Sequence[int]
    constant: str


@dataclass(frozen=True)
class HeatMap:
    """A grid of coloured cells, `rows` by `columns`. The colours are strongest at ±`limit`, and vanish at 0."""

    title: str
    x_label: str
    y_label: str
    columns: tuple[str, ...]
    rows: tuple[str, ...]
    values: tuple[tuple[float, ...], ...]
    limit: float


Plot = LinePlot | DotPlot | RoundsPlot | HeatMap


@dataclass(frozen=True)
class Figure:
    """One or more plots under one caption. `name` is its id on a page, and the stem of its file."""

    name: str
    caption: str
    plots: tuple[Plot, ...]
    notes: tuple[str, ...] = ()


Exhibit = Table | Figure
