"""The console's page that shows finished studies side by side, for members and for the coordinator."""

from flask import Blueprint, request

from fedbucket.reports.content import compared
from fedbucket.reports.figures.forest import ForestPlot
from fedbucket.ui.console.pages import current_party, render, require_study_name
from fedbucket.ui.console.study import read_recorded
from fedbucket.ui.console.study_rows import list_rows
from fedbucket.ui.console.surveys import list_own_studies

pages = Blueprint("comparison", __name__)

_MAX_STUDIES = 6


@pages.get("/compare")
def show() -> str | tuple[str, int]:
    """Ask which studies to compare, or show their main findings, main tables and differing settings."""
    names = list(dict.fromkeys(request.args.getlist("study")))  # in order, without repeats
    if not 2 <= len(names) <= _MAX_STUDIES:
        return _render_choice(names)
    studies = {name: read_recorded(require_study_name(name)) for name in names}
    comparison = compared.compare(studies)
    return render(
        "comparison.html",
        studies=studies,
        runs=comparison.runs,
        settings=compared.settings_table(comparison),
        Forest=ForestPlot,  # the report's template exhibits.html calls this to draw a forest plot
    )


def _render_choice(ticked_names: list[str]) -> tuple[str, int]:
    studies = list_own_studies(current_party())
    rows = [row for row in list_rows(studies) if row.details.has_results]
    error = None
    status = 200
    if "chosen" in request.args:  # the form was submitted
        error = f"Tick from two to {_MAX_STUDIES} studies."
        status = 422
    unreadable = [details.study for details in studies if details.study.state == "unreadable"]
    if unreadable and error is None:
        error = f"{unreadable[0].federation} cannot be read, and may have results: {unreadable[0].result}"
        status = 503 if len(rows) < 2 else 200
    return render("choose_studies.html", rows=rows, ticked=ticked_names, error=error), status
