"""Compare a run's final model with baselines, on the test set and on each client's held-out rows.

The constant baseline is always scored. The local-only and pooled models are trained to convergence, unless local.toml
turns them off. The scores are stored in comparison.json, so that a finished run does not recompute them.
"""

from collections.abc import Mapping, Sequence
from concurrent.futures import as_completed
from typing import Any

from pydantic import Field

from fedbucket.learners.personalization import NOT_COVERED
from fedbucket.learners.results.comparison import BEST_ALONE, LOCAL_MODELS
from fedbucket.learners.results.scores import ConstantScores, Scores, ScoresBySet, average, gains
from fedbucket.local.executor import Executor, value_of
from fedbucket.local.own_baselines import OwnScores
from fedbucket.local.progress import Progress
from fedbucket.protocol.documents import Document
from fedbucket.protocol.records import Metrics
from fedbucket.reports.runs.folder import RunFolder

_POOLED = ""  # the job of the pooled model; no client has an empty id


class Comparison(Document):
    """Each model's scores by evaluation set: "" for the test set, and a client's id for its held-out rows.

    Attributes:
        alone: by client, the scores of its local-only model.
        personalized: by client, the scores of the final model adapted to its data. The models are not kept.
        own, pooled_boosting: for tables, each client's further local models, and boosted trees of all rows.
    """

    constant: dict[str, ConstantScores]
    federated: dict[str, Scores]
    pooled: dict[str, Scores]
    alone: dict[str, dict[str, Scores]]
    personalized: dict[str, dict[str, Scores]] = Field(default_factory=dict)
    own: dict[str, OwnScores] = Field(default_factory=dict)
    pooled_boosting: dict[str, Scores] = Field(default_factory=dict)

    def list_local(self, client: str, set_name: str) -> dict[str, Scores]:
        """Return the scores of a client's local models on one set. With too few rows for a choice, it has one."""
        alone = self.alone.get(client, {})
        own = self.own.get(client)
        models = {"alone": alone}
        if self.own:
            models |= {"alone_boosting": own.boosting, BEST_ALONE: own.better} if own else {BEST_ALONE: alone}
        return {model: by_set[set_name] for model, by_set in models.items() if set_name in by_set}


NOTHING = Comparison(constant={}, federated={}, pooled={}, alone={})


def compare(
    run: RunFolder, pool: Executor, roster: Sequence[str], last: int, baselines: float | None, show: Progress
) -> Comparison:
    """Return the scores of the final model and of the baselines.

    Args:
        last: the number of the final model.
        baselines: the total training time of all baselines, in seconds; None trains none.

    Raises:
        RunStopped: a model could not be evaluated, or a baseline could not be trained.
    """
    if run.comparison.exists():
        stored = Comparison.from_bytes(run.comparison.read_bytes(), str(run.comparison))
        if baselines is None or stored.alone or not stored.federated:  # otherwise baselines are newly requested
            return stored
    constant = pool.submit("constant")
    federated = pool.submit("last_model", last)
    by_set: ScoresBySet = value_of(federated)
    comparison = Comparison(constant=value_of(constant), federated=dict(by_set), pooled={}, alone={})
    if baselines is not None and by_set:
        pooled_boosting = pool.submit("pooled_boosting")
        trained = _train_baselines(pool, roster, show, baselines)
        own, personalized = _fit_own_models(pool, roster, last, show, baselines)
        comparison = Comparison(
            constant=comparison.constant,
            federated=comparison.federated,
            pooled=trained.pop(_POOLED),
            alone=trained,
            personalized=personalized,
            own=own,
            pooled_boosting=value_of(pooled_boosting),
        )
    run.comparison.write_bytes(comparison.to_bytes())
    return comparison


def _train_baselines(
    pool: Executor, roster: Sequence[str], show: Progress, seconds: float
) -> dict[str, dict[str, Scores]]:
    seconds_per_client = seconds / 2 / len(roster)  # half of the time; the pooled model gets the other half
    jobs = {pool.submit("baseline", list(roster), seconds / 2): _POOLED}  # first, because it takes longest
    jobs |= {pool.submit("baseline", [client], seconds_per_client): client for client in roster}
    scores = {}
    for number, future in enumerate(as_completed(jobs), start=1):
        scores[jobs[future]] = value_of(future)
        show.step("local-only and pooled baselines", number, len(jobs))
    show.end()
    return scores


