"""Handwritten digits: softmax regression on 8 × 8 pixels, each image scaled to unit norm."""

import numpy as np
import torch
from torch.utils.data import Dataset, TensorDataset


def model() -> torch.nn.Module:
    # An image has norm 1, so a bias's gradient would have the same norm as the gradient of all other weights together.
    # Differential privacy clips the whole gradient, and the bias would take half of the allowed squared norm.
    return torch.nn.Linear(64, 10, bias=False)


def data(source: str, split: str) -> Dataset[tuple[torch.Tensor, ...]] | None:
    with np.load(source) as arrays:
        if f"{split}_inputs" not in arrays:
            return None
        return TensorDataset(torch.from_numpy(arrays[f"{split}_inputs"]), torch.from_numpy(arrays[f"{split}_targets"]))
