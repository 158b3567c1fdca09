"""Measure a script's final model at one site, and compare it with the site's personalised and local-only models."""

from dataclasses import dataclass, replace
from typing import Any

from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.comparisons.baselines.networks.convergence import baseline_training_settings
from fedbucket.comparisons.baselines.networks.rival_steps import RivalSetup, choose_batch_size
from fedbucket.comparisons.baselines.networks.rivals import train_rival
from fedbucket.comparisons.baselines.networks.work import Allowance, limit_steps
from fedbucket.comparisons.personalization.networks.adaptation import (
    OUT_OF_TIME,
    adapt_module,
    warn_of_no_personalization,
)
from fedbucket.learners.results.baseline_checks import describe_failure, warn_of_failure, warn_of_work_limit
from fedbucket.learners.results.scores import (
    CONSTANT_LOSS,
    Scores,
    gains,
    has_known_direction,
    warn_of_shape_groups,
)
from fedbucket.learners.results.site_fit import merge_own_notices, warn_of_better_local_model
from fedbucket.networks.pytorch.checks.similar_examples import warn_of_similar_examples
from fedbucket.networks.pytorch.data.script_data import to_dataset
from fedbucket.networks.pytorch.metrics.all_scores import score_best_constant, score_module
from fedbucket.networks.pytorch.metrics.example_loss import with_loss_per_example
from fedbucket.networks.pytorch.metrics.held_out import measure_held_out
from fedbucket.networks.pytorch.metrics.omissions import collect_omissions
from fedbucket.networks.pytorch.model_weights.weights import add_tied_names, load_into
from fedbucket.networks.pytorch.user_task.script_model import ScriptModel, training_in_script
from fedbucket.networks.pytorch.user_task.script_modes import suspend_script_modes
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.records import Metrics
from fedbucket.protocol.settings import ClientSettings, FederationSettings

_LOCAL_MODEL = "your local-only model"
_MORE_TIME = "Allow more with `seconds=`."
_PERSONALIZING_SHARE = 1 / 3  # of the work; it needs fewer trials than a model from the initial weights


@dataclass(frozen=True)
class LocalOnly:
    """How a site trains its local-only model: on which examples, from which global model 0, and with how much work."""

    examples: Any
    initial: bytes
    settings: FederationSettings
    seconds: float


@suspend_script_modes()
def evaluate_script(
    script: ScriptModel,
    model: bytes,
    held_out: Any,
    client: ClientSettings,
    local_only: LocalOnly | None,
    **functions: Any,
) -> tuple[Metrics, list[Notice]]:
    """Return `ScriptModel.measure`, with the user's own metrics and the comparison with a local-only model."""
    task = script.make_task("client.evaluate()", **functions)
    trial_task = replace(task, device=client.device)
    if local_only is not None:
        local_only = replace(local_only, examples=to_dataset(local_only.examples, "training", trial_task))
    with training_in_script():
        held_out = to_dataset(held_out, "held_out", trial_task)
        measures, notices = evaluate_joining(task, model, held_out, client, local_only)
    datasets = {"training": local_only.examples if local_only else None, "held-out": held_out}
    return measures, notices + warn_of_similar_examples(datasets)


def evaluate_joining(
    task: Task, model: bytes, held_out: Dataset[Any], client: ClientSettings, local_only: LocalOnly | None
) -> tuple[Metrics, list[Notice]]:
    """Return the result of `Connection.evaluate` for the global model in a weight file, and its warnings."""
    device = client.device
    measures, notices = measure_held_out(task, model, held_out, device)
    if local_only is None and not task.has_own_metrics:
        return measures, merge_own_notices(notices)
    task = with_loss_per_example(task, held_out)
    module = task.model(seed=0)
    load_into(module, add_tied_names(module, model))
    with collect_omissions() as omissions:
        federated = score_module(task, module, held_out, device)
    notices += [notice for notice in omissions if notice not in notices]
    if task.has_own_metrics:  # an undefined metric must not leave a measure of its name in its place
        measures = {name: value for name, value in measures.items() if name in {*federated.metrics, CONSTANT_LOSS}}
    if "loss" not in measures:  # it is withheld
        federated.metrics.pop("loss", None)
    measures |= federated.metrics
    notices += warn_of_shape_groups([federated])
    if local_only is None:
        return measures, merge_own_notices(notices)

    constant = score_best_constant(task, module, held_out, device)
    personalized, remarks = _score_personalized(task, module, held_out, device, local_only)
    notices += remarks
    del module  # it may have a large base
    if personalized is not None:
        measures |= _name_scores(personalized, "personalized", federated)

    allowance = Allowance((1 - _PERSONALIZING_SHARE) * local_only.seconds)
    setup = RivalSetup(
        baseline_training_settings(local_only.settings, [client.id]),
        device,
        local_only.initial,
        pretrained=local_only.settings.strategy.pretrained,
    )
    try:
        rival, ran_out_of_time = train_rival(task, local_only.examples, allowance, setup)
        local = score_module(task, rival, held_out, device)
        failure = describe_failure(local, federated, constant)
    except TaskError as error:
        failure = str(error)
    if failure is not None:
        return measures, merge_own_notices([*notices, warn_of_failure(_LOCAL_MODEL, failure)])
    if ran_out_of_time:
        notices.append(warn_of_work_limit(_LOCAL_MODEL, remedy=_MORE_TIME))
    measures |= _name_scores(local, "local_only", federated)
    measures |= _name_gains(federated, local, "gain")
    if personalized is not None:
        measures |= _name_gains(personalized, local, "personalized_gain")
    return measures, merge_own_notices(warn_of_better_local_model(federated, local) + notices)


def _score_personalized(
    task: Task, module: Module, held_out: Dataset[Any], device: str, plan: LocalOnly
) -> tuple[Scores | None, list[Notice]]:
    """Personalise `module` in place."""
    allowance = Allowance(_PERSONALIZING_SHARE * plan.seconds)
    batch_size = choose_batch_size(plan.settings.train.batch_size)
    try:
        limit = limit_steps(task, module, plan.examples, device, allowance, batch_size)
        adaptation = adapt_module(
            task, module, plan.examples, batch_size=batch_size, device=device, is_overdue=limit.count_step
        )
        scores = score_module(task, module, held_out, device)
    except TaskError as error:
        return None, [warn_of_no_personalization(error)]
    return scores, [replace(OUT_OF_TIME, remedy=_MORE_TIME)] if adaptation.ran_out_of_time else []


def _name_scores(scores: Scores, model: str, federated: Scores) -> Metrics:
    return {f"{name}_of_{model}": value for name, value in scores.metrics.items() if name in federated.metrics}


def _name_gains(scores: Scores, local: Scores, suffix: str) -> Metrics:
    figures = {}
    for name, gain in gains(scores, local).items():
        if not has_known_direction(name):
            continue
        figures[f"{name}_{suffix}"] = gain.gain
        if gain.low is not None and gain.high is not None:
            figures |= {f"{name}_{suffix}_low": gain.low, f"{name}_{suffix}_high": gain.high}
    return figures
