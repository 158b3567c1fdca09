"""Present a prediction model in a study's report: its evaluation on held-out rows, and the effect of each column.

An *exhibit* is a table or a figure. An *amount* is a non-negative target, such as a cost. *Predicted over observed* is
the sum of the predictions divided by the sum of the outcomes, and its name among the metrics is `RATIO`. Amounts are
capped before they are summed, and only a model of amounts has `Evaluation.capping`.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any

from fedbucket.learners.evaluation.figures import CalibrationBin, Evaluation
from fedbucket.learners.results import exhibits
from fedbucket.learners.results.comparison import metric_order
from fedbucket.learners.results.exhibits import CI, Axis, Figure, LinePlot, Point, Row, Series
from fedbucket.learners.results.flow import FLOW_TABLES
from fedbucket.learners.results.intervals import Estimate, estimate_from_sd
from fedbucket.learners.results.lenient import as_number
from fedbucket.learners.results.names import Names
from fedbucket.learners.results.outsiders import outsiders_in
from fedbucket.learners.results.partial import describe_sites, qualify_data, qualify_result, read_missing
from fedbucket.learners.results.rounding import WITHHELD, describe_count, format_ratio, format_share, format_significant
from fedbucket.learners.results.scores import RATIO
from fedbucket.learners.results.stored_notices import read_notices
from fedbucket.learners.results.stored_tables import parse_field, tables_in, tabulate_estimates
from fedbucket.learners.results.study import Answer, StudyResult
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings, Table
from fedbucket.table_models.evaluation.column_effects import Effect, PairEffect, SiteEffect
from fedbucket.table_models.evaluation.effect_figures import present_effects, present_pairs, present_sites
from fedbucket.table_models.evaluation.effect_tables import tabulate_effects
from fedbucket.table_models.evaluation.total_sums import SHARE_ABOVE_CAP
from fedbucket.wording import SPACE, capitalize_first, label

_CALIBRATION_AXIS_ENDS = (0.05, 0.1, 0.2, 0.5)  # if all risks are low, the axes end at one of these instead of at 1
_AXIS_HEADROOM = 1.1  # an axis ends at least this factor beyond the largest point
_EXACT_PLOTS_NOTE = (
    "These plots were computed from the held-out rows without noise, which only a local run can do. They are outside "
    "the privacy guarantee."
)
INCLUDES_SITE = "Performance across sites includes the effect of the site, and can be much lower within one site."
_SITE_ALONE = "A figure for that effect alone assumes that all sites have similar inputs."
NO_BETTER_THAN_CONSTANT = Notice(
    "no-better-than-constant", "The model is not significantly better than a constant on held-out rows."
)


def present_prediction(settings: FederationSettings, summary: Mapping[str, Any], method: str) -> StudyResult:
    """Build the study's result from the fields `evaluation`, `exact_curves`, `effects` and `tables` of summary.json.

    Args:
        method: the sentences on how the model was fitted.
    """
    names = Names(settings, outsiders_in(summary))
    table = settings.table
    assert table is not None, "only a table model has an evaluation"
    evaluation = _read_evaluation(summary, "evaluation")
    # A local run adds these curves, computed without noise, if the study's own evaluation was withheld.
    exact_evaluation = _read_evaluation(summary, "exact_curves")
    stored_exhibits = []
    for stored_table in tables_in(summary):
        if stored_table.name not in FLOW_TABLES:  # the counts of included and excluded rows are presented separately
            stored_exhibits += stored_table.present()
    if evaluation is None:
        return StudyResult(
            "Prediction model", exhibits=tuple(stored_exhibits), methods=(method,), last_stage="Used for fitting"
        )

    effects = _present_effects(summary, table, names)
    scores = _present_scores(evaluation, table, names, as_number(summary.get("site_effects_score")))
    stored_figures = [exhibit for exhibit in stored_exhibits if isinstance(exhibit, Figure)]
    stored_details = [exhibit for exhibit in stored_exhibits if not isinstance(exhibit, Figure)]
    exact_curves = _plot_curves(exact_evaluation, table, names, is_exact=True) if exact_evaluation else []
    return StudyResult(
        title="Prediction model",
        answer=scores.answer,
        notices=(*_warn_of_upper_bound(evaluation, read_notices(summary)), *scores.notices),
        exhibits=(*scores.exhibits, *exact_curves, *effects.exhibits, *stored_figures),
        details=(*effects.details, *stored_details),
        estimates={} if evaluation.withheld else evaluation.metrics,
        data=effects.data,
        methods=(method, *effects.methods, *_describe_methods(evaluation, settings, names)),
        last_stage="Used for fitting",
        main_figures=scores.main_figures,
    )


def _present_scores(evaluation: Evaluation, table: Table, names: Names, site_score: float | None) -> StudyResult:
    """Return the part of the result that comes from the evaluation."""
    answer = _state_answer(evaluation, table, names, site_score)
    notices = tuple(_list_warnings(evaluation))
    if evaluation.withheld:
        return StudyResult("Evaluation", answer, notices=notices)
    curves = _plot_curves(evaluation, table, names, is_exact=False)
    result = StudyResult("Evaluation", answer, notices=notices, exhibits=(_tabulate(evaluation, names), *curves))
    if evaluation.missing is None:
        return result
    result = replace(result, main_figures=tabulate_estimates(evaluation.metrics))
    return qualify_result(result, evaluation.missing, names.sites)


def _present_effects(summary: Mapping[str, Any], table: Table, names: Names) -> StudyResult:
    """Return the part of the result that shows the effects of columns, pairs and sites."""
    effects = [parse_field(Effect, content, "effects") for content in summary.get("effects", ())]
    pairs = [parse_field(PairEffect, content, "pair_effects") for content in summary.get("pair_effects", ())]
    sites = [parse_field(SiteEffect, content, "site_effects") for content in summary.get("site_effects", ())]
    main_figures, detail_figures = present_effects(effects, table, names)
    main_pairs, detail_pairs = present_pairs(pairs, table, names)
    figures = [*main_figures, *main_pairs]
    details = [*detail_figures, *detail_pairs]
    data = list(tabulate_effects(table, effects, pairs, sites))

    missing = read_missing(summary, "missing_from_importances")
    if missing is not None:
        roster = names.sites
        note = f"The importances and the average {names.noun} were measured {describe_sites(missing, roster)}."
        figures = [replace(figure, notes=(*figure.notes, note)) for figure in figures]
        details = [replace(figure, notes=(*figure.notes, note)) for figure in details]
        data = [qualify_data(part, missing, roster) if part.name == "importance" else part for part in data]
    return StudyResult(
        "Effects",
        exhibits=(*figures, *present_sites(sites, table, names, effects)),
        details=tuple(details),
        methods=tuple(_describe_pairs_and_sites(pairs, sites)),
        data=tuple(data),
    )


def describe_outcome(table: Table, names: Names) -> str:
    """Return what a model predicts: "readmitted = yes", or the target's label."""
    if len(table.classes) == 2:
        return names.condition(table.target, table.classes[1])
    return names.phrase(table.target)


