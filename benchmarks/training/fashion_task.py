"""A CNN of 5,042 weights for Fashion-MNIST, on images that are halved to 14 × 14 pixels."""

import numpy as np
import torch
from torch import nn
from torch.utils.data import TensorDataset

# Rough values for pixels that are scaled to [0, 1].
PIXEL_MEAN = 0.3
PIXEL_SD = 0.3


def model() -> nn.Module:
    convolutions = [nn.Conv2d(1, 16, 4, 2), nn.Tanh(), nn.Conv2d(16, 16, 2, 2), nn.Tanh(), nn.Flatten()]
    features = 16 * 3 * 3  # the convolutions leave 16 channels of 3 × 3 pixels
    return nn.Sequential(*convolutions, nn.Linear(features, 24), nn.Tanh(), nn.Linear(24, 10))


def data(source: str, split: str) -> TensorDataset | None:
    if split == "validation":
        return None
    with np.load(source) as arrays:
        images = nn.functional.avg_pool2d(torch.from_numpy(arrays["images"]).float().unsqueeze(1), 2)
        return TensorDataset((images / 255 - PIXEL_MEAN) / PIXEL_SD, torch.from_numpy(arrays["labels"]))
