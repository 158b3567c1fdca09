"""Reads a summary of any version into a `StudyResult`. No other output parses a summary's results."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from fedbucket.learners.kinds import kind_of
from fedbucket.learners.results.exhibits import Exhibit, LinePlot, Table
from fedbucket.learners.results.flow import CHANGED_ROWS, Flow, build_flow, read_counts, warn_of_loss
from fedbucket.learners.results.lenient import names
from fedbucket.learners.results.names import Names
from fedbucket.learners.results.privacy import Privacy, read_privacy
from fedbucket.learners.results.rounding import LARGEST_UNSAFE, UNSAFE
from fedbucket.learners.results.stored_notices import read_notices
from fedbucket.learners.results.stored_tables import tables_in
from fedbucket.learners.results.study import Answer, StudyResult
from fedbucket.protocol.notices import Notice, without_repeats
from fedbucket.protocol.privacy.promise import can_cost_both_totals, epsilon_of_both_totals
from fedbucket.protocol.settings import FederationSettings, validate
from fedbucket.reports.content import methods
from fedbucket.reports.content.baselines import present_comparison
from fedbucket.reports.content.ending import ending
from fedbucket.reports.content.facts import Run, read
from fedbucket.reports.content.lines import privacy_of
from fedbucket.reports.content.round_findings import is_incomplete, rounds_reading
from fedbucket.reports.content.study_notices import add_study_notices
from fedbucket.wording import count, sentence, some

_SMALL_COUNTS = f"{UNSAFE} An exact count from 1 to {LARGEST_UNSAFE} can identify someone, and is unsafe to publish."


def read_result(summary: Mapping[str, Any], rounds: Sequence[Mapping[str, Any]] = ()) -> StudyResult:
    """Return the result of a run, from its summary.json and the lines of its rounds.jsonl.

    A field that an earlier version did not write is left out of the result.

    Raises:
        InvalidDocument, SettingsError: a field of the summary is damaged.
    """
    run = read(summary, rounds)
    settings = read_settings(summary)
    if settings is None:
        own = StudyResult("Federated model")
    else:
        own = _read_own_findings(settings, summary, not run.is_unfitted)
    compared = present_comparison(run, summary)
    if summary.get("evaluation") and own.answer and compared.answer and run.by_client and run.finished:
        own, compared = _add_exact_figures(run, own, compared)
    privacy = _qualify_guarantee(state_privacy(run.privacy, settings), own.notices)
    clipped = kind_of(settings).list_clipped_columns() if settings else []
    notices = [*_list_run_warnings(run, own.flow is not None), *own.notices, *compared.notices, *privacy.notices]
    result = replace(
        own,
        answer=_choose_answer(run, own, compared),
        context=(*own.context, *_list_further(run, own, compared)) if run.finished else (),
        notices=add_study_notices(settings, notices) if settings else without_repeats(notices),
        exhibits=(*own.exhibits, *compared.exhibits),
        details=(*own.details, *compared.details),
        methods=(
            *methods.describe_population(run, settings, summary),
            *methods.describe_clipping(settings, clipped),
            *own.methods,
            *compared.methods,
            *methods.describe_protocol(run, settings, summary),
            privacy.sentence,
        ),
        privacy=privacy,
    )
    if run.finished:
        return result
    return replace(result, notices=(*_list_interim(run, result), *result.notices))


def read_settings(summary: Mapping[str, Any]) -> FederationSettings | None:
    """Return the settings that ran; None for a summary of the first release, which lacks them."""
    if summary.get("settings"):
        return validate(FederationSettings, summary["settings"], "summary.json")
    return None


def read_findings(settings: FederationSettings, fields: Mapping[str, Any], is_fitted: bool = True) -> StudyResult:
    """Return what a study's own rounds found, from the fields of `ModelKind.read_results`, with all its notices.

    Args:
        is_fitted: whether a fitting round was completed. Otherwise there is no answer, and no method was applied.
    """
    findings = _read_own_findings(settings, fields, is_fitted)
    notices = (*findings.notices, *state_privacy(privacy_of(settings), settings).notices)
    return replace(findings, notices=add_study_notices(settings, notices))


def _read_own_findings(settings: FederationSettings, fields: Mapping[str, Any], is_fitted: bool) -> StudyResult:
    result = kind_of(settings).present(fields)
    stored = tables_in(fields)
    if not is_fitted:
        result = replace(result, answer=None, context=(), methods=())
    row_flow = fields.get("row_flow") or {}
    flow = None
    if row_flow:
        notes = [note for table in stored if table.name == "row-flow" for note in table.notes]
        flow = build_flow(settings, read_counts(fields), notes, result.last_stage, row_flow.get("columns"))
    absences = [exhibit for table in stored if table.name == "missing-sites" for exhibit in table.present()]
    result = replace(
        result,
        notices=without_repeats(
            [*read_notices(fields), *_list_flow_notices(row_flow), *warn_of_loss(settings, fields), *result.notices]
        ),
        details=(*result.details, *absences),
        data=(*result.data, *(table.data for table in stored)),
        flow=flow,
    )
    return _mark_small_counts(result)


def _list_flow_notices(row_flow: Mapping[str, Any]) -> Iterator[Notice]:
    if row_flow.get("warning"):
        yield Notice("missing-sites", row_flow["warning"])
    if row_flow.get("rows_changed"):
        yield CHANGED_ROWS
    yield from (Notice("rows-left-out", text) for text in names(row_flow.get("site_warnings")))


def _qualify_guarantee(privacy: Privacy, notices: Sequence[Notice]) -> Privacy:
    """Return a guarantee that says beside its ε if a notice voids it."""
    if not privacy.is_private or all(notice.severity != "danger" for notice in notices):
        return privacy
    reason = "because the task does not treat each row by itself"
    return replace(
        privacy,
        brief=f"{privacy.brief}, which does not hold, {reason}",
        sentence=f"The noise was calibrated to {privacy.brief}. That guarantee does not hold, {reason}.",
    )


def _add_exact_figures(run: Run, own: StudyResult, compared: StudyResult) -> tuple[StudyResult, StudyResult]:
    """Return both parts of a table model's local run. Its exact figures lead if the study has released none."""
    if run.private and compared.answer is not None:
        after = f"{compared.answer.after.removesuffix('.')} (exact figures, not covered by ε)."
        compared = replace(compared, answer=compared.answer._replace(after=after))
    if not own.estimates.keys() & {"auc", "r2"}:
        own = replace(own, answer=None, released_answer=own.answer)
    return own, compared


