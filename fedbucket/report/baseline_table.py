"""A baseline table as CSV, and its cells as the page shows them."""

import csv
import io
import math
from collections.abc import Mapping
from typing import Any

from fedbucket.exchange.visible import escape_formulas

_LINE = ("column", "statistic", "level")
_CELL = ("value", "noise", "share", "share_noise")


def format_csv(baseline: Mapping[str, Any]) -> str:
    """Return one CSV row per line and group. A value that noise hides is empty."""
    text = io.StringIO()
    writer = csv.writer(text)
    writer.writerow([*_LINE, "group", *_CELL, "bin_width"])
    for line in baseline["lines"]:
        for group, cell in zip(baseline["groups"], line["cells"], strict=True):
            values = [*(line[name] for name in _LINE), group, *map(cell.get, _CELL), line["bin_width"]]
            writer.writerow(
                escape_formulas(float(f"{each:.12g}") if isinstance(each, float) else each for each in values)
            )
    return text.getvalue()


def format_cell(line: Mapping[str, Any], cell: Mapping[str, Any]) -> tuple[str, str]:
    """Return a cell's value and its noise, each rounded to what the noise leaves meaningful."""
    if not cell:
        return "–", ""
    value, noise = cell["value"], cell["noise"]
    if isinstance(value, str):
        return value, f"± {noise:.0f} days" if noise else ""
    if line["statistic"] in ("count", "missing"):
        shown, error = f"{max(round(value), 0):,}", f"± {noise:.0f}" if noise >= 1 else f"± {noise:.1g}"
        if "share" in cell:
            shown += f" ({100 * cell['share']:.1f} %)"
            error += f" ({100 * cell['share_noise']:.1f} %)"
        return shown, error if noise else ""
    step = max(noise, (line["bin_width"] or 0) / 10) or abs(value) / 1000 or 1.0
    decimals = max(0, 1 - math.floor(math.log10(step)))
    return f"{value:,.{decimals}f}", f"± {noise:,.{decimals}f}" if noise else ""
