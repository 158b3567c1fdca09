"""A regression's results for people: the coefficient table as lines and rows, a forest plot, and survival curves."""

import json
from collections.abc import Mapping
from typing import Any

from fedbucket.learners.regression.estimates import Coefficient, Estimates
from fedbucket.wording import DASH

_DIGITS = 4


def estimates_in(summary: Mapping[str, Any]) -> Estimates | None:
    """Return the results in a run's summary; None unless its model is a regression."""
    found = summary.get("regression")
    return Estimates.from_bytes(json.dumps(found).encode(), "regression in summary.json") if found else None


def describe_rows(results: Estimates) -> str:
    """Return the model and its number of rows in one sentence."""
    cases = {"hazard ratio": "events", "rate ratio": "counted in all", "odds ratio": "cases"}.get(results.ratio or "")
    return f"{results.model}: {results.rows} rows" + (f", {results.cases} {cases}." if cases else ".")


def list_cells(results: Estimates) -> list[list[str]]:
    """Return the coefficient table with its head, without the columns that are withheld."""
    head, with_intervals = ["term", "estimate"], results.withheld is None
    head += ["std. error", "95 % interval", "p"] * with_intervals
    head += [results.ratio + " (95 % interval)" * with_intervals] if results.ratio else []
    return [head, *(_format_row(each, with_intervals, results.ratio is not None) for each in results.coefficients)]


def name_group(results: Estimates, level: str) -> str:
    """Return the label of a survival curve."""
    return f"{results.grouped_by}: {level}" if results.grouped_by else "all rows"


def list_curve_cells(results: Estimates) -> list[list[str]]:
    """Return survival as a table: one row per time, one column per group."""
    points = results.curves
    cells = {(each.group, each.time): f"{each.survival:.3f} ({each.low:.3f} to {each.high:.3f})" for each in points}
    groups, times = dict.fromkeys(each.group for each in points), sorted({each.time for each in points})
    rows = [[f"{time:g}", *(cells.get((group, time), DASH) for group in groups)] for time in times]
    return [["survival at", *(name_group(results, group) for group in groups)], *rows]


def describe_estimates(results: Estimates) -> list[str]:
    """Return the results as lines for a terminal. A failed fit's problem is reported with the run's outcome."""
    lines = [describe_rows(results)] if results.coefficients else []
    lines += _align(list_cells(results)) if results.coefficients else []
    if results.withheld:
        lines.append(f"No standard errors or intervals: {results.withheld}.")
    lines += _align(list_curve_cells(results)) if results.curves else []
    return [*lines, *(results.notes if lines else ())]


def _format_row(row: Coefficient, with_intervals: bool, with_ratio: bool) -> list[str]:
    cells = [row.term, _number(row.estimate)]
    if with_intervals:
        p_value = DASH if row.p_value is None else "<0.001" if row.p_value < 0.001 else f"{row.p_value:.3f}"
        cells += [_number(row.standard_error), f"{_number(row.low)} to {_number(row.high)}", p_value]
    if with_ratio:
        interval = f" ({_number(row.ratio_low)} to {_number(row.ratio_high)})" * with_intervals
        cells.append(DASH if row.ratio is None else _number(row.ratio) + interval)
    return cells


def _number(value: float | None) -> str:
    return DASH if value is None else f"{value:.{_DIGITS}g}".replace("-", "\N{MINUS SIGN}", value < 0)


def _align(rows: list[list[str]]) -> list[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    aligned = ([row[0].ljust(widths[0]), *map(str.rjust, row[1:], widths[1:])] for row in rows)
    return [f"  {'  '.join(row)}" for row in aligned]
