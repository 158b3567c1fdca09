"""Small convolutional networks, written as introductory examples write them, for `cnn_speed.py`."""

from collections.abc import Callable
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.training.published_cnn import build_network

CLASSES = 10


class OpacusMnist(nn.Module):
    """The architecture of Opacus's MNIST example, which flattens its images with `view`."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Conv2d(1, 16, 8, 2, padding=3)
        self.second = nn.Conv2d(16, 32, 4, 2)
        self.head = nn.Sequential(nn.Linear(512, 32), nn.ReLU(), nn.Linear(32, CLASSES))

    def forward(self, x: Tensor) -> Tensor:
        """Return the classes' scores."""
        x = functional.max_pool2d(functional.relu(self.first(x)), 2, 1)
        x = functional.max_pool2d(functional.relu(self.second(x)), 2, 1)
        scores: Tensor = self.head(x.view(-1, 512))
        return scores


class LeNet(nn.Module):
    """LeNet for colour images, the architecture of PyTorch's CIFAR-10 tutorial and of Flower's quickstart."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Conv2d(3, 6, 5)
        self.second = nn.Conv2d(6, 16, 5)
        self.pool = nn.MaxPool2d(2, 2)
        hidden = [nn.Linear(400, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU()]
        self.head = nn.Sequential(*hidden, nn.Linear(84, CLASSES))

    def forward(self, x: Tensor) -> Tensor:
        """Return the classes' scores."""
        x = self.pool(functional.relu(self.first(x)))
        x = self.pool(functional.relu(self.second(x)))
        scores: Tensor = self.head(x.view(x.size(0), -1))
        return scores


class PyTorchMnist(nn.Module):
    """The architecture of PyTorch's MNIST example, with dropout and 1.2 million weights."""

    def __init__(self) -> None:
        super().__init__()
        self.first = nn.Conv2d(1, 32, 3)
        self.second = nn.Conv2d(32, 64, 3)
        self.dropout = nn.Dropout(0.25)
        self.head = nn.Sequential(nn.Linear(9216, 128), nn.ReLU(), nn.Dropout(0.5), nn.Linear(128, CLASSES))

    def forward(self, x: Tensor) -> Tensor:
        """Return the classes' log probabilities."""
        x = functional.relu(self.first(x))
        x = functional.relu(self.second(x))
        x = self.dropout(functional.max_pool2d(x, 2))
        return functional.log_softmax(self.head(torch.flatten(x, 1)), dim=1)


def opacus_cifar() -> nn.Module:
    """Return the architecture of Opacus's CIFAR-10 example, which pools by averaging."""
    layers: list[nn.Module] = []
    for inputs, outputs in [(3, 32), (32, 64), (64, 64)]:
        layers += [nn.Conv2d(inputs, outputs, 3, padding=1), nn.ReLU(), nn.AvgPool2d(2)]
    layers += [nn.Conv2d(64, 128, 3, padding=1), nn.ReLU(), nn.AdaptiveAvgPool2d(1)]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(128, CLASSES))


def small_kernels(padding: int | str = 1, *, has_norm: bool = False) -> nn.Module:
    """Return two convolutions with 3 × 3 kernels and a linear layer."""
    layers: list[nn.Module] = []
    for inputs, outputs in [(1, 16), (16, 32)]:
        layers.append(nn.Conv2d(inputs, outputs, 3, padding=padding))
        if has_norm:
            layers.append(nn.GroupNorm(4, outputs))
        layers += [nn.ReLU(), nn.MaxPool2d(2)]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(1568, CLASSES))


def signal_network() -> nn.Module:
    """Return two one-dimensional convolutions and a linear layer, for three signals of 256 samples."""
    layers: list[nn.Module] = []
    for inputs, outputs in [(3, 16), (16, 32)]:
        layers += [nn.Conv1d(inputs, outputs, 5, padding=2), nn.ReLU(), nn.MaxPool1d(2)]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(2048, CLASSES))


_GREY = (1, 28, 28)
_COLOUR = (3, 32, 32)

NETWORKS: dict[str, tuple[Callable[[], nn.Module], tuple[int, ...]]] = {
    "opacus-mnist": (OpacusMnist, _GREY),
    "tramer-boneh": (build_network, _GREY),
    "lenet": (LeNet, _COLOUR),
    "3x3": (small_kernels, _GREY),
    "3x3-same": (partial(small_kernels, "same"), _GREY),
    "3x3-group-norm": (partial(small_kernels, has_norm=True), _GREY),
    "conv1d": (signal_network, (3, 256)),
    "pytorch-mnist": (PyTorchMnist, _GREY),
    "opacus-cifar": (opacus_cifar, _COLOUR),
}
"""For each network: a function that builds it, and the shape of one example."""
