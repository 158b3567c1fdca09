"""Refuse unsuitable models, weights and row counts before any privacy budget is charged."""

from math import isfinite

from torch import Tensor
from torch.nn import Module

from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import InvalidTensorFile, TaskError, UnsupportedModel
from fedbucket.protocol.settings import FederationSettings


def require_finite_weights(module: Module) -> None:
    """Raise InvalidTensorFile, before anything is charged, for a model with weights that are not finite."""
    names = [name for name, tensor in module.state_dict().items() if not is_finite(tensor)]
    if names:
        raise InvalidTensorFile(f"the global model holds values that are not finite, in {names}; nothing was learned")


def check_custom_training_allowed(task: Task, settings: FederationSettings) -> None:
    """Raise UnsupportedModel if the study asks for example-level privacy, and the task has its own train()."""
    if task.trains_itself and settings.guarantee is not None and settings.guarantee.unit == "example":
        raise UnsupportedModel(
            f'{task.path}: privacy.unit = "example" must bound the effect of one row, which is impossible with a '
            'custom train(): set unit = "client", which protects the update as a whole, or leave train() out'
        )


def check_declared_rows(task: Task, present: int, settings: FederationSettings, client: str) -> None:
    """Raise TaskError if a client has more examples than its declaration and the privacy guarantee allow."""
    if settings.guarantee is not None and not settings.may_train_on(client, present):
        declared = settings.declared(client).examples
        agreed = settings.guarantee
        raise TaskError(
            f"{task.path}: {declared} examples are declared ([[client]], examples), but there are {present} to train "
            f"on. The privacy loss of an example could then exceed the agreed ε = {agreed.epsilon:g} "
            f"({agreed.in_words}): declare more, or cut the data to {declared}"
        )


def is_finite(tensor: Tensor) -> bool:
    """Return whether all values are finite. For speed, only the extremes are checked: a NaN makes them NaN too."""
    if tensor.numel() == 0:
        return True
    minimum, maximum = tensor.aminmax()
    return isfinite(minimum.item()) and isfinite(maximum.item())
