"""Run a user's model and data set without an effect on later training."""

import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np

from fedbucket.networks.pytorch.user_task.generators import keep_generators, keep_states
from fedbucket.networks.pytorch.user_task.held_generators import find_generators
from fedbucket.networks.pytorch.user_task.task import Task


@contextmanager
def leave_no_trace(task: Task, dataset: Any) -> Iterator[None]:
    """Hide warnings, and restore the global generators and those of the task and the data set."""
    functions = [getattr(task.module, name, None) for name in ("model", "data", "loss", "collate")]
    generators = find_generators(dataset, *functions)
    with (
        warnings.catch_warnings(action="ignore"),
        np.errstate(all="ignore"),
        keep_generators(),
        keep_states(generators),
    ):
        yield