def _fit_own_models(
    pool: Executor, roster: Sequence[str], last: int, show: Progress, seconds: float
) -> tuple[dict[str, OwnScores], dict[str, dict[str, Scores]]]:
    seconds_per_client = seconds / 2 / len(roster)  # as long as a local-only model
    jobs = {client: pool.submit("own_models", client, last, seconds_per_client) for client in roster}
    own = {}
    personalized = {}
    for number, (client, future) in enumerate(jobs.items(), start=1):
        own_scores, by_set = value_of(future)
        if own_scores:
            own[client] = own_scores
        if by_set:
            personalized[client] = dict(by_set)
        if own_scores or by_set:
            show.step("personalised models" if by_set else "each site's own models", number, len(jobs))
    show.end()
    return own, personalized


def in_summary(comparison: Comparison, roster: Sequence[str]) -> dict[str, Any]:
    """Return the comparison's entries of summary.json: on the test set, and per client.

    A client without held-out rows is evaluated on the test set.
    """
    others = {"constant": comparison.constant.get(""), "pooled": comparison.pooled.get("")}
    if comparison.pooled_boosting:
        others["pooled_boosting"] = comparison.pooled_boosting.get("")
    metrics: dict[str, Any] = {model: _get_metrics(scores) for model, scores in others.items()}
    local = {client: comparison.list_local(client, "") for client in roster}
    for model in LOCAL_MODELS if comparison.own else ("alone",):
        by_client = {client: own[model] for client, own in local.items() if model in own}
        metrics[model] = {client: scores.metrics for client, scores in by_client.items()}
        others[model] = average(list(by_client.values())) if by_client else None
    federated = comparison.federated.get("")
    answers = {scores.answer for scores in comparison.constant.values()}
    return {
        "test_examples": federated.rows if federated else None,
        "constant": answers.pop() if len(answers) == 1 else "constant",
        "metrics": {"federated": _get_metrics(federated), **metrics},
        "gains": {name: _dump_gains(federated, scores) for name, scores in others.items() if federated and scores},
        "by_client": {client: row for client in roster if (row := _summarize_client(comparison, client))},
    } | _summarize_personalized(comparison)


def _summarize_personalized(comparison: Comparison) -> dict[str, Any]:
    on_test_set = {client: by_set[""].metrics for client, by_set in comparison.personalized.items() if "" in by_set}
    if comparison.personalized:
        return {"personalized": {"privacy": NOT_COVERED, "test_metrics": on_test_set}}
    return {}


def _summarize_client(comparison: Comparison, client: str) -> dict[str, Any] | None:
    """Return each model's metrics for one client; None if nothing was measured."""
    set_name = client if client in comparison.federated else ""
    federated = comparison.federated.get(set_name)
    if federated is None:
        return None
    local = comparison.list_local(client, set_name)
    models: dict[str, Scores | None] = {"constant": comparison.constant.get(set_name), **local, "federated": federated}
    models["personalized"] = personalized = comparison.personalized.get(client, {}).get(set_name)
    models["pooled"] = comparison.pooled.get(set_name)
    models["pooled_boosting"] = comparison.pooled_boosting.get(set_name)
    metrics = {name: scores.metrics for name, scores in models.items() if scores}
    row: dict[str, Any] = {"rows": federated.rows, "own": set_name == client, "metrics": metrics, "gains": {}}
    for model, field in (("alone", "gains"), (BEST_ALONE, "gains_over_best_alone")):
        if model in local:
            row[field] = _dump_gains(federated, local[model])
        if model in local and personalized:
            row[f"personalized_{field}"] = _dump_gains(personalized, local[model])
    if client in comparison.own:
        row["best_alone_model"] = comparison.own[client].better_name
    return row


def _get_metrics(scores: Scores | None) -> Metrics | None:
    return scores.metrics if scores else None


def _dump_gains(model: Scores, over: Scores) -> Mapping[str, Any]:
    return {name: gain.model_dump() for name, gain in gains(model, over).items()}
