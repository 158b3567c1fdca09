"""The task `task = "table"`: a model of the agreed [table], on an organisation's own CSV or Parquet file.

It is a task like any other. To change it, copy this file, and name the copy in client.toml: `task = "../task.py"`.
"""

import math

import numpy as np
import torch
from torch.utils.data import Dataset, TensorDataset

from fedbucket.protocol.settings import Table
from fedbucket.tables.rows.encoding import ends, read_rows, width

TABLE: Table  # the agreed [table], which is there before this file is run

HIDDEN = 16


def model() -> torch.nn.Module:
    outputs = len(TABLE.classes) or 1
    if TABLE.model == "mlp":
        return torch.nn.Sequential(
            torch.nn.Linear(width(TABLE), HIDDEN), torch.nn.ReLU(), torch.nn.Linear(HIDDEN, outputs)
        )
    return torch.nn.Linear(width(TABLE), outputs)


def data(source: str, split: str) -> Dataset[tuple[torch.Tensor, ...]]:
    """Return a split of the file `source`; as "test" all of its rows."""
    rows = read_rows(source, TABLE.model_copy(update={"person": None}) if split == "test" else TABLE)
    held_out = rows.held_out
    chosen = {"train": ~held_out, "validation": held_out, "test": held_out | ~held_out}[split]
    return TensorDataset(torch.from_numpy(rows.inputs[chosen]), torch.from_numpy(rows.targets[chosen]))


if TABLE.task == "regression":

    def loss(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        return torch.nn.functional.mse_loss(output[:, 0], target)


def metrics(output: torch.Tensor, target: torch.Tensor) -> dict[str, float]:
    """Return accuracy, and of two classes the AUC; of a regression r², and the mean error in the target's unit."""
    if TABLE.task == "regression":
        errors = target - output[:, 0]
        spread = target - target.mean()
        low, high = ends(TABLE.columns[TABLE.target])
        mae = errors.abs().mean() * (high - low) / 2
        found = {"r2": float(1 - errors.square().sum() / spread.square().sum()), "mae": float(mae)}
    else:
        found = {"accuracy": (output.argmax(dim=1) == target).double().mean().item()}
        if output.shape[1] == 2:
            found["auc"] = _auc(output[:, 1] - output[:, 0], target)
    return {name: value for name, value in found.items() if math.isfinite(value)}  # rows of one class have no AUC


def _auc(scores: torch.Tensor, target: torch.Tensor) -> float:
    """Return how often a row of class 1 scores higher than one of class 0; a tie is half a win."""
    order, ties = np.unique(scores.numpy(), return_inverse=True, return_counts=True)[1:]
    ranks = np.cumsum(ties) - (ties - 1) / 2
    ones = target.numpy() == 1
    pairs = ones.sum() * (~ones).sum()
    if pairs:
        return float((ranks[order][ones].sum() - ones.sum() * (ones.sum() + 1) / 2) / pairs)
    return float("nan")
