"""Render a study's result for a notebook cell. The HTML has no script, and no CSS that affects other cells."""

from fedbucket.learners.results.study import StudyResult
from fedbucket.reports.render.downloads import Download
from fedbucket.reports.render.html import fill
from fedbucket.reports.render.svg_files import draw_exhibit


def render_cell(result: StudyResult, answer: str, privacy: str) -> str:
    """Return the answer, its notices, its main table and its main figure as HTML."""
    figure = None
    for exhibit in result.exhibits:
        svg = draw_exhibit(exhibit)
        if svg is not None:
            figure = Download(exhibit.caption, f"{exhibit.name}.svg", "image/svg+xml", svg.encode())
            break
    table = result.comparison.table if result.comparison else next(result.list_tables(), None)
    return fill("notebook.html", result=result, answer=answer, table=table, figure=figure, privacy=privacy)
