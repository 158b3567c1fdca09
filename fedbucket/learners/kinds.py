"""The registry of the kinds of model.

Classes are named by their paths below `fedbucket`, and imported on first use, so that this package imports no model.
A *request class* defines a kind's options for `fedbucket new`, and proposes a study from their values.
"""

from collections.abc import Mapping
from pathlib import Path
from pkgutil import resolve_name
from typing import cast

from fedbucket.learners.kind import ModelKind, TaskCode
from fedbucket.learners.task_detection import is_array_task
from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import FederationSettings

KINDS: Mapping[str, str] = {
    "additive": "table_models.additive.kind:AdditiveKind",
    "trees": "table_models.trees.kind:TreesKind",
    "encoder": "table_models.encoder.kind:EncoderKind",
    "glm": "table_models.regression.kind:RegressionKind",
    "survival": "table_models.regression.kind:RegressionKind",
    "statistics": "table_models.statistics.kind:StatisticsKind",
    "counts": "table_models.statistics.kind:CountsKind",
    "validation": "table_models.validation.kind:ValidationKind",
    "logistic": "networks.pytorch.kind:NeuralKind",
    "linear": "networks.pytorch.kind:NeuralKind",
    "mlp": "networks.pytorch.kind:NeuralKind",
    "any task": "networks.tasks.kind:TaskKind",
    "pytorch task": "networks.pytorch.kind:NeuralKind",
    "numpy task": "networks.arrays.kind:ArrayKind",
    "external": "networks.external.kind:ExternalKind",
    "rehearsal": "comparisons.rehearsals.kind:RehearsalKind",
}
"""The class of each value of `table.model` and of each kind of task."""

REQUESTS: Mapping[str, str] = {
    "glm": "table_models.regression.planning.proposal:RegressionRequest",
    "survival": "table_models.regression.planning.proposal:RegressionRequest",
    "statistics": "table_models.statistics.proposal:StatisticsRequest",
    "counts": "table_models.statistics.proposal:StatisticsRequest",
    "validation": "table_models.validation.proposal:ValidationRequest",
    "encoder": "table_models.encoder.proposal:EncoderRequest",
}
"""The request class of each value of `table.model` that has its own options. The help lists them in this order."""


def kind_named(name: str) -> type[ModelKind]:
    """Import and return the class that `KINDS` registers as `name`; raises SettingsError for an unknown name."""
    if name not in KINDS:
        raise SettingsError("table.model", [f"expected one of {', '.join(KINDS)}, got {name!r}: upgrade fedbucket"])
    return cast(type[ModelKind], resolve_name(f"fedbucket.{KINDS[name]}"))


def kind_of_task(task: TaskCode) -> type[ModelKind]:
    """Return the kind of a task's file or functions, without running them."""
    name = "numpy task" if is_array_task(task) else "pytorch task"
    return kind_named(name)


def task_needs_torch(task: Path) -> bool:
    """Return whether a task's file is trained with PyTorch."""
    return kind_of_task(task).needs_torch


def kind_of(settings: FederationSettings, task: TaskCode | None = None) -> ModelKind:
    """Return the kind of a federation's model.

    Args:
        task: the task in a client's agreement. Without it, a study with a custom task gets the generic `TaskKind`,
            which treats the model only as weights to average.
    """
    if settings.is_external and isinstance(task, Mapping):  # the sites' own code is at hand, as functions
        return kind_named("rehearsal")(settings, task)
    if settings.is_external:  # the sites train with their own code, outside fedbucket
        return kind_named("external")(settings)
    # A table model that is not fitted from sums is trained by a task. If that task is known, it decides the kind.
    if settings.table is not None:
        table_decides = settings.uses_sums or task is None
        if table_decides:
            return kind_named(settings.table.model)(settings, task)
    if task is None:
        return kind_named("any task")(settings)
    return kind_of_task(task)(settings, task)
