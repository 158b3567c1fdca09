"""Evaluate a round's global model on a site's held-out rows, if the federation shares metrics."""

import logging
from collections.abc import Sized
from typing import cast

from fedbucket.client.assignment import Assignment
from fedbucket.client.privacy.noise import NoiseSource
from fedbucket.learners.neural.checks.model_checks import drop_undefined_metrics, require_usable_metrics
from fedbucket.learners.neural.model_building import GlobalModels
from fedbucket.learners.neural.per_example.slots import count_slots, random_slots
from fedbucket.learners.neural.privacy.correct_count import count_correct
from fedbucket.learners.neural.task import Task
from fedbucket.learners.neural.training import evaluate
from fedbucket.learners.tasks.code import excuse_failed_metrics
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.records import Metrics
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
        slots = random_slots(len(cast(Sized, held_out)), count_slots(declared_rows), uniforms)
        return {}, count_correct(task, module, held_out, client.device, slots, own_model)

    try:
        metrics = evaluate(task, module, held_out, client.device)
    except TaskError as error:
        log.warning("%s: %s", client.id, excuse_failed_metrics(error, settings))
        return {}, None
    require_usable_metrics(task, metrics, settings.stop)
    return drop_undefined_metrics(metrics, client.id), None
