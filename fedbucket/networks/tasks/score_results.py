"""Read the private score of a study's final model, warn of a poor one, and put it into words."""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from typing import Any

from fedbucket.learners.evaluation.figures import Evaluation
from fedbucket.learners.results.exhibits import CI, Row, Table
from fedbucket.learners.results.flow_results import name_absentees
from fedbucket.learners.results.intervals import Estimate
from fedbucket.learners.results.rounding import WITHHELD, describe_count, format_ratio
from fedbucket.learners.results.scores import RATIO
from fedbucket.learners.results.stored_tables import parse_field
from fedbucket.learners.results.study import Answer, StudyResult
from fedbucket.networks.tasks.score_estimates import MANY_FAILED, OUT_OF_RANGE, PrivateScore, estimate_score
from fedbucket.protocol.absences import Absences
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.scoring import read_score_record
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.private_score import SCORING_ROUNDS
from fedbucket.wording import capitalize_first, label, series

PRIVATE_SCORE = "private_score"  # the field of summary.json

# Risks are far from calibrated if predicted over observed is off by the first factor, and surely by the second.
_FAR_RATIO = 1.25
_SURE_RATIO = 1.1
_CLAMPED = "(clamped to [0, 1])"
_INTERVALS = "the privacy noise, the draw of the held-out examples and any sampling in the rounds"
_POOLED = (
    "The score covers only the sites that passed held-out examples, and does not show which did. Each measure is over "
    "all of those examples pooled, and can differ from that within any one site."
)
_RESCALE = "In a new study, divide such a score by a public bound, or score whether an error is within a tolerance."
_REMEDIES = {OUT_OF_RANGE: _RESCALE, MANY_FAILED: "The sites' logs give the cause."}
_MORE_EXAMPLES = (
    "Check the sites' logs: a site without held-out examples sends only noise. Otherwise, a new study needs more of "
    "them, or a larger ε."
)


def read_private_score(
    settings: FederationSettings,
    metadata: Mapping[str, str],
    absences: Absences | None = None,
    outsiders: Collection[str] = (),
) -> tuple[Evaluation, list[Notice]]:
    """Return the score and its warnings, from the metadata of a final model of a study with `private_score`.

    Args:
        absences: the scoring rounds that each site missed; None if the reader may not see them.
        outsiders: the members that the study started without.
    """
    assert settings.guarantee is not None, "only a private study has scoring rounds"
    record = read_score_record(settings, metadata)
    has_stopped_early = metadata.get("round") != str(settings.rounds)
    if has_stopped_early or not record.rounds:
        reason = "the study ended before it had completed its scoring rounds"
        return Evaluation(withheld=reason), [Notice("no-evaluation", f"The model has no score: {reason}.")]

    score = estimate_score(record, settings.metrics.scores, settings.guarantee.round_sampling_rate)
    notices = [] if settings.metrics.scores else list(_warn_of_poor_model(score))  # own scores have no known meaning
    notices += _warn_of_gaps(score)
    fewest_sites = min(scored.sites for scored in record.rounds)
    sites = len(settings.client) - len(outsiders)
    if fewest_sites == sites:
        return score.evaluation, notices
    notices.append(_warn_of_missing_sites(settings, fewest_sites, sites, absences))
    return score.evaluation.model_copy(update={"rows": None, "row_count": None}), notices


def _warn_of_missing_sites(
    settings: FederationSettings, fewest_sites: int, sites: int, absences: Absences | None
) -> Notice:
    turnout = f"A scoring round had only {fewest_sites} of the {sites} sites"
    detail = (
        "The score weights a site by the rounds that it answered, and the model may be far worse at a missing site. "
        "The number of examples is withheld."
    )
    if absences is None:
        return Notice("missing-sites", f"{turnout}.", detail, "The coordinator's `fedbucket status` names the sites.")
    return Notice("missing-sites", f"{turnout}: {name_absentees(settings, absences, 'scoring rounds')}.", detail)


def _warn_of_poor_model(score: PrivateScore) -> Iterator[Notice]:
    metrics = score.evaluation.metrics
    if score.may_be_chance:
        sentence = "By its private score, the model may be no better than chance."
        yield Notice("no-better-than-constant", sentence, "Always predicting the most frequent class may do as well.")
    if RATIO in metrics and _is_far_from_one(metrics[RATIO]):
        sentence = f"The model predicts {format_ratio(metrics[RATIO], CI)} times the observed events."
        yield Notice("miscalibrated", sentence, remedy="Recalibrate it before you use its outputs as risks.")


