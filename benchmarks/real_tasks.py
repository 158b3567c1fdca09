"""The trainings of `benchmarks.real_models`: plain PyTorch, which every system runs as it is.

Data are drawn from seeds. What is measured is time, memory and bytes; accuracies only show that all systems learned the
same.
"""

import csv
import importlib
import importlib.util
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache, partial
from io import StringIO
from itertools import pairwise
from types import ModuleType

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

Weights = Mapping[str, Tensor]


@dataclass(frozen=True)
class Training:
    """One federation.

    Attributes:
        examples: (random, how many) → inputs and classes.
        test: the number of test rows.
    """

    model: Callable[[], nn.Module]
    examples: Callable[[np.random.Generator, int], tuple[Tensor, Tensor]]
    clients: int
    rows: int
    rounds: int
    batch: int | None
    learning_rate: float
    test: int = 500

    def data(self, client: int) -> tuple[Tensor, Tensor]:
        """Return the rows of a client, counted from 0; the test set comes after the last."""
        rows = self.test if client == self.clients else self.rows
        return self.examples(np.random.default_rng(client), rows)


def _classes(random: np.random.Generator, rows: int, features: int) -> tuple[Tensor, Tensor]:
    plane = np.random.default_rng(12345).standard_normal((features, 10))
    inputs = random.standard_normal((rows, features)).astype(np.float32)
    return torch.from_numpy(inputs), torch.from_numpy((inputs @ plane).argmax(1))


def _images(random: np.random.Generator, rows: int) -> tuple[Tensor, Tensor]:
    classes = random.integers(10, size=rows)
    patterns = np.random.default_rng(12345).standard_normal((10, 3, 32, 32))
    images = patterns[classes] + 2 * random.standard_normal((rows, 3, 32, 32))
    return torch.from_numpy(images.astype(np.float32)), torch.from_numpy(classes)


def _sequences(random: np.random.Generator, rows: int) -> tuple[Tensor, Tensor]:
    words = random.integers(4096, size=(rows, 64))
    return torch.from_numpy(words), torch.from_numpy((words < 512).sum(1) % 4)


def _perceptron(*widths: int) -> nn.Module:
    layers: Iterator[nn.Module] = (
        layer for wide, next_ in pairwise(widths) for layer in (nn.Linear(wide, next_), nn.ReLU())
    )
    return nn.Sequential(*list(layers)[:-1])


class _Residual(nn.Module):
    def __init__(self, before: int, channels: int, stride: int) -> None:
        super().__init__()
        convolve = partial(nn.Conv2d, kernel_size=3, padding=1, bias=False)
        first = [convolve(before, channels, stride=stride), nn.GroupNorm(32, channels), nn.ReLU()]
        self.body = nn.Sequential(*first, convolve(channels, channels), nn.GroupNorm(32, channels))
        same = before == channels and stride == 1
        self.shortcut = nn.Identity() if same else nn.Conv2d(before, channels, 1, stride, bias=False)

    def forward(self, images: Tensor) -> Tensor:
        found: Tensor = (self.body(images) + self.shortcut(images)).relu()
        return found


def resnet(*first: nn.Module) -> nn.Module:
    """Return ResNet-18 with group norm, 11.2 million weights, after layers that make 64 channels of an image."""
    stages = [(64, 64, 1), (64, 64, 1), (64, 128, 2), (128, 128, 1), (128, 256, 2), (256, 256, 1), (256, 512, 2)]
    blocks = [_Residual(*stage) for stage in [*stages, (512, 512, 1)]]
    norm = [nn.GroupNorm(32, 64), nn.ReLU()]
    return nn.Sequential(*first, *norm, *blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, 10))


def _small_resnet() -> nn.Module:
    """Return it as it is usual for 32 × 32 pixels: the first layer keeps their number."""
    return resnet(nn.Conv2d(3, 64, 3, padding=1, bias=False))


