"""Compare a run's final model with baselines, on the test set and on each client's held-out rows.

The constant baseline is always scored. The local-only and pooled models are trained until they converge or reach
their limit of work, unless local.toml turns them off. The scores are stored in comparison.json, so that a finished run
does not recompute them.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from pydantic import Field

from fedbucket.comparisons.baselines.own_baselines import OwnScores
from fedbucket.files import write_file
from fedbucket.learners.results.baseline_checks import choose_error_metric, has_learned
from fedbucket.learners.results.comparison import BEST_ALONE, LOCAL_MODELS
from fedbucket.learners.results.scores import ConstantScores, Scores, ScoresBySet, average, combine_scores, gains
from fedbucket.local.executor import Executor, value_of, wait_for_any
from fedbucket.local.progress import Progress
from fedbucket.protocol.documents import Document
from fedbucket.protocol.model_file import NOT_COVERED
from fedbucket.protocol.records import Metrics
from fedbucket.reports.runs.folder import RunFolder

_BASELINE_STAGE = "local-only and pooled baselines"
# The least work, in nominal seconds, for the pooled model, for all local-only models, and for all personalised ones.
_MIN_SECONDS = 60
_POOLED = ""  # stands for the pooled model among client ids; no client has an empty id
_TEST_SET = ""  # the name of the common test set; the other evaluation sets are named after their clients


class Rival(NamedTuple):
    """A local-only or pooled model's scores by evaluation set. `failure` is the reason why it has none."""

    scores: dict[str, Scores]
    ran_out_of_time: bool = False
    failure: str | None = None


class SiteModels(NamedTuple):
    """The scores of the models that one site fits by itself."""

    rival: Rival
    own: OwnScores | None
    personalized: dict[str, Scores]


class Comparison(Document):
    """Each model's scores by evaluation set: "" for the test set, and a client's id for its held-out rows.

    Attributes:
        constant: the scores of the constant prediction.
        federated: the scores of the final model.
        pooled: the scores of one model trained on all clients' rows.
        alone: by client, the scores of its local-only model.
        personalized: by client, the scores of the final model adapted to its data. The models are not kept.
        own: by client, the scores of two further local-only models. One is boosted trees. The other is whichever wins
            a cross-validation between those trees and an additive model. Only table studies have them.
        pooled_boosting: the scores of boosted trees fitted on all clients' rows. Only table studies have them.
        initial: the scores of the model before training, if it is pretrained.
        unfinished: the clients whose baselines reached their limit of work, with "" for the pooled model.
        failures: by the same names, the reason why a baseline could not be trained.
    """

    constant: dict[str, ConstantScores]
    federated: dict[str, Scores]
    pooled: dict[str, Scores]
    alone: dict[str, dict[str, Scores]]
    personalized: dict[str, dict[str, Scores]] = Field(default_factory=dict)
    own: dict[str, OwnScores] = Field(default_factory=dict)
    pooled_boosting: dict[str, Scores] = Field(default_factory=dict)
    initial: dict[str, Scores] = Field(default_factory=dict, exclude_if=lambda scores: not scores)
    unfinished: tuple[str, ...] = Field((), exclude_if=lambda names: not names)
    failures: dict[str, str] = Field(default_factory=dict, exclude_if=lambda reasons: not reasons)

    def list_local(self, client: str, set_name: str) -> dict[str, Scores]:
        """Return the scores of a client's local models on one evaluation set, by model."""
        alone = self.alone.get(client, {})
        models = {"alone": alone}
        if client in self.own:
            models["alone_boosting"] = self.own[client].boosting
            models[BEST_ALONE] = self.own[client].better  # boosting or the additive model, by cross-validation
        elif self.own:  # other clients have both models, but this one has too few rows to choose between two
            models[BEST_ALONE] = alone
        return {model: by_set[set_name] for model, by_set in models.items() if set_name in by_set}


NOTHING = Comparison(constant={}, federated={}, pooled={}, alone={})  # a comparison without any scores


