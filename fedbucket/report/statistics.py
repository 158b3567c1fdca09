"""The page of a statistics round: each column's noised counts, beside the noise that theory gives them."""

from collections.abc import Mapping
from typing import Any

from fedbucket.report.baseline_table import format_cell
from fedbucket.report.html import fill


def render(found: Mapping[str, Any]) -> str:
    """Return the page as HTML, of what `fedbucket statistics --json` prints."""
    largest = max((count for column in found["columns"].values() for count in column["counts"].values()), default=0)
    return fill("statistics.html", found=found, largest=max(largest, 1), format_cell=format_cell)
