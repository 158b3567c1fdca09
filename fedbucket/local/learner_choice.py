"""Chooses the learner of a local run. This is the only place where a local run decides to import torch."""

from fedbucket.client.table_sums import task_mismatch
from fedbucket.learners.arrays.kind import is_array_task
from fedbucket.local.array_learner import ArrayLearner
from fedbucket.local.learner import Functions, Learner
from fedbucket.local.regression_learner import RegressionLearner
from fedbucket.local.table_learner import TableLearner
from fedbucket.runs.folder import FederationFolder, RunFolder


def needs_torch(federation: FederationFolder) -> bool:
    """Return whether the federation's task is trained with PyTorch."""
    return not federation.settings.uses_sums and not federation.has_array_task


def open_learner(federation: FederationFolder, run: RunFolder, tasks: Functions | None = None) -> Learner:
    """Return the learner of the federation's task.

    Args:
        tasks: the functions of a task, used instead of the task file that the clients name.
    """
    if federation.settings.uses_sums:
        if tasks is not None:
            raise task_mismatch(federation.settings, "the given functions")
        table = federation.settings.table
        return (RegressionLearner if table and table.is_regression else TableLearner)(federation, run)
    if federation.has_array_task if tasks is None else is_array_task(tasks):
        return ArrayLearner(federation, run, tasks)
    from fedbucket.local.torch_learner import TorchLearner

    return TorchLearner(federation, run, tasks)


def list_preloads(federation: FederationFolder) -> list[str]:
    """Return the slow imports of the federation's learner, which worker processes can share."""
    return ["fedbucket.local.torch_learner"] if needs_torch(federation) else ["scipy.special"]