def compare(
    run: RunFolder, pool: Executor, roster: Sequence[str], last: int, baselines: bool, show: Progress
) -> Comparison:
    """Return the scores of the final model and of the baselines.

    Args:
        last: the number of the final model.
        baselines: whether to train the pooled, the local-only and the personalised models.

    Raises:
        RunStopped: a model could not be evaluated.
    """
    if run.comparison.exists():
        stored = Comparison.from_bytes(run.comparison.read_bytes(), str(run.comparison))
        was_scored_without_baselines = bool(stored.federated) and not stored.alone
        must_add_baselines = baselines and was_scored_without_baselines
        if not must_add_baselines:
            return stored
    # A job is named after the method of `LocalSites` that a worker calls.
    constant_job = pool.submit("constant")
    federated_job = pool.submit("last_model", last)
    federated_scores: ScoresBySet = value_of(federated_job)
    constant = value_of(constant_job)
    initial = _score_if_pretrained(pool, constant) if federated_scores else {}
    comparison = Comparison(constant=constant, federated=dict(federated_scores), pooled={}, alone={}, initial=initial)
    if baselines and federated_scores:  # without those scores, there is nothing to compare with
        pooled_boosting_job = pool.submit("pooled_boosting")
        pooled, alone = _train_baselines(pool, roster, last, show)
        rivals = {_POOLED: pooled} | {client: models.rival for client, models in alone.items()}
        comparison = Comparison(
            constant=comparison.constant,
            federated=comparison.federated,
            initial=initial,
            pooled=pooled.scores,
            alone={client: rivals[client].scores for client in roster},
            unfinished=tuple(name for name in sorted(rivals) if rivals[name].ran_out_of_time),
            failures={name: rival.failure for name, rival in rivals.items() if rival.failure},
            personalized={client: models.personalized for client, models in alone.items() if models.personalized},
            own={client: models.own for client, models in alone.items() if models.own},
            pooled_boosting=value_of(pooled_boosting_job),
        )
    write_file(run.comparison, comparison.to_bytes())
    return comparison


def _score_if_pretrained(pool: Executor, constant: ScoresBySet) -> dict[str, Scores]:
    """Return the scores of global model 0 if it is pretrained. A small model shows that only by beating a constant."""
    by_set, looks_pretrained = pool.call("before_training")
    sets = sorted(by_set.keys() & constant.keys())
    if sets and not looks_pretrained:
        reference = combine_scores([constant[name] for name in sets])
        initial = combine_scores([by_set[name] for name in sets])
        looks_pretrained = has_learned(initial, reference, choose_error_metric(reference))
    return dict(by_set) if looks_pretrained else {}


def _train_baselines(
    pool: Executor, roster: Sequence[str], final_round: int, progress: Progress
) -> tuple[Rival, dict[str, SiteModels]]:
    """Train the pooled baseline, and each client's local-only and personalised models."""
    seconds_per_client = _MIN_SECONDS / len(roster)
    progress.step(_BASELINE_STAGE, 0, len(roster) + 1)  # a simulator trains each model as soon as it is submitted
    pooled_job = pool.submit("rival", list(roster), _MIN_SECONDS)  # first, because it takes longest
    jobs = {client: pool.submit("site_models", client, final_round, seconds_per_client) for client in roster}
    pending = {pooled_job, *jobs.values()}
    for number in range(1, len(roster) + 2):
        future = wait_for_any(pending).pop()
        pending.discard(future)
        value_of(future)  # a failure ends the wait
        progress.step(_BASELINE_STAGE, number, len(roster) + 1)
    progress.end()
    return value_of(pooled_job), {client: value_of(job) for client, job in jobs.items()}


