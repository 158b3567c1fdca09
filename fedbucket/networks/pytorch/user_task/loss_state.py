"""Reset the state of a task's loss after checks, scoring and baselines.

A loss may be an object that remembers the rows it has seen. Checks, scoring and baselines build their own models, but
they share the loss object with private training. Without a reset, the remembered rows could affect a private update.
"""

from collections.abc import Callable
from functools import wraps
from typing import Any, TypeVar, cast

from torch.nn import Module

from fedbucket.networks.pytorch.per_example.model_state import ModelState
from fedbucket.networks.pytorch.user_task.task import Task

Function = TypeVar("Function", bound=Callable[..., Any])


def restores_loss(function: Function) -> Function:
    """Decorate a function whose first argument is a task, so that it leaves the task's loss as it was."""

    @wraps(function)
    def restoring(task: Task, *arguments: Any, **options: Any) -> Any:
        with ModelState(Module(), loss=task.loss).isolate():  # an empty module, because only the loss is restored
            return function(task, *arguments, **options)

    return cast(Function, restoring)
