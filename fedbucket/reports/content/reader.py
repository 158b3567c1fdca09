"""Turn a run's summary into the `StudyResult` that every output renders.

A result has two parts. The findings are the figures that the study's own rounds released. The comparison exists only
for a local run: it scores the model and its baselines directly on the rows, without noise.

Each part can have an *answer* (the report's opening sentence), *context* (the sentences after it) and *exhibits*
(tables and plots). The *row flow* shows how many rows were included, and why the others were left out.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from fedbucket.learners.kinds import kind_of
from fedbucket.learners.results.exhibits import Exhibit, LinePlot, Table
from fedbucket.learners.results.flow import CHANGED_ROWS, Flow, build_flow, read_counts, warn_of_left_out_rows
from fedbucket.learners.results.lenient import as_names
from fedbucket.learners.results.made_up import mark_result
from fedbucket.learners.results.names import Names
from fedbucket.learners.results.outsiders import outsiders_in, warn_of_outsiders
from fedbucket.learners.results.privacy import Privacy, read_privacy
from fedbucket.learners.results.rounding import LARGEST_UNSAFE, UNSAFE
from fedbucket.learners.results.stored_notices import read_notices
from fedbucket.learners.results.stored_tables import tables_in
from fedbucket.learners.results.study import Answer, StudyResult
from fedbucket.protocol.notices import Notice, without_repeats
from fedbucket.protocol.privacy.promise import can_cost_both_totals, epsilon_of_both_totals
from fedbucket.protocol.settings import FederationSettings
from fedbucket.reports.content import methods
from fedbucket.reports.content.baselines import present_comparison
from fedbucket.reports.content.ending import ending, lacks_result, never_started
from fedbucket.reports.content.facts import RunFacts, read
from fedbucket.reports.content.lines import privacy_of
from fedbucket.reports.content.round_findings import describe_participation, is_incomplete
from fedbucket.reports.content.run_summary import parse_run_summary
from fedbucket.reports.content.study_notices import add_study_notices
from fedbucket.wording import capitalize_first, count, join_first_few

_SMALL_COUNTS = f"{UNSAFE} An exact count from 1 to {LARGEST_UNSAFE} can identify someone, and is unsafe to publish."


def read_result(summary: Mapping[str, Any], rounds: Sequence[Mapping[str, Any]] = ()) -> StudyResult:
    """Return the result of a run, from its summary.json and the lines of its rounds.jsonl.

    A field that an earlier version did not write is left out of the result.

    Raises:
        InvalidDocument, SettingsError: a field of the summary is damaged.
    """
    run = read(summary, rounds)
    settings = read_settings(summary)
    findings = _read_run_findings(run, settings, summary)
    comparison = _mark_exact_answer(run, present_comparison(run, summary))
    if _has_second_answer(run, summary, findings, comparison):
        findings = _demote_unscored_answer(findings)
    privacy = _qualify_guarantee(state_privacy(run.privacy, settings), findings.notices)
    clipped_columns = kind_of(settings).list_clipped_columns() if settings and not lacks_result(run) else []

    run_warnings = _list_run_warnings(run, has_flow=findings.flow is not None)
    notices = (*run_warnings, *findings.notices, *comparison.notices, *privacy.notices)
    if settings is not None:
        notices = add_study_notices(settings, notices)
    context = []
    if run.finished:
        context = [*findings.context, *_list_comparison_context(run, findings, comparison)]

    answer = _choose_answer(run, findings, comparison)
    model_comparison = None
    comparison_exhibits = comparison.exhibits
    if answer and comparison.comparison:
        model_comparison = replace(comparison.comparison, findings=tuple(_list_own_findings(run, findings)))
        comparison_exhibits = (model_comparison.table, *comparison.exhibits)

    result = replace(
        findings,
        answer=answer,
        comparison=model_comparison,
        context=tuple(context),
        notices=without_repeats(notices),
        exhibits=(*findings.exhibits, *comparison_exhibits),
        details=(*findings.details, *comparison.details),
        methods=(
            *methods.describe_population(run, settings, summary),
            *methods.describe_clipping(settings, clipped_columns),
            *findings.methods,
            *comparison.methods,
            *methods.describe_protocol(run, settings, summary),
            *([] if never_started(run) else [privacy.sentence]),
        ),
        privacy=privacy,
    )
    if settings is not None and settings.has_made_up_rows:
        result = mark_result(result)
    if run.finished or not result.exhibits:
        return result
    interim = Notice("unfinished", f"{ending(run)}.", "These figures will change, and are not for publication.")
    return replace(result, notices=(interim, *result.notices))


def _read_run_findings(run: RunFacts, settings: FederationSettings | None, summary: Mapping[str, Any]) -> StudyResult:
    if settings is None:
        return StudyResult("Federated model")
    findings = _read_model_findings(settings, summary, is_fitted=not run.is_unfitted)
    if run.finished:
        return findings
    # Further rounds will follow.
    return replace(findings, notices=tuple(note for note in findings.notices if note.code != "not-converged"))


def _has_second_answer(
    run: RunFacts, summary: Mapping[str, Any], findings: StudyResult, comparison: StudyResult
) -> bool:
    """Return whether both a table study's own evaluation and a finished local run's comparison give an answer."""
    has_two_answers = findings.answer and comparison.answer
    is_finished_local_run = run.finished and run.by_client  # only a local run's comparison fills `by_client`
    # `evaluation` holds the scores that a table study's own rounds measured on held-out rows.
    return bool(is_finished_local_run and has_two_answers and parse_run_summary(summary).evaluation)


def read_settings(summary: Mapping[str, Any]) -> FederationSettings | None:
    """Return the run's settings; None for a summary from fedbucket's first version, which did not record them."""
    fields = parse_run_summary(summary)
    if not fields.settings:
        return None
    return fields.parse_settings()


def read_findings(settings: FederationSettings, fields: Mapping[str, Any], is_fitted: bool = True) -> StudyResult:
    """Return a study's findings with all its notices, given the `fields` from `ModelKind.read_results`.

    Args:
        is_fitted: whether a fitting round was completed. Otherwise there is no answer, and no method was applied.
    """
    findings = _read_model_findings(settings, fields, is_fitted)
    notices = (*findings.notices, *state_privacy(privacy_of(settings), settings).notices)
    findings = replace(findings, notices=add_study_notices(settings, notices))
    return mark_result(findings) if settings.has_made_up_rows else findings


def _read_model_findings(settings: FederationSettings, fields: Mapping[str, Any], is_fitted: bool) -> StudyResult:
    """Return the model kind's result with the flow of rows, the stored tables and the stored notices added."""
    result = kind_of(settings).present(fields)
    stored_tables = tables_in(fields)
    if not is_fitted:
        result = replace(result, answer=None, context=(), methods=())

    flow_notes: list[str] = []
    missing_site_exhibits: list[Exhibit] = []
    for table in stored_tables:
        if table.name == "row-flow":
            flow_notes += table.notes
        elif table.name == "missing-sites":
            missing_site_exhibits += table.present()

    row_flow = fields.get("row_flow") or {}
    flow = None
    if row_flow:
        columns = row_flow.get("columns")
        flow = build_flow(settings, read_counts(fields), flow_notes, result.last_stage, columns, outsiders_in(fields))
    notices = [
        *warn_of_outsiders(settings, outsiders_in(fields)),
        *read_notices(fields),
        *_list_flow_notices(row_flow),
        *warn_of_left_out_rows(settings, fields),
        *result.notices,
    ]
    result = replace(
        result,
        notices=without_repeats(notices),
        details=(*result.details, *missing_site_exhibits),
        data=(*result.data, *(table.data for table in stored_tables)),
        flow=flow,
    )
    return _mark_small_counts(result)


