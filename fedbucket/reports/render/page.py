"""The report of a run: one HTML file that holds everything it shows, and makes no network request."""

import re
from collections.abc import Mapping, Sequence
from typing import Any

from markupsafe import Markup, escape

from fedbucket import wording
from fedbucket.learners.kinds import kind_of
from fedbucket.learners.results.comparison import metric_order
from fedbucket.learners.results.exhibits import Exhibit, Figure
from fedbucket.learners.results.privacy import INCOMPLETE
from fedbucket.learners.results.study import StudyResult
from fedbucket.reports.content import ending, masked_rounds, round_findings
from fedbucket.reports.content.facts import RunFacts
from fedbucket.reports.content.measurements import list_data
from fedbucket.reports.content.privacy_section import describe_privacy
from fedbucket.reports.content.reader import read_settings
from fedbucket.reports.content.recorded import Recorded
from fedbucket.reports.content.round_table import LONG_LIST, format_round, list_facts
from fedbucket.reports.figures.forest import ForestPlot
from fedbucket.reports.figures.plots import draw_figure
from fedbucket.reports.figures.timeline import describe_slowest_clients, find_typical_round, timeline_chart
from fedbucket.reports.render.downloads import has_docx_extra, list_downloads
from fedbucket.reports.render.html import fill

_PRIVACY_PARAMETER = r"[εδ] = [^\s;,)]+"  # such as "ε = 4" or "δ = 1e-5"
_SHORT_INTERVAL = r"\([^()]{0,24}\d to [^()]{1,12}\)"  # such as "(95 % CI 0.8 to 1.2)"
_UNBROKEN = re.compile(f"{_PRIVACY_PARAMETER}|{_SHORT_INTERVAL}")


def render(summary: Mapping[str, Any], rounds: Sequence[Mapping[str, Any]], pause: int | None = None) -> str:
    """Return the page as HTML, from a run's parsed summary.json and the lines of its rounds.jsonl.

    Args:
        pause: the seconds after which the page refreshes itself; None for a static page.
    """
    return fill("report.html", **describe_page(Recorded(summary, rounds, scores={}), pause))


def describe_page(recorded: Recorded, pause: int | None = None) -> dict[str, Any]:
    """Return the values of the template report.html. With `pause`, the page refreshes after that many seconds."""
    run = recorded.run
    result = recorded.result
    downloads = []
    if run.finished and result.answer:
        downloads = list(list_downloads(result, run.name, recorded.title, list_data(recorded)))
    return {
        "pause": pause,
        "run": run,
        "result": result,
        "exhibits": _arrange_exhibits(result),
        "guarantee": _state_guarantee(result),
        "title": recorded.title,
        "downloads": downloads,
        "has_docx_extra": has_docx_extra(),
        "words": wording,
        "ending": ending,
        "draw_figure": draw_figure,
        "Forest": ForestPlot,
        "keep_whole": keep_whole,
        **_describe_protocol(run, recorded.summary),
    }


def _arrange_exhibits(result: StudyResult) -> list[Exhibit]:
    """Return the exhibits below the header. If the header has the table of models, the first chart follows it."""
    if result.comparison is None:
        return list(result.exhibits)
    exhibits = [exhibit for exhibit in result.exhibits if exhibit != result.comparison.table]
    first_chart = next((exhibit for exhibit in exhibits if isinstance(exhibit, Figure)), None)
    return sorted(exhibits, key=lambda exhibit: exhibit is not first_chart)


def _state_guarantee(result: StudyResult) -> str | None:
    """Return ε with its unit, δ and the larger ε; None if there is no guarantee to state, which a notice then says."""
    privacy = result.privacy
    if privacy is None or not privacy.is_private or privacy.brief == INCOMPLETE:
        return None
    return privacy.brief


def keep_whole(text: str) -> Markup:
    """Return `text` as escaped HTML that cannot wrap inside an interval, or inside a term such as "ε = 4"."""
    escaped = str(escape(text))
    return Markup(_UNBROKEN.sub(lambda match: f'<span class="whole">{match[0]}</span>', escaped))


def _describe_protocol(run: RunFacts, summary: Mapping[str, Any]) -> dict[str, Any]:
    """Return the template's values on how the study ran: its privacy, its rounds and a typical round's timeline."""
    settings = read_settings(summary)  # None for a summary from fedbucket's first version
    kind = None if settings is None else kind_of(settings)
    measured_names: set[str] = set()
    for round_ in run.rounds:
        measured_names.update(run.measured(round_))
    metrics = metric_order(measured_names, run.leading_metric)
    typical_round = find_typical_round(run.rounds)
    uses_sums = settings is not None and settings.uses_sums
    return {
        "privacy": describe_privacy(run),
        "findings": round_findings,
        "masks": masked_rounds,
        "masked": masked_rounds.masked_rounds(run),
        "timeline": timeline_chart(typical_round, run.clients) if typical_round else None,
        "slowest": describe_slowest_clients(typical_round) if typical_round else "",
        "metric_names": metrics,
        "lines": [format_round(round_, run, metrics) for round_ in run.rounds],
        "facts": list_facts(summary),
        "long_list": LONG_LIST,
        "schedule": kind.describe_rounds() if kind else None,
        "predicts_tables": uses_sums and kind is not None and kind.can_predict,
    }
