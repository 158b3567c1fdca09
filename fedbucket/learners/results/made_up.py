"""Mark the result of a rehearsal on made-up rows, in every part that can be copied or exported alone."""

from dataclasses import replace

from fedbucket.learners.results.exhibits import Exhibit
from fedbucket.learners.results.stored_tables import DataTable
from fedbucket.learners.results.study import Answer, ModelComparison, StudyResult
from fedbucket.protocol.errors import MadeUpRows
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings

MADE_UP_ROWS = Notice(
    "made-up-rows",
    "The rows are made up.",
    "A rehearsal finds mistakes in a study. Its figures say nothing about the real result, or about the gain from "
    "joining.",
)
MARK = "Made-up rows"
MARK_COLUMN = "made_up_rows"
"""The last column of each CSV file of a rehearsal."""


def require_real_study(settings: FederationSettings) -> None:
    """Raise MadeUpRows for a rehearsal, before a site's own model is compared with the study's."""
    if settings.has_made_up_rows:
        raise MadeUpRows(f"{settings.name} ran on made-up rows, which cannot show what a site gains: use a real study")


def mark_result(result: StudyResult) -> StudyResult:
    """Return the result with the mark in its answer, its captions, its methods and its tables of numbers."""
    other_notices = [notice for notice in result.notices if notice != MADE_UP_ROWS]
    return replace(
        result,
        answer=_mark_answer(result.answer),
        released_answer=_mark_answer(result.released_answer),
        notices=(MADE_UP_ROWS, *other_notices),
        exhibits=tuple(map(_mark_exhibit, result.exhibits)),
        details=tuple(map(_mark_exhibit, result.details)),
        methods=("This was a rehearsal on made-up rows.", *result.methods),
        data=tuple(map(mark_data, result.data)),
        main_figures=mark_data(result.main_figures) if result.main_figures else None,
        is_made_up=True,
        comparison=_mark_comparison(result.comparison) if result.comparison else None,
    )


def mark_data(table: DataTable) -> DataTable:
    return DataTable(table.name, [*table.columns, MARK_COLUMN], [(*row, True) for row in table.rows])


def _mark_answer(answer: Answer | None) -> Answer | None:
    if answer is None:
        return None
    return answer._replace(before=f"{MARK}: {answer.before}")


def _mark_comparison(comparison: ModelComparison) -> ModelComparison:
    table = replace(comparison.table, caption=f"{MARK}: {comparison.table.caption}")
    verdict = tuple(sentence._replace(before=f"{MARK}: {sentence.before}") for sentence in comparison.verdict)
    findings = tuple(f"{MARK}: {sentence}" for sentence in comparison.findings)
    return replace(comparison, table=table, verdict=verdict, findings=findings)


def _mark_exhibit(exhibit: Exhibit) -> Exhibit:
    return replace(exhibit, caption=f"{MARK}: {exhibit.caption}")
