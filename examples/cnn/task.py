"""Handwritten digits as 8 × 8 images: a small convolutional network, 1,370 weights."""

import numpy as np
import torch
from torch import nn
from torch.utils.data import Dataset, TensorDataset


def model() -> nn.Module:
    # The network suits DP-SGD. Every weight gets noise, so fewer weights mean less noise in total. Tanh is bounded,
    # which keeps the examples' gradients similar in size, so that clipping distorts them less.
    return nn.Sequential(
        nn.Conv2d(1, 8, 3, padding=1),
        nn.Tanh(),
        nn.AvgPool2d(2),
        nn.Flatten(),
        nn.Linear(128, 10),
    )


def data(source: str, split: str) -> Dataset[tuple[torch.Tensor, ...]] | None:
    with np.load(source) as arrays:
        if f"{split}_inputs" not in arrays:
            return None
        return TensorDataset(torch.from_numpy(arrays[f"{split}_inputs"]), torch.from_numpy(arrays[f"{split}_targets"]))
