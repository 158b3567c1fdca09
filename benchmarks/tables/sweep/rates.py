"""Count the figures that equal or cover their reference, and list what went wrong."""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

from benchmarks.tables.sweep.analyses import Analysis
from benchmarks.tables.sweep.figures import TOTAL, Figure

_TOTAL_TOLERANCE = 0.25


def summarise(tables: Mapping[str, Sequence[Analysis]]) -> dict[str, Any]:
    """Return the rates by analysis and kind of figure, the wrong figures, the failures and the demanded options."""
    verdicts = defaultdict[str, list[bool | None]](list)
    wrong = []
    failures = []
    flags = defaultdict[str, set[str]](set)
    for table, analyses in tables.items():
        for analysis in analyses:
            failures += [f"{table}, {analysis.name}: {failure}" for failure in analysis.failures]
            flags[table].update(analysis.flags)
            is_exact = analysis.name.startswith("exact")
            for figure in analysis.figures:
                verdict = _judge(figure, is_exact)
                verdicts[f"{analysis.name}, {figure.kind}"].append(verdict)
                if verdict is False and (is_exact or figure.kind == TOTAL):
                    wrong.append(f"{table}, {analysis.name}, {figure.name}: {figure.value:.6g} for {figure.truth:.6g}")
    return {
        "tables": len(tables),
        "right, given and withheld": {label: _count(found) for label, found in sorted(verdicts.items())},
        "wrong exact figures and totals": wrong,
        "failures": failures,
        "demanded options": {table: " ".join(sorted(options)) for table, options in flags.items() if options},
    }


def _judge(figure: Figure, is_exact: bool) -> bool | None:
    """Return whether a figure is right; None if it is withheld."""
    if figure.value is None:
        return None
    if figure.kind == TOTAL:
        return abs(figure.value - figure.truth) <= _TOTAL_TOLERANCE
    if is_exact or figure.low is None or figure.high is None:
        return abs(figure.value - figure.truth) <= figure.tolerance
    slack = 1e-9 * (1 + abs(figure.truth))
    return figure.low - slack <= figure.truth <= figure.high + slack


def _count(verdicts: Sequence[bool | None]) -> str:
    right = verdicts.count(True)
    withheld = verdicts.count(None)
    return f"{right} of {len(verdicts) - withheld}; {withheld}"
