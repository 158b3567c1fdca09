"""A site's task, as a file: a linear model of two inputs, and data from a NumPy archive."""

from pathlib import Path
from textwrap import dedent

import numpy as np

from fedbucket.networks.pytorch.user_task.task import Task, load_task

TASK = """
import numpy as np
import torch
from torch.utils.data import TensorDataset

def model():
    return torch.nn.Linear(2, 3)

def data(source, split):
    with np.load(source) as arrays:
        if f"{split}_inputs" not in arrays:
            return None
        return TensorDataset(torch.from_numpy(arrays[f"{split}_inputs"]), torch.from_numpy(arrays[f"{split}_targets"]))
"""


def write_task(folder: Path, *more: str, name: str = "task.py") -> Path:
    """Write the task, followed by the code in `more`, which may redefine its functions. Return the path."""
    path = folder / name
    path.write_text("\n".join([TASK, *map(dedent, more)]))
    return path


def task(folder: Path, *more: str, name: str = "task.py") -> Task:
    """Write the task as `write_task` does, and load it."""
    return load_task(write_task(folder, *more, name=name))


def write_data(path: Path, examples: int = 12, validation: int = 5, seed: int = 0) -> Path:
    """Write examples of three classes that a linear model can tell apart; no validation split if `validation` is 0."""
    generator = np.random.default_rng(seed)
    arrays = {}
    for split, count in (("train", examples), ("validation", validation)):
        if count:
            inputs = generator.standard_normal((count, 2)).astype(np.float32)
            arrays[f"{split}_inputs"] = inputs
            class_scores = inputs @ [[1, -1, 0], [0, -1, 1]]
            arrays[f"{split}_targets"] = class_scores.argmax(axis=1)
    np.savez(path, **arrays)
    return path


# A task for a CSV file with two yes/no columns. It predicts the second column from the first.
TORCH_TASK = """
from pathlib import Path

import torch
from torch.utils.data import TensorDataset

def model():
    return torch.nn.Linear(1, 2)

def data(source, split):
    print("reading")
    if split != "train":
        return None
    lines = Path(source).read_text().split()[1:]
    rows = torch.tensor([[cell == "yes" for cell in line.split(",")] for line in lines])
    return TensorDataset(rows[:, :1].float(), rows[:, 1].long())
"""