def _list_flow_notices(row_flow: Mapping[str, Any]) -> Iterator[Notice]:
    if row_flow.get("warning"):
        yield Notice("missing-sites", row_flow["warning"])
    if row_flow.get("rows_changed"):
        yield CHANGED_ROWS
    for text in as_names(row_flow.get("site_warnings")):
        yield Notice("rows-left-out", text)


def _qualify_guarantee(privacy: Privacy, notices: Sequence[Notice]) -> Privacy:
    """Return the guarantee, marked as not holding if any notice has the severity "danger".

    In a run with DP, such a notice means that the task lets one row affect how other rows are split or prepared.
    """
    is_guarantee_broken = privacy.is_private and any(notice.severity == "danger" for notice in notices)
    if not is_guarantee_broken:
        return privacy
    reason = "because the task does not process each row independently"
    return replace(
        privacy,
        brief=f"{privacy.brief}, which does not hold, {reason}",
        sentence=f"The noise was calibrated to {privacy.brief}. That guarantee does not hold, {reason}.",
    )


def _mark_exact_answer(run: RunFacts, comparison: StudyResult) -> StudyResult:
    """Mark the comparison's answer as not covered by ε, if a private local run has measured it on the rows."""
    is_scored_locally = run.by_client or run.results
    if not run.private or not is_scored_locally or comparison.answer is None:
        return comparison
    # `after` is the end of the answer's sentence, which follows the emphasised part.
    after = f"{comparison.answer.after.removesuffix('.')} (exact figures, not covered by ε)."
    return replace(comparison, answer=comparison.answer._replace(after=after))


def _demote_unscored_answer(findings: StudyResult) -> StudyResult:
    """Let a table model's local report open with the comparison, if the study released neither an AUC nor an R²."""
    has_headline_score = "auc" in findings.estimates or "r2" in findings.estimates
    if not has_headline_score:
        findings = replace(findings, answer=None, released_answer=findings.answer)
    return findings