def describe_rescaling(slope: Estimate) -> str:
    """Return the sentences on a model that was rescaled by this calibration slope."""
    return (
        "The fitted risks were too flat, so the log-odds were rescaled by the calibration slope of "
        f"{format_ratio(slope, CI)}. The scores are those of the rescaled model. The slope comes from the same "
        "held-out rows, which flatters the calibration and the log loss, but not the AUC. Every input's effect was "
        "stretched, also one that was not too flat, so differences between groups can be overstated."
    )


def _read_evaluation(summary: Mapping[str, Any], field: str) -> Evaluation | None:
    if summary.get(field):
        return parse_field(Evaluation, summary[field], field)
    return None


def _describe_rows(evaluation: Evaluation, names: Names) -> str:
    row_count = evaluation.row_count or estimate_from_sd(evaluation.rows or 0, 0.0)  # `rows` has no interval
    return describe_count(row_count, f"held-out {names.nouns}")


def _state_answer(evaluation: Evaluation, table: Table, names: Names, site_score: float | None = None) -> Answer:
    """Return the headline, which states the AUC or r², and `site_score`, that of the site effects alone.

    If that metric is withheld, the headline for a model of amounts states the ratio of the predicted to the observed
    total. Without either metric, it says that the model's quality is unknown.
    """
    outcome = describe_outcome(table, names)
    main_metric = "auc" if table.classes else "r2"
    if main_metric not in evaluation.metrics and evaluation.capping and RATIO in evaluation.metrics:
        ending = f" times the observed total on {_describe_rows(evaluation, names)}, but its accuracy is not known."
        return Answer(f"The model of {outcome} predicts ", _format_metric(evaluation, RATIO), ending)
    if main_metric not in evaluation.metrics:
        return Answer(f"A model of {outcome} was fitted, but ", "its quality is not known", ".")
    # The formatted estimate is its value, a space, and its interval.
    value, interval = format_ratio(evaluation.metrics[main_metric], CI).split(" ", 1)
    if len(table.classes) > 2:
        metric_text = f"a mean AUC of {value}"
    else:
        metric_text = f"an {label(main_metric)} of {value}"
    rows = _describe_rows(evaluation, names)
    if _has_site_effects(names):
        rows += ", including the effect of the site"
    if site_score is not None:
        rows += f", which alone gives about {site_score:.2f}"
    return Answer(f"The model predicts {outcome} with ", metric_text, f" {interval} on {rows}.")