class Transformer(nn.Module):
    """Reads 64 words and tells one of 4 classes: 1.5 million weights, half of them in its words."""

    def __init__(self) -> None:
        super().__init__()
        self.words = nn.Embedding(4096, 192)
        layer = nn.TransformerEncoderLayer(192, 4, 512, dropout=0.0, batch_first=True, norm_first=True)
        self.layers = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
        self.head = nn.Linear(192, 4)

    def forward(self, words: Tensor) -> Tensor:
        found: Tensor = self.head(self.layers(self.words(words)).mean(1))
        return found


def _adapter() -> ModuleType:
    """Return the task that `fedbucket new --template lora-text` writes; its libraries must be installed."""
    return importlib.import_module("fedbucket.studies.create.lora_text_task")  # not above: it loads an encoder


def _messages(random: np.random.Generator, rows: int) -> tuple[Tensor, Tensor]:
    from fedbucket.studies.create.templates import (
        texts,
    )  # here and not above: other systems' environments lack fedbucket

    task = _adapter()
    found = list(csv.DictReader(StringIO(texts(random, rows, 3).decode())))
    tokens = task.AutoTokenizer.from_pretrained(task.ENCODER)(
        [row["text"] for row in found], padding="max_length", truncation=True, max_length=32, return_tensors="pt"
    )
    return tokens["input_ids"], torch.tensor([task.LABELS.index(row["label"]) for row in found])


TRAININGS = {
    "mlp-1m": Training(partial(_perceptron, 784, 768, 512, 10), partial(_classes, features=784), 8, 500, 10, 50, 0.05),
    "table-74k": Training(
        partial(_perceptron, 32, 256, 256, 10), partial(_classes, features=32), 5, 2000, 20, 100, 0.1
    ),
    "resnet-11m": Training(_small_resnet, _images, 4, 128, 3, 32, 0.02, test=128),
    "transformer-1m": Training(Transformer, _sequences, 6, 400, 4, 32, 0.05, test=200),
    "mlp-11m": Training(
        partial(_perceptron, 784, 3072, 2688, 10), partial(_classes, features=784), 4, 64, 6, None, 0.05
    ),
    "clients-1000": Training(partial(_perceptron, 64, 10), partial(_classes, features=64), 1000, 20, 5, None, 0.5),
    "lora": Training(lambda: _adapter().model(), _messages, 4, 100, 5, 32, 0.1, test=100),
}


def installed(task: str) -> bool:
    """Return whether the libraries of a training are there."""
    return task != "lora" or all(map(importlib.util.find_spec, ("peft", "transformers")))


def begin(name: str) -> Weights:
    """Return the weights that a training begins with; this process computes on one thread from now on."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    return _trainable(TRAININGS[name].model())


def _trainable(module: torch.nn.Module) -> Weights:
    return {key: each.detach().clone() for key, each in module.named_parameters() if each.requires_grad}


@cache
def _model(name: str) -> torch.nn.Module:
    return TRAININGS[name].model()


@cache
def _rows(name: str, client: int) -> tuple[Tensor, Tensor]:
    return TRAININGS[name].data(client)


def trained(name: str, client: int, weights: Weights) -> Weights:
    """Return what one epoch at a client makes of the weights."""
    training = TRAININGS[name]
    module = _model(name)
    inputs, targets = _rows(name, client)
    module.load_state_dict(weights, strict=False)
    module.train()
    parameters = [each for each in module.parameters() if each.requires_grad]
    for rows in torch.split(torch.randperm(len(inputs)), training.batch or len(inputs)):
        gradients = torch.autograd.grad(cross_entropy(module(inputs[rows]), targets[rows]), parameters)
        with torch.no_grad():
            for parameter, gradient in zip(parameters, gradients, strict=True):
                parameter.sub_(training.learning_rate * gradient)
    return _trainable(module)


def accuracy_of(name: str, weights: Weights) -> float:
    """Return the share of right answers on the test set."""
    inputs, targets = _rows(name, TRAININGS[name].clients)
    module = _model(name)
    module.load_state_dict(weights, strict=False)
    with torch.no_grad():
        return float((module.eval()(inputs).argmax(1) == targets).double().mean())
