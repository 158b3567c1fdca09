"""What local training refuses, by name, before anything is charged: models, weights and metrics that do not fit."""

import logging
from math import isfinite, isnan

from torch import Tensor
from torch.nn import Module

from fedbucket.exchange.errors import InvalidTensorFile, TaskError, UnsupportedModel
from fedbucket.exchange.records import LARGEST_METRIC, MAX_METRIC_NAME, MAX_METRICS, Metrics
from fedbucket.exchange.settings import FederationSettings, StopSettings
from fedbucket.exchange.visible import visible
from fedbucket.learners.neural.task import Task

log = logging.getLogger(__name__)


def refuse_non_finite_weights(module: Module) -> None:
    """Raise InvalidTensorFile, before anything is charged, for a model with weights that are not finite."""
    if unfit := [name for name, tensor in module.state_dict().items() if not is_finite(tensor)]:
        raise InvalidTensorFile(f"the global model holds values that are not finite, in {unfit}; nothing was learned")


def refuse_rows_out_of_sight(task: Task, settings: FederationSettings) -> None:
    """Raise UnsupportedModel if single rows are to be protected in a task that trains itself."""
    if task.trains_itself and settings.guarantee is not None and settings.guarantee.unit == "example":
        raise UnsupportedModel(
            f'{task.path}: privacy.unit = "example" must bound the effect of one row, which is impossible with a '
            'custom train(): set unit = "client", which protects the update as a whole, or leave train() out'
        )


def refuse_undeclared_rows(task: Task, present: int, settings: FederationSettings, client: str) -> None:
    """Raise TaskError if a client has more examples than it may, by what is declared and promised."""
    if settings.guarantee is not None and not settings.has_room(client, present):
        declared, agreed = settings.declared(client).examples, settings.guarantee
        raise TaskError(
            f"{task.path}: {declared} examples are declared ([[client]], examples), but there are {present} to train "
            f"on. The privacy loss of an example could then exceed the agreed ε = {agreed.epsilon:g} "
            f"({agreed.in_words}): declare more, or cut the data to {declared}"
        )


def drop_undefined_metrics(metrics: Metrics, client: str) -> Metrics:
    """Return the metrics without those that are NaN, such as an AUC of rows with one class, and log which."""
    if undefined := sorted(name for name, value in metrics.items() if isnan(value)):
        log.warning("%s: not shared, as undefined on its validation rows: %s", client, visible(", ".join(undefined)))
    return {name: value for name, value in metrics.items() if name not in undefined}


def refuse_unfit_metrics(task: Task, metrics: Metrics, stop: StopSettings) -> None:
    """Raise TaskError, before anything is charged, for metrics for which the parent would reject the update.

    The same holds for metrics without the one by which the federation stops.
    """
    if metrics and stop.patience is not None and stop.metric not in metrics:
        raise TaskError(
            f"{task.path}: metrics() gave {sorted(metrics)}; expected {stop.metric!r} among them, which early "
            "stopping uses (stop.metric)"
        )
    unfit = {
        name: value for name, value in metrics.items() if abs(value) >= LARGEST_METRIC or len(name) > MAX_METRIC_NAME
    }
    if unfit or len(metrics) > MAX_METRICS:
        raise TaskError(
            f"{task.path}: metrics() gave {unfit or len(metrics)}, expected numbers below {LARGEST_METRIC:g} in "
            f"magnitude, at most {MAX_METRICS}, with names of at most {MAX_METRIC_NAME} characters: these are shared"
        )


def is_finite(tensor: Tensor) -> bool:
    """Return whether all values are: the least and the largest tell it, in a fraction of the time."""
    return not tensor.numel() or all(isfinite(end.item()) for end in tensor.aminmax())
