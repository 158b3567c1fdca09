"""Check the metrics that a user's training script submits with its update, before any privacy budget is charged."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from fedbucket.client.assignment import Assignment, Learn
from fedbucket.client.update import Learned
from fedbucket.networks.tasks.code import drop_undefined_metrics, excuse_failed_metrics, require_usable_metrics
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.records import Metrics
from fedbucket.protocol.settings import FederationSettings

Measure = Callable[[bytes, str], tuple[Metrics, list[Notice]]]
"""(a global model's weight file, a device) → its measures on held-out examples, and warnings about them."""


def learn_with_metrics(
    learn: Learn,
    metrics: Mapping[str, Any] | None,
    measure: Measure | None,
    warn: Callable[[str], None],
    assignment: Assignment,
) -> Learned:
    """Return the update of `learn`, with the metrics that the study shares."""
    assert assignment.client is not None, "a round names its client"
    settings = assignment.settings  # these have passed the consent check, whereas the bucket's might have changed
    if measure is not None and settings.metrics.share == "open":
        try:
            measures, _ = measure(assignment.model, assignment.client.device)  # an early model is expected to be poor
        except TaskError as error:
            warn(excuse_failed_metrics(error, settings))
            return replace(learn(assignment), metrics={})
        if metrics is None or isinstance(metrics, Mapping):  # anything else is refused below
            metrics = {**measures, **(metrics or {})}
    elif measure is not None and not settings.metrics.private_score:
        warn("held_out is not measured, because the study does not share metrics: use client.evaluate() at the end")
    shared = select_shared_metrics(metrics, settings, assignment.client.id, warn)
    return replace(learn(assignment), metrics=shared)


def select_shared_metrics(
    metrics: Mapping[str, Any] | None, settings: FederationSettings, client: str, warn: Callable[[str], None]
) -> Metrics:
    """Return the metrics to upload. The result is empty unless the study has `metrics.share = "open"`.

    Raises:
        TaskError: the parent would reject the metrics, or they lack the metric for early stopping.
    """
    if settings.metrics.share != "open":
        if metrics is not None:
            warn('the metrics are not sent, because the study does not have metrics.share = "open"')
        return {}
    if metrics is None:
        warn("the study shares metrics, but this site gives none: the learning curve and early stopping omit this site")
        return {}
    try:
        numbers = {str(name): float(value) for name, value in metrics.items()}
    except (AttributeError, TypeError, ValueError, RuntimeError) as error:
        raise TaskError('metrics: expected numbers by name, such as {"accuracy": 0.9}; nothing was sent') from error
    placeholder_task = SimpleNamespace(path=Path("metrics"))  # a script has no task file to name in an error
    require_usable_metrics(placeholder_task, numbers, settings.stop, "the script")
    return drop_undefined_metrics(numbers, client)
