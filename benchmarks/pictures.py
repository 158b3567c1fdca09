"""Building blocks of the benchmarks' figures: self-contained SVG, readable on light and on dark pages."""

from collections.abc import Sequence
from dataclasses import dataclass

from markupsafe import Markup

from fedbucket.reports.figures.svg import tag, text

WIDTH = 1000
_LINE_HEIGHT = 20
# The classes "first", "second" and "third" are the colours of the data series: blue, brown and grey on a light page.
STYLE = """
:root { --page: #ffffff; --edge: #d0d7de; --ink: #1f2328; --dim: #57606a; --grid: #e8ebee; --tint: #f6f4ef;
        --first: #0a57b0; --second: #9a4b00; --third: #57606a; }
@media (prefers-color-scheme: dark) {
  :root { --page: #12161c; --edge: #3d444d; --ink: #e6edf3; --dim: #9aa5b1; --grid: #252b33; --tint: #1b1f24;
          --first: #79b8ff; --second: #f0b266; --third: #9aa5b1; }
}
text { font: 14px system-ui, -apple-system, "Segoe UI", "Helvetica Neue", "DejaVu Sans", sans-serif; fill: var(--ink); }
.page { fill: var(--page); stroke: var(--edge); }
.title { font-size: 20px; font-weight: 600; } .head { font-size: 15px; font-weight: 600; }
.small { font-size: 13px; } .dim { fill: var(--dim); } .end { text-anchor: end; } .middle { text-anchor: middle; }
.strong { font-weight: 600; } .halo { paint-order: stroke; stroke: var(--page); stroke-width: 4px; }
.grid { stroke: var(--grid); } .axis { stroke: var(--edge); }
.line { fill: none; stroke-width: 2.5; stroke-linejoin: round; } .level { stroke-width: 1.5; stroke-dasharray: 5 4; }
line.first, path.first { stroke: var(--first); } text.first, circle.first { fill: var(--first); }
line.second, path.second { stroke: var(--second); } text.second, circle.second { fill: var(--second); }
line.third, path.third { stroke: var(--third); } text.third, circle.third { fill: var(--third); }
line.range { stroke-width: 5; stroke-opacity: .35; stroke-linecap: round; } .tint { fill: var(--tint); }
.bar { stroke-width: 16; } .whisker { stroke: var(--ink); stroke-width: 2; }
.around { stroke: var(--page); stroke-width: 5; }
circle.mean { stroke: var(--page); stroke-width: 1.5; }
"""


def format_share(value: float, digits: int = 2) -> str:
    """Format a number between 0 and 1 without a leading zero: 0, .89, 1."""
    rounded = f"{value:.{digits}f}"
    if float(rounded) in (0, 1):
        return rounded[0]  # "0.00" becomes "0", and "1.00" becomes "1"
    return rounded.removeprefix("0")


def format_exponent(value: float) -> str:
    """Format a small number without a padded exponent: 1e-5."""
    return f"{value:g}".replace("e-0", "e-")


def stack_lines(lines: Sequence[str], class_: str, x: float, first_y: float) -> list[Markup]:
    """Draw lines of text below one another."""
    parts = []
    for number, line in enumerate(lines):
        y = first_y + _LINE_HEIGHT * number
        parts.append(text(line, class_=class_, x=x, y=y))
    return parts


def picture(title: str, description: str, height: float, parts: Sequence[Markup]) -> str:
    """Return an SVG file with `parts` in a frame. The title and the description are for screen readers."""
    frame = tag("rect", class_="page", x=0.5, y=0.5, width=WIDTH - 1, height=height - 1, rx=10)
    head = [tag("title", title, id="title"), tag("desc", description, id="description"), tag("style", Markup(STYLE))]
    attributes = {"role": "img", "aria_labelledby": "title description", "width": WIDTH, "height": height}
    children = [Markup("\n  ") + part for part in (*head, frame, *parts)]
    svg = tag("svg", *children, Markup("\n"), **attributes)
    return str(svg).replace("<svg", f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}"', 1) + "\n"


@dataclass(frozen=True)
class Plot:
    """A panel: its position and size in pixels, and the ranges of its x axis (`across`) and its y axis (`up`)."""

    left: float
    top: float
    width: float
    height: float
    across: tuple[float, float]
    up: tuple[float, float] = (0.0, 1.0)

    def x(self, value: float) -> float:
        low, high = self.across
        from_left = self.width * (value - low) / (high - low)
        return round(self.left + from_left, 1)

    def y(self, value: float) -> float:
        low, high = self.up
        from_top = self.height * (high - value) / (high - low)
        return round(self.top + from_top, 1)

    def levels(self, values: Sequence[float]) -> list[Markup]:
        """Horizontal grid lines at these y values, labelled at the left."""
        right = self.left + self.width
        parts = []
        for value in values:
            y = self.y(value)
            parts.append(tag("line", class_="grid", x1=self.left, x2=right, y1=y, y2=y))
            parts.append(text(format_share(value), class_="small dim end", x=self.left - 8, y=y + 4))
        return parts

    def marks(self, values: Sequence[tuple[float, str]]) -> list[Markup]:
        """The x axis, with a label for each (x, text)."""
        bottom = self.top + self.height
        line = tag("line", class_="axis", x1=self.left, x2=self.left + self.width, y1=bottom, y2=bottom)
        labels = [text(label, class_="small dim middle", x=self.x(value), y=bottom + 20) for value, label in values]
        return [line, *labels]

    def curve(self, points: Sequence[tuple[float, float]], class_: str) -> Markup:
        """A line through the (x, y) points, in order."""
        vertices = [f"{self.x(x)},{self.y(y)}" for x, y in points]
        path = "M" + " ".join(vertices)  # SVG moves to the first vertex, and draws lines through the others
        return tag("path", class_=f"line {class_}", d=path)

    def spread(self, at: float, values: Sequence[float], mean: float, class_: str, number: bool = True) -> list[Markup]:
        """A vertical bar at x = `at` for the range of `values`, and a dot for their mean.

        If `number` is true, the mean is also printed below the bar.
        """
        x = self.x(at)
        bottom = self.y(min(values))
        bar = tag("line", class_=f"range {class_}", x1=x, x2=x, y1=self.y(max(values)), y2=bottom)
        dot = tag("circle", class_=f"mean {class_}", cx=x, cy=self.y(mean), r=4.5)
        if not number:
            return [bar, dot]
        dot_bottom = self.y(mean) + 4
        below = round(max(bottom, dot_bottom) + 16, 1)  # one line of text below both the bar and the dot
        return [bar, dot, text(format_share(mean), class_=f"small middle strong halo {class_}", x=x, y=below)]

    def band(self, begin: float, label: str) -> list[Markup]:
        """A tinted area from x = `begin` to the right edge, with a label at the bottom."""
        right = self.left + self.width
        bottom = self.top + self.height
        box = {"x": self.x(begin), "y": self.top, "width": round(right - self.x(begin), 1), "height": self.height}
        return [tag("rect", class_="tint", **box), text(label, class_="small dim end", x=right - 6, y=bottom - 5)]

    def level(self, value: float, class_: str) -> Markup:
        """A dashed reference line at y = `value`. For the grid lines, see `levels`."""
        y = self.y(value)
        return tag("line", class_=f"level {class_}", x1=self.left, x2=self.left + self.width, y1=y, y2=y)