def _is_far_from_one(ratio: Estimate) -> bool:
    low, high = ratio.ends
    if ratio.value > 1:
        return ratio.value > _FAR_RATIO and low > _SURE_RATIO
    return ratio.value < 1 / _FAR_RATIO and high < 1 / _SURE_RATIO


def _warn_of_gaps(score: PrivateScore) -> Iterator[Notice]:
    if score.evaluation.withheld:
        remedy = _REMEDIES.get(score.evaluation.withheld, _MORE_EXAMPLES)
        yield Notice("no-evaluation", f"The model has no score: {score.evaluation.withheld}.", remedy=remedy)
    for name, reason in score.evaluation.withheld_metrics.items():
        remedy = _RESCALE if reason == OUT_OF_RANGE else ""
        yield Notice("withheld", f"The private score withholds {label(name)}: {reason}.", remedy=remedy)


def state_score(settings: FederationSettings, evaluation: Evaluation) -> Answer:
    """Return the sentence that leads a study's result."""
    if evaluation.withheld:
        return Answer("The final model has ", "no private score", ".")
    figures = []
    for name, estimate in evaluation.metrics.items():
        figures.append(f"{_name_metric(settings, name)} {format_ratio(estimate, CI)}")
    examples = _describe_examples(evaluation)
    if evaluation.row_count is not None:
        examples += " (pooled over the sites that passed any)"
    return Answer("The final model scores ", series(figures), f" on {examples}, covered by ε.")


def add_private_score(result: StudyResult, settings: FederationSettings, fields: Mapping[str, Any]) -> StudyResult:
    """Return a study's result, led by the score in the `fields` of its summary if they have one."""
    if not fields.get(PRIVATE_SCORE):
        return result
    evaluation = parse_field(Evaluation, fields[PRIVATE_SCORE], PRIVATE_SCORE)
    result = replace(result, answer=state_score(settings, evaluation))
    if evaluation.withheld:
        method = (
            f"The last {SCORING_ROUNDS} rounds were reserved for scoring, but gave no score: {evaluation.withheld}."
        )
        return replace(result, methods=(*result.methods, method))

    cells = {name: format_ratio(estimate) for name, estimate in evaluation.metrics.items()}
    cells |= dict.fromkeys(evaluation.withheld_metrics, WITHHELD)
    rows = tuple(Row(capitalize_first(_name_metric(settings, name)), (cell,)) for name, cell in cells.items())
    caption = f"Private score on {_describe_examples(evaluation)}"
    note = f"CI, confidence interval, which includes {_INTERVALS}."
    table = Table("private-score", caption, ("Measure", f"Estimate ({CI})"), rows, (note, _POOLED))
    method = (
        f"The last {SCORING_ROUNDS} rounds took no step, and scored the final model on the sites' held-out examples, "
        f"with the protection of a training round. Confidence intervals include {_INTERVALS}."
    )
    exhibits = (table, *result.exhibits)
    return replace(result, exhibits=exhibits, methods=(*result.methods, method), estimates=evaluation.metrics)


def summarise_scoring(settings: FederationSettings, option: str = "--private-score") -> str:
    """Return the line in the summary of a new study; empty if it cannot have a score. `option` turns the score on."""
    if settings.metrics.private_score:
        measures = f"{series(settings.metrics.scores)} {_CLAMPED}" if settings.metrics.scores else "accuracy or AUC"
        return f"the last {SCORING_ROUNDS} rounds measure {measures} on the sites' held-out examples, covered by ε"
    if settings.is_self_tuning:
        return f"none; {option} scores the final model, covered by ε"
    return ""


def disclose_scoring(settings: FederationSettings) -> tuple[str, ...]:
    """Return what a site that approves the study agrees to release in scoring rounds; empty without them."""
    if not settings.metrics.private_score:
        return ()
    content = "counts of classes and correct predictions, or of risks by outcome"
    if settings.metrics.scores:
        names = series([repr(name) for name in settings.metrics.scores])
        content = f"the sums of {names}, with counts of the values outside [0, 1]"
    return (
        f"The last {SCORING_ROUNDS} rounds score the final model on held-out examples. They share, with noise and "
        f"covered by ε, how many there are, how many fail, and {content}.",
        "ε covers training and held-out examples alike, if each example's own content decides which it is.",
    )


def _name_metric(settings: FederationSettings, name: str) -> str:
    return f"mean {name} {_CLAMPED}" if settings.metrics.scores else label(name)


def _describe_examples(evaluation: Evaluation) -> str:
    if evaluation.row_count is None:
        return "held-out examples, from rounds that lacked some sites"
    return describe_count(evaluation.row_count, "held-out examples")