def _choose_answer(run: RunFacts, findings: StudyResult, comparison: StudyResult) -> Answer | None:
    """Return the sentence that leads the report. An unfinished run or an untrained model has none."""
    if not run.finished or lacks_result(run):
        return None
    answer = findings.answer or comparison.answer
    if answer:
        return answer
    rounds = run.kept_rounds
    # The fallback sentence below suits only a run that trained without problems and has no figures to show.
    if findings.exhibits or rounds == 0 or run.warning:
        return None
    return Answer(f"A model was trained for {count(rounds, 'round')}, but ", "its quality was not measured", ".")


def _list_own_findings(run: RunFacts, findings: StudyResult) -> Iterator[str]:
    """Yield the study's own sentences. Its score gets a label that sets it apart from the table's exact figures."""
    if findings.answer:
        yield f"Private score: {findings.answer}" if run.private else str(findings.answer)
    yield from findings.context


def _list_comparison_context(run: RunFacts, findings: StudyResult, comparison: StudyResult) -> Iterator[str]:
    """Yield the comparison's sentences that follow the report's answer, or the reason why nothing was measured."""
    was_measured = findings.exhibits or findings.answer or comparison.answer
    has_fitted_model = run.trained and not run.is_unfitted
    if has_fitted_model and not was_measured:
        if run.bucket_only:
            yield "The coordinator’s bucket holds no test set."
        else:
            yield "The run had no common test set."
    if findings.answer and comparison.answer:
        yield str(comparison.answer)
    yield from comparison.context


def _list_run_warnings(run: RunFacts, has_flow: bool) -> Iterator[Notice]:
    if run.warning:
        yield Notice("abnormal-ending", run.warning)
    if run.trained and not has_flow and is_incomplete(run):  # `_list_flow_notices` warns if there is a row flow
        yield Notice("missing-sites", describe_participation(run))
    if run.not_taking_part:
        yield Notice("missing-sites", f"{capitalize_first('; '.join(run.not_taking_part))}.")
    if run.private and run.shares_metrics_openly:
        yield Notice(
            "open-metrics", 'Sites also shared metrics without noise, outside the guarantee: metrics.share = "open".'
        )


def state_privacy(stated: Mapping[str, Any], settings: FederationSettings | None) -> Privacy:
    """Return the guarantee in a summary's field `privacy`, with the exceptions that follow from the settings."""
    noun_by_unit = {"client": "site"}
    if settings is not None and settings.table is not None:
        noun_by_unit |= {"example": "row", "person": Names(settings).noun}
    if settings is None or settings.guarantee is None:  # unknown settings, or no DP
        return read_privacy(stated, noun_by_unit)
    true_bound = None
    if can_cost_both_totals(settings):  # with an outdated hold-out rule, a row can be in training and in evaluation
        true_bound = epsilon_of_both_totals(settings.guarantee)
    privacy = read_privacy(stated, noun_by_unit, true_bound)
    # `learned` names the columns whose ranges or levels were taken from the data, without noise.
    if settings.table is None or not settings.table.learned or not kind_of(settings).has_model:
        return privacy
    columns = join_first_few(settings.table.learned)
    caveat = f"The ranges and levels of {columns} were taken from the data, outside the guarantee"
    notices = (*privacy.notices, Notice("learned-schema", f"{caveat} (table.learned)."))
    return replace(privacy, sentence=f"{privacy.sentence} {caveat}.", notices=notices)


def _mark_small_counts(result: StudyResult) -> StudyResult:
    """Add a warning about counts that are small enough to identify someone, and a note below each exhibit with one.

    Such counts already carry the mark `UNSAFE`.
    """

    def annotate(exhibit: Exhibit) -> Exhibit:
        if _has_small_count(exhibit):
            return replace(exhibit, notes=(*exhibit.notes, _SMALL_COUNTS))
        return exhibit

    flow: Flow | None = result.flow
    if flow is not None and _has_small_count(flow.table):
        flow = replace(flow, notes=(*flow.notes, _SMALL_COUNTS))
    exhibits = tuple(annotate(exhibit) for exhibit in result.exhibits)
    details = tuple(annotate(exhibit) for exhibit in result.details)

    notices = result.notices
    was_annotated = exhibits != result.exhibits or details != result.details or flow != result.flow
    if was_annotated:
        warning = (
            f"Counts from 1 to {LARGEST_UNSAFE}, marked with {UNSAFE}, can identify someone and are unsafe to publish."
        )
        notices = (*notices, Notice("small-counts", warning))
    return replace(result, exhibits=exhibits, details=details, flow=flow, notices=notices)


def _has_small_count(exhibit: Exhibit) -> bool:
    return any(UNSAFE in cell for cell in _list_cells(exhibit))


def _list_cells(exhibit: Exhibit) -> Iterator[str]:
    """Yield every text of an exhibit that may hold a count."""
    if isinstance(exhibit, Table):
        for heading in exhibit.head:
            _, _, group_size = heading.partition("\n")  # a group's heading has its size on the second line
            yield group_size
        for row in exhibit.rows:
            yield from row.cells
        return
    for plot in exhibit.plots:
        if isinstance(plot, LinePlot):
            for label, footer_cells in plot.footer:
                yield label  # a group's label includes its size
                for _, cell in footer_cells:
                    yield cell