def to_summary_entries(comparison: Comparison, roster: Sequence[str]) -> dict[str, Any]:
    """Return the comparison's entries of summary.json: on the test set, and per client.

    A client without held-out rows is evaluated on the test set.
    """
    federated = comparison.federated.get(_TEST_SET)
    baselines = {"constant": comparison.constant.get(_TEST_SET), "pooled": comparison.pooled.get(_TEST_SET)}
    if comparison.pooled_boosting:
        baselines["pooled_boosting"] = comparison.pooled_boosting.get(_TEST_SET)
    if comparison.initial:
        baselines["initial"] = comparison.initial.get(_TEST_SET)
    metrics: dict[str, Any] = {"federated": _get_metrics(federated)}
    for model, scores in baselines.items():
        metrics[model] = _get_metrics(scores)

    # Each client has its own local models. The federated model's gain is measured against the clients' average.
    local_scores = {client: comparison.list_local(client, _TEST_SET) for client in roster}
    local_models = LOCAL_MODELS if comparison.own else ("alone",)  # only table studies have several kinds
    for model in local_models:
        by_client = {client: by_model[model] for client, by_model in local_scores.items() if model in by_model}
        metrics[model] = {client: scores.metrics for client, scores in by_client.items()}
        baselines[model] = average(list(by_client.values())) if by_client else None

    constant_names = {scores.answer for scores in comparison.constant.values()}  # "majority class" or "mean"
    client_rows = {client: _summarize_client(comparison, client) for client in roster}
    fields: dict[str, Any] = {
        "test_examples": federated.rows if federated else None,
        "constant": constant_names.pop() if len(constant_names) == 1 else "constant",
        "metrics": metrics,
        "gains": {name: _dump_gains(federated, scores) for name, scores in baselines.items() if federated and scores},
        "by_client": {client: row for client, row in client_rows.items() if row},
    }
    scored = federated or next(iter(comparison.federated.values()), None)
    if scored is not None and scored.leading_metric is not None:
        fields["leading_metric"] = scored.leading_metric
    if comparison.personalized:
        fields["personalized"] = _summarize_personalized(comparison)
    return fields


def _summarize_personalized(comparison: Comparison) -> dict[str, Any]:
    test_metrics = {}
    for client, by_set in comparison.personalized.items():
        if _TEST_SET in by_set:
            test_metrics[client] = by_set[_TEST_SET].metrics
    return {"privacy": NOT_COVERED, "test_metrics": test_metrics}


def _summarize_client(comparison: Comparison, client: str) -> dict[str, Any] | None:
    """Return each model's metrics for one client; None if nothing was measured."""
    has_held_out_rows = client in comparison.federated
    set_name = client if has_held_out_rows else _TEST_SET
    federated = comparison.federated.get(set_name)
    if federated is None:
        return None
    local = comparison.list_local(client, set_name)
    personalized = comparison.personalized.get(client, {}).get(set_name)
    models: dict[str, Scores | None] = {
        "constant": comparison.constant.get(set_name),
        "initial": comparison.initial.get(set_name),
        **local,
        "federated": federated,
        "personalized": personalized,
        "pooled": comparison.pooled.get(set_name),
        "pooled_boosting": comparison.pooled_boosting.get(set_name),
    }
    metrics = {name: scores.metrics for name, scores in models.items() if scores}
    row: dict[str, Any] = {"rows": federated.rows, "own": has_held_out_rows, "metrics": metrics, "gains": {}}
    gain_fields = {"alone": "gains", BEST_ALONE: "gains_over_best_alone"}
    for model, field in gain_fields.items():
        if model not in local:
            continue
        row[field] = _dump_gains(federated, local[model])
        if personalized:
            row[f"personalized_{field}"] = _dump_gains(personalized, local[model])
    if client in comparison.own:
        row["best_alone_model"] = comparison.own[client].better_name
    return row


def _get_metrics(scores: Scores | None) -> Metrics | None:
    return scores.metrics if scores else None


def _dump_gains(model: Scores, reference: Scores) -> Mapping[str, Any]:
    return {name: gain.model_dump() for name, gain in gains(model, reference).items()}
