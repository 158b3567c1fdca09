"""Evaluate a round's global model on a site's held-out rows, if the federation shares metrics."""

import logging
from collections.abc import Sized
from typing import Any, cast

from torch.nn import Module
from torch.utils.data import Dataset

from fedbucket.client.assignment import Assignment
from fedbucket.client.privacy.noise import NoiseSource
from fedbucket.client.privacy.secret_slots import count_slots, random_slots
from fedbucket.learners.results.scores import GROUPED_METRICS, PIXEL_ACCURACY
from fedbucket.networks.pytorch.metrics.all_scores import add_mask_loss
from fedbucket.networks.pytorch.metrics.evaluation import evaluate, predict_groups
from fedbucket.networks.pytorch.metrics.masks import predicts_masks
from fedbucket.networks.pytorch.metrics.omissions import collect_omissions
from fedbucket.networks.pytorch.metrics.shape_groups import measure_groups
from fedbucket.networks.pytorch.model_weights.model_building import GlobalModels
from fedbucket.networks.pytorch.privacy.correct_count import count_correct
from fedbucket.networks.pytorch.privacy.secret_seeds import seed_secretly
from fedbucket.networks.pytorch.user_task.held_generators import find_generators, list_task_functions, reseed_secretly
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.networks.tasks.code import drop_undefined_metrics, excuse_failed_metrics, require_usable_metrics
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.records import MAX_METRICS, Metrics
from fedbucket.protocol.settings import ClientSettings

log = logging.getLogger(__name__)


def evaluate_global_model(
    task: Task, source: str, assignment: Assignment, client: ClientSettings, models: GlobalModels, uniforms: NoiseSource
) -> tuple[Metrics, int | None]:
    """Return the metrics and the number of correct predictions on the held-out rows.

    `metrics.share` decides what is computed: the metrics for "open", the count for "noised", and neither for "none".
    The count is exact here, and is noised before it is uploaded.

    Args:
        uniforms: the source of the secret randomness that assigns each row to a *slot*, its position in the batches.
            Rounding errors depend on that position, so for privacy it must not depend on the other rows.
    """
    settings = assignment.settings
    share = settings.metrics.share
    if share == "none":
        return {}, None

    declared_rows = settings.declared(client.id).validation_examples
    held_out = task.data(source, "validation", declared_rows)
    if share == "noised" and not held_out:
        return {}, 0  # report a count of 0, to be noised, because having no held-out rows is private too
    if not held_out:
        return {}, None

    # Evaluation gets a separate module, because a model could store held-out rows in its state, and so leak them into
    # training. The digest of the frozen weights (the base) is checked later, when training builds its module.
    # `own_model` is the task's model before the global weights are loaded.
    module, own_model = models.build(task, settings, assignment.model, checks_base=False)
    if share == "noised" and declared_rows is not None:  # valid settings with "noised" always declare a number
        seed_secretly(uniforms)  # as in training, one row must not shift the others' draws in a known way
        reseed_secretly(find_generators(held_out, list_task_functions(task.module)), uniforms)
        slots = random_slots(len(cast(Sized, held_out)), count_slots(declared_rows), uniforms)
        return {}, count_correct(task, module, held_out, client.device, slots, own_model)

    try:
        metrics = _measure(task, module, held_out, client, is_first=assignment.is_first)
    except TaskError as error:
        log.warning("%s: %s", client.id, excuse_failed_metrics(error, settings))
        return {}, None
    require_usable_metrics(task, metrics, settings.stop)
    return drop_undefined_metrics(metrics, client.id), None


def _measure(task: Task, module: Module, held_out: Dataset[Any], client: ClientSettings, *, is_first: bool) -> Metrics:
    if task.has_own_metrics:
        groups = predict_groups(task, module, held_out, client.device)
        metrics = measure_groups(task, groups)
        if len(groups) > 1 and is_first:
            log.warning("%s: %s", client.id, GROUPED_METRICS)
    else:
        metrics = evaluate(task, module, held_out, client.device)
    if "accuracy" in metrics and predicts_masks(task, module, held_out, client.device):
        with collect_omissions() as omissions:
            with_loss = add_mask_loss(metrics, task, module, held_out, client.device)
        if is_first and "loss" not in with_loss:
            for notice in omissions:
                log.warning("%s: %s", client.id, notice)
        extended = {PIXEL_ACCURACY: metrics["accuracy"]} | with_loss
        if len(extended) <= MAX_METRICS:  # the coordinator accepts no more
            return extended
    return metrics
