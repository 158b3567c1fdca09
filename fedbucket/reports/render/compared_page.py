"""The HTML page of a comparison: its tables, and one chart per metric with the curves of all runs."""

from fedbucket.reports.content.compared import Compared, notes, results_table, settings_table
from fedbucket.reports.figures.charts import runs_chart
from fedbucket.reports.figures.svg import Chart
from fedbucket.reports.render.html import fill
from fedbucket.wording import label


def render(found: Compared) -> str:
    """Return the page as self-contained HTML."""
    return fill(
        "compared.html",
        runs=list(found.runs),
        results=results_table(found),
        settings=settings_table(found),
        notes=notes(found),
        curves=_curves(found),
    )


def _curves(found: Compared) -> list[tuple[str, Chart]]:
    """Return one chart per metric, with a curve for each run that measured it."""
    charts = []
    for name in found.metrics:
        scored = {
            run: [(line.number, each.run.measured(line).get(name)) for line in each.run.rounds]
            for run, each in found.runs.items()
            if any(name in each.run.measured(line) for line in each.run.rounds)
        }
        if scored:  # only the last model is evaluated on the clients' held-out rows
            charts.append((label(name), runs_chart(name, scored, 280)))
    return charts
