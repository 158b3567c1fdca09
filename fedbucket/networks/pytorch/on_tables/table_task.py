"""The task `task = "table"`: a model of the agreed [table], on an organisation's own CSV or Parquet file.

It is a task like any other. To change it, copy this file, and name the copy in client.toml: `task = "../task.py"`.
"""

import math

import numpy as np
import torch
from torch.utils.data import Dataset, TensorDataset

from fedbucket.protocol.settings import Table
from fedbucket.tables.rows.encoding import encoded_width, range_ends, read_rows

TABLE: Table  # the agreed [table], which is there before this file is run

HIDDEN = 16


def model() -> torch.nn.Module:
    outputs = len(TABLE.classes) or 1
    if TABLE.model == "mlp":
        return torch.nn.Sequential(
            torch.nn.Linear(encoded_width(TABLE), HIDDEN), torch.nn.ReLU(), torch.nn.Linear(HIDDEN, outputs)
        )
    return torch.nn.Linear(encoded_width(TABLE), outputs)


def data(source: str, split: str) -> Dataset[tuple[torch.Tensor, ...]]:
    """Return a split of the file `source`. The split "test" has all of its rows."""
    table = TABLE
    if split == "test":
        # A test file is neither split nor grouped by person, so it needs no person column.
        table = TABLE.model_copy(update={"person": None})
    rows = read_rows(source, table)
    masks = {"train": ~rows.held_out, "validation": rows.held_out, "test": np.ones_like(rows.held_out)}
    in_split = masks[split]
    return TensorDataset(torch.from_numpy(rows.inputs[in_split]), torch.from_numpy(rows.targets[in_split]))


if TABLE.task == "regression":

    def loss(output: torch.Tensor, target: torch.Tensor) -> torch.Tensor:
        return torch.nn.functional.mse_loss(output[:, 0], target)


def metrics(output: torch.Tensor, target: torch.Tensor) -> dict[str, float]:
    """Return the accuracy, with the AUC for two classes. A regression gets r² and the mean absolute error."""
    if TABLE.task == "regression":
        errors = target - output[:, 0]
        spread = target - target.mean()
        low, high = range_ends(TABLE.columns[TABLE.target])
        # Targets are scaled from [low, high] to [−1, 1]. Convert the error back to the column's unit.
        mae = errors.abs().mean() * (high - low) / 2
        values = {"r2": float(1 - errors.square().sum() / spread.square().sum()), "mae": float(mae)}
    else:
        values = {"accuracy": (output.argmax(dim=1) == target).double().mean().item()}
        if output.shape[1] == 2:
            values["auc"] = _auc(output[:, 1] - output[:, 0], target)
    return {name: value for name, value in values.items() if math.isfinite(value)}  # rows of one class have no AUC


def _auc(scores: torch.Tensor, target: torch.Tensor) -> float:
    """Return the AUC: how often a row of class 1 scores higher than one of class 0. A tie counts half."""
    _, score_indices, ties = np.unique(scores.numpy(), return_inverse=True, return_counts=True)
    mid_ranks = np.cumsum(ties) - (ties - 1) / 2
    is_positive = target.numpy() == 1
    positives = is_positive.sum()
    pairs = positives * (~is_positive).sum()
    if pairs == 0:
        return float("nan")
    rank_sum = mid_ranks[score_indices][is_positive].sum()
    wins = rank_sum - positives * (positives + 1) / 2  # the Mann-Whitney U statistic
    return float(wins / pairs)
