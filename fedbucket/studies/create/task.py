"""The model and the data: plain torch. Each organisation deploys its own copy.

Replace both functions with your own. For anything but classification, also define loss(output, target) and
metrics(output, target). They default to cross entropy and accuracy.

A private study scales inputs in their own units. Without privacy, start the model with fedbucket.Standardize(FEATURES).

The sample data are made up, and class 1 is an infection. Each hospital's patients have only one of its three strains.
The patients of the test set have any of them.
"""

from pathlib import Path
from zlib import crc32

import numpy as np
import torch
from torch.utils.data import Dataset, TensorDataset

FEATURES = 8
VALIDATION = 5  # one row in 5 is held out


def model() -> torch.nn.Module:
    return torch.nn.Sequential(torch.nn.Linear(FEATURES, 16), torch.nn.ReLU(), torch.nn.Linear(16, 2))


def data(source: str, split: str) -> Dataset[tuple[torch.Tensor, ...]] | None:
    """Return a split (train, validation or test) of a client's `data`: here a CSV whose last column is the class."""
    rows = np.loadtxt(Path(source), delimiter=",", skiprows=1, dtype=np.float32, ndmin=2)
    # Split by each row's own content. For privacy, adding a row must not move another row to a different split.
    held_out = np.array([crc32(row.tobytes()) % VALIDATION == 0 for row in rows])
    rows = {"train": rows[~held_out], "validation": rows[held_out], "test": rows}[split]
    return TensorDataset(torch.from_numpy(rows[:, :FEATURES]), torch.from_numpy(rows[:, FEATURES]).long())
