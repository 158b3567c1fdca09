"""Predict whether a loan goes bad: softmax regression on 43 features of its application, scaled to unit norm."""

import numpy as np
import torch
from sklearn.metrics import roc_auc_score
from torch.utils.data import Dataset, TensorDataset


def model() -> torch.nn.Module:
    # Every loan has one nonzero column per one-hot attribute, so raising all those columns' weights acts as a bias.
    return torch.nn.Linear(43, 2, bias=False)


def data(source: str, split: str) -> Dataset[tuple[torch.Tensor, ...]] | None:
    with np.load(source) as arrays:
        if f"{split}_inputs" not in arrays:
            return None
        return TensorDataset(torch.from_numpy(arrays[f"{split}_inputs"]), torch.from_numpy(arrays[f"{split}_targets"]))


def metrics(output: torch.Tensor, target: torch.Tensor) -> dict[str, float]:
    # Always predicting "good" has an accuracy of 0.7, so the AUC is the more informative metric.
    accuracy = (output.argmax(dim=1) == target).double().mean().item()
    return {"accuracy": accuracy, "auc": roc_auc_score(target, output[:, 1] - output[:, 0])}
