"""The built-in table task, on rows that `loans.py` has already split and encoded."""

from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch.utils.data import Dataset, TensorDataset

from fedbucket.learners.built_in import task_file
from fedbucket.networks.pytorch.user_task.task import load_task
from fedbucket.protocol.settings import Table

TABLE: Table  # the agreed [table], which fedbucket sets before it runs this file


def model() -> Any:
    return _built_in().model()


def metrics(output: torch.Tensor, target: torch.Tensor) -> Any:
    return _built_in().metrics(output, target)


def data(source: str, split: str) -> Dataset[tuple[torch.Tensor, ...]] | None:
    with np.load(source) as arrays:
        if f"{split}_inputs" not in arrays:
            return None
        return TensorDataset(torch.from_numpy(arrays[f"{split}_inputs"]), torch.from_numpy(arrays[f"{split}_targets"]))


def _built_in() -> Any:
    """Return the module of the built-in task "table". For a built-in name, `task_file` ignores the folder."""
    return load_task(task_file(Path(), "table"), TABLE).module