def _is_ratio_upper_bound(evaluation: Evaluation) -> bool:
    """Return whether predicted over observed is only an upper bound, because capping lowered the observed total."""
    return evaluation.capping is not None and evaluation.capping.is_cut


def _format_metric(evaluation: Evaluation, name: str) -> str:
    estimate = evaluation.metrics[name]
    if name == SHARE_ABOVE_CAP:
        return format_share(estimate)
    if name == RATIO and _is_ratio_upper_bound(evaluation):
        _, upper_bound = estimate.ends
        return f"at most {upper_bound:.2f}"
    return format_ratio(estimate)


def describe_upper_bound(evaluation: Evaluation) -> str:
    """Return the sentence that predicted over observed is only an upper bound; empty if it is more than that."""
    if evaluation.capping is None or not evaluation.capping.is_cut or RATIO not in evaluation.metrics:
        return ""
    _, upper_bound = evaluation.metrics[RATIO].ends
    return (
        f"Predicted over observed is at most {upper_bound:.2f}, and can be far lower, because the evaluation capped "
        f"amounts at {format_significant(evaluation.capping.cap)}."
    )


def _warn_of_upper_bound(evaluation: Evaluation, stored_notices: Sequence[Notice]) -> Iterator[Notice]:
    """Warn of an upper bound, unless the model's own warning states it. In a summary before 0.12.0, it does not."""
    sentence = describe_upper_bound(evaluation)
    if sentence and not any(sentence in str(notice) for notice in stored_notices):
        remedy = "Compare both totals on your own rows before you rely on a sum."
        yield Notice("clipped-values", sentence, remedy=remedy)


def _list_warnings(evaluation: Evaluation) -> Iterator[Notice]:
    if evaluation.withheld:
        yield Notice("no-evaluation", f"The study released no evaluation: {evaluation.withheld}.")
    for name, reason in evaluation.withheld_metrics.items():
        yield Notice("withheld", f"The study's own {label(name)} is withheld: {reason}.")


def _tabulate(evaluation: Evaluation, names: Names) -> exhibits.Table:
    """Return the table of metrics. No standard error is shown for the share above the cap, or for an upper bound."""
    rows = []
    for name in metric_order([*evaluation.metrics, *evaluation.withheld_metrics]):
        heading = label(name)
        if name != "r2":  # r² stays in lower case
            heading = capitalize_first(heading)
        estimate = evaluation.metrics.get(name)
        if estimate is None:
            rows.append(Row(heading, (WITHHELD, "")))
            continue
        is_upper_bound = name == RATIO and _is_ratio_upper_bound(evaluation)
        if name == SHARE_ABOVE_CAP or is_upper_bound:
            rows.append(Row(heading, (_format_metric(evaluation, name), "")))
        else:
            rows.append(Row(heading, (format_ratio(estimate), format_significant(estimate.error, 2))))
    if names.settings.uses_dp:
        note = "CI, confidence interval, which includes the privacy noise, the binning and the sampling of rows."
    else:
        note = "CI, confidence interval, which includes the binning and the sampling of rows."
    if _has_site_effects(names):
        note += f" {INCLUDES_SITE} {_SITE_ALONE}"
    return exhibits.Table(
        "evaluation",
        f"Performance on {_describe_rows(evaluation, names)}",
        ("Measure", f"Estimate ({CI})", "Standard error"),
        tuple(rows),
        (note, *_describe_adjustments(evaluation)),
    )