def _choose_answer(run: Run, own: StudyResult, compared: StudyResult) -> Answer | None:
    if not run.finished or run.is_unfitted or (run.rounds and not run.trained):
        return None
    rounds = len(run.rounds) or run.hidden_rounds
    if own.answer or compared.answer or own.exhibits or not rounds or run.warning:
        return own.answer or compared.answer
    return Answer(f"A model was trained for {count(rounds, 'round')}, but ", "its quality was not measured", ".")


def _list_further(run: Run, own: StudyResult, compared: StudyResult) -> Iterator[str]:
    if run.trained and not run.is_unfitted and not (own.exhibits or own.answer or compared.answer):
        yield "The parent’s bucket holds no test set." if run.bucket_only else "The run had no common test set."
    if own.answer and compared.answer:
        yield str(compared.answer)
    yield from compared.context


def _list_run_warnings(run: Run, has_flow: bool) -> Iterator[Notice]:
    if run.warning:
        yield Notice("abnormal-ending", run.warning)
    if run.rounds and run.trained and not has_flow and is_incomplete(run):
        yield Notice("missing-sites", rounds_reading(run))
    if run.not_taking_part:
        yield Notice("missing-sites", f"{sentence('; '.join(run.not_taking_part))}.")
    if run.privacy.get("mechanism") not in (None, "none") and run.shares_metrics_openly:
        yield Notice(
            "open-metrics", 'Clients also shared metrics without noise, outside the guarantee: metrics.share = "open".'
        )


def _list_interim(run: Run, result: StudyResult) -> Iterator[Notice]:
    if result.exhibits:
        yield Notice("unfinished", f"{ending(run)}.", "These figures will change, and are not for publication.")


def state_privacy(stated: Mapping[str, Any], settings: FederationSettings | None) -> Privacy:
    """Return the guarantee in the field `privacy` of a summary, with what the settings take away from it."""
    units = {"client": "site"}
    if settings is not None and settings.table is not None:
        units |= {"example": "row", "person": Names(settings).noun}
    if settings is None or settings.guarantee is None:
        return read_privacy(stated, units)
    true_bound = None
    if can_cost_both_totals(settings):
        true_bound = epsilon_of_both_totals(settings.guarantee)
    privacy = read_privacy(stated, units, true_bound)
    if settings.table is None or not settings.table.learned or not kind_of(settings).has_model:
        return privacy
    learned = f"The ranges and levels of {some(settings.table.learned)} were taken from the data, outside the guarantee"
    notices = (*privacy.notices, Notice("learned-schema", f"{learned} (table.learned)."))
    return replace(privacy, sentence=f"{privacy.sentence} {learned}.", notices=notices)


def _mark_small_counts(result: StudyResult) -> StudyResult:
    """Return the result with a note below each exhibit that has an unsafe count, and with a warning if any has."""

    def annotate(exhibit: Exhibit) -> Exhibit:
        if _has_small_count(exhibit):
            return replace(exhibit, notes=(*exhibit.notes, _SMALL_COUNTS))
        return exhibit

    flow: Flow | None = result.flow
    if flow is not None and _has_small_count(flow.table):
        flow = replace(flow, notes=(*flow.notes, _SMALL_COUNTS))
    exhibits, details = tuple(map(annotate, result.exhibits)), tuple(map(annotate, result.details))
    is_marked = (exhibits, flow) != (result.exhibits, result.flow)
    warning = (
        f"Counts from 1 to {LARGEST_UNSAFE}, marked with {UNSAFE}, can identify someone and are unsafe to publish."
    )
    if is_marked:
        notices = (*result.notices, Notice("small-counts", warning))
    else:
        notices = result.notices
    return replace(result, exhibits=exhibits, details=details, flow=flow, notices=notices)


def _has_small_count(exhibit: Exhibit) -> bool:
    if isinstance(exhibit, Table):
        cells = [
            *(heading.partition("\n")[2] for heading in exhibit.head),
            *(c for row in exhibit.rows for c in row.cells),
        ]
    else:
        footers = [row for plot in exhibit.plots if isinstance(plot, LinePlot) for row in plot.footer]
        cells = [cell for _, row in footers for _, cell in row]
    return any(UNSAFE in cell for cell in cells)