def _describe_adjustments(evaluation: Evaluation) -> Iterator[str]:
    if evaluation.rescaled_by is not None:
        yield describe_rescaling(evaluation.rescaled_by)
    if evaluation.capping is not None:
        yield (
            f"For predicted over observed, amounts were capped at {format_significant(evaluation.capping.cap)}. "
            "Even a few far larger ones would make the true ratio lower."
        )
    clipping = evaluation.clipping
    if clipping is not None:
        low, high = clipping.share_beyond.ends
        yield (
            f"Errors and deviations from the centre were clipped at {format_significant(clipping.limit)}, which "
            f"{100 * low:.1f} to {100 * high:.1f}{SPACE}% of the held-out rows exceeded. "
            "Even a few far larger errors would make the true r² lower, and well-predicted outliers higher."
        )


def _plot_curves(evaluation: Evaluation, table: Table, names: Names, is_exact: bool) -> list[Figure]:
    """Return a list with one figure of the ROC curve and the calibration. It is empty if there is neither."""
    plots = []
    if evaluation.roc:
        curve = Series("ROC curve", tuple(Point(x, y) for x, y in evaluation.roc))
        x_axis = Axis("False positive rate", limits=(0, 1))
        y_axis = Axis("True positive rate", limits=(0, 1))
        plots.append(LinePlot("ROC curve", x_axis, y_axis, (curve,), has_diagonal=True))
    if evaluation.calibration:
        plots.append(plot_calibration(_list_points(evaluation.calibration)))
    if not plots:
        return []

    notes = [_EXACT_PLOTS_NOTE] if is_exact else []
    if len(table.classes) == 2:
        notes.append(f"The positive class is {describe_outcome(table, names)}.")
    else:
        notes.append("Each class against the rest.")
    notes.append(
        f"The dashed lines show random guessing and perfect calibration. Vertical bars are 95{SPACE}% intervals, and "
        "horizontal ones span each group's predictions. Groups with too few rows are left out."
    )
    caption = f"Discrimination and calibration on held-out {names.nouns}"
    return [Figure("roc-and-calibration", caption, tuple(plots), tuple(notes))]


def _list_points(bins: Sequence[CalibrationBin]) -> list[Point]:
    points = []
    for group in bins:
        low, high = group.observed_share.ends
        points.append(Point(group.predicted, group.observed, low, high, group.predicted_from, group.predicted_below))
    return points


def plot_calibration(points: Sequence[Point]) -> LinePlot:
    """Plot the observed risk against the predicted risk, on two equal axes."""
    largest = max(max(point.x, point.y) for point in points)
    sufficient_ends = [end for end in _CALIBRATION_AXIS_ENDS if _AXIS_HEADROOM * largest <= end]
    limits = (0.0, min(sufficient_ends, default=1.0))
    x_axis = Axis("Predicted risk", "percent", limits)
    y_axis = Axis("Observed risk", "percent", limits)
    series = Series("Calibration", tuple(points), is_scatter=True)
    return LinePlot("Calibration", x_axis, y_axis, (series,), has_diagonal=True)


def _has_site_effects(names: Names) -> bool:
    settings = names.settings
    return settings.table is not None and settings.table.has_site_effects(len(settings.client))


def _describe_pairs_and_sites(pairs: Sequence[PairEffect], sites: Sequence[SiteEffect]) -> Iterator[str]:
    if pairs:
        yield f"We screened all pairs of inputs on the training rows, and added a smooth interaction for {len(pairs)}."
    if sites:
        yield f"Each site had its own intercept, shrunk towards their average. {INCLUDES_SITE}"


def _describe_methods(evaluation: Evaluation, settings: FederationSettings, names: Names) -> Iterator[str]:
    if evaluation.withheld:
        yield f"We report no measure of performance: {evaluation.withheld}."
        return
    if settings.uses_dp:
        interval_note = "Confidence intervals include privacy noise, binning and sampling error."
    else:
        interval_note = "Confidence intervals include binning and sampling error."
    yield (
        f"About a fifth of the {names.nouns} at each site were held out from fitting, and used to evaluate the model. "
        f"{interval_note}"
    )
    if evaluation.missing is not None:
        yield f"The model was evaluated {describe_sites(evaluation.missing, settings.roster)}."
    yield from _describe_adjustments(evaluation)
