"""The training tasks of `benchmarks.real_models`, in plain PyTorch, so that all compared systems run the same code.

The data are synthetic. The benchmark measures time, memory and bytes, and the accuracies only confirm that all systems
learn equally well.
"""

import csv
import importlib
import importlib.util
from collections.abc import Callable, Mapping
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
_PATTERN_SEED = 12345  # fixes the relation between inputs and classes, which all clients share


@dataclass(frozen=True)
class Training:
    """The model, data and settings of one federation.

    Attributes:
        examples: given a generator and a number of rows, returns inputs and classes.
        rows: the number of rows per client.
        batch: the batch size; None for full batches.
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
        """Return the rows of a client, counted from 0. The number `self.clients` selects the test set."""
        rows = self.test if client == self.clients else self.rows
        return self.examples(np.random.default_rng(client), rows)


def _separable_rows(random: np.random.Generator, rows: int, features: int) -> tuple[Tensor, Tensor]:
    """Return normal inputs, and labels of ten classes that a linear model can separate."""
    true_weights = np.random.default_rng(_PATTERN_SEED).standard_normal((features, 10))
    inputs = random.standard_normal((rows, features)).astype(np.float32)
    return torch.from_numpy(inputs), torch.from_numpy((inputs @ true_weights).argmax(1))


def _images(random: np.random.Generator, rows: int) -> tuple[Tensor, Tensor]:
    classes = random.integers(10, size=rows)
    patterns = np.random.default_rng(_PATTERN_SEED).standard_normal((10, 3, 32, 32))
    images = patterns[classes] + 2 * random.standard_normal((rows, 3, 32, 32))
    return torch.from_numpy(images.astype(np.float32)), torch.from_numpy(classes)


def _sequences(random: np.random.Generator, rows: int) -> tuple[Tensor, Tensor]:
    """Return random sequences of 64 tokens. The class is the number of tokens below 512, modulo 4."""
    tokens = random.integers(4096, size=(rows, 64))
    return torch.from_numpy(tokens), torch.from_numpy((tokens < 512).sum(1) % 4)


def _perceptron(*widths: int) -> nn.Module:
    layers: list[nn.Module] = []
    for in_features, out_features in pairwise(widths):
        layers += [nn.Linear(in_features, out_features), nn.ReLU()]
    return nn.Sequential(*layers[:-1])  # no ReLU after the last layer


class _Residual(nn.Module):
    def __init__(self, in_channels: int, channels: int, stride: int) -> None:
        super().__init__()
        convolve = partial(nn.Conv2d, kernel_size=3, padding=1, bias=False)
        first = [convolve(in_channels, channels, stride=stride), nn.GroupNorm(32, channels), nn.ReLU()]
        self.body = nn.Sequential(*first, convolve(channels, channels), nn.GroupNorm(32, channels))
        keeps_shape = in_channels == channels and stride == 1
        self.shortcut = nn.Identity() if keeps_shape else nn.Conv2d(in_channels, channels, 1, stride, bias=False)

    def forward(self, images: Tensor) -> Tensor:
        outputs: Tensor = (self.body(images) + self.shortcut(images)).relu()
        return outputs


def resnet(*first: nn.Module) -> nn.Module:
    """Return ResNet-18 with group norm (11.2 million weights). The layers `first` map an image to 64 channels."""
    blocks = [_Residual(64, 64, stride=1), _Residual(64, 64, stride=1)]
    for in_channels, channels in pairwise([64, 128, 256, 512]):
        blocks += [_Residual(in_channels, channels, stride=2), _Residual(channels, channels, stride=1)]
    norm = [nn.GroupNorm(32, 64), nn.ReLU()]
    return nn.Sequential(*first, *norm, *blocks, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(512, 10))


def _small_resnet() -> nn.Module:
    """Return the usual ResNet-18 for 32 × 32 pixels, whose first layer does not downsample."""
    return resnet(nn.Conv2d(3, 64, 3, padding=1, bias=False))


class Transformer(nn.Module):
    """Classifies sequences of 64 tokens into 4 classes. It has 1.5 million weights, half of them in the embedding."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(4096, 192)
        layer = nn.TransformerEncoderLayer(
            192, nhead=4, dim_feedforward=512, dropout=0.0, batch_first=True, norm_first=True
        )
        self.layers = nn.TransformerEncoder(layer, num_layers=2, enable_nested_tensor=False)
        self.head = nn.Linear(192, 4)

    def forward(self, tokens: Tensor) -> Tensor:
        logits: Tensor = self.head(self.layers(self.embedding(tokens)).mean(1))
        return logits


def _import_lora_task() -> ModuleType:
    """Return the task that `fedbucket new --template lora-text` writes; its libraries must be installed."""
    return importlib.import_module("fedbucket.studies.create.lora_text_task")  # slow: it imports transformers


def _messages(random: np.random.Generator, rows: int) -> tuple[Tensor, Tensor]:
    """Return the token ids and labels of the synthetic messages of the `lora-text` template."""
    # Imported here, so that the other systems can use this module without fedbucket.
    from fedbucket.studies.create.templates import make_texts

    task = _import_lora_task()
    # `client` only selects the most frequent class. It is fixed, so all clients and the test set share that class.
    content = make_texts(random, rows, client=3).decode()
    messages = list(csv.DictReader(StringIO(content)))
    tokenizer = task.AutoTokenizer.from_pretrained(task.ENCODER)
    tokens = tokenizer(
        [row["text"] for row in messages], padding="max_length", truncation=True, max_length=32, return_tensors="pt"
    )
    return tokens["input_ids"], torch.tensor([task.LABELS.index(row["label"]) for row in messages])


TRAININGS = {
    "mlp-1m": Training(
        partial(_perceptron, 784, 768, 512, 10),
        partial(_separable_rows, features=784),
        clients=8,
        rows=500,
        rounds=10,
        batch=50,
        learning_rate=0.05,
    ),
    "table-74k": Training(
        partial(_perceptron, 32, 256, 256, 10),
        partial(_separable_rows, features=32),
        clients=5,
        rows=2000,
        rounds=20,
        batch=100,
        learning_rate=0.1,
    ),
    "resnet-11m": Training(
        _small_resnet, _images, clients=4, rows=128, rounds=3, batch=32, learning_rate=0.02, test=128
    ),
    "transformer-1m": Training(
        Transformer, _sequences, clients=6, rows=400, rounds=4, batch=32, learning_rate=0.05, test=200
    ),
    "mlp-11m": Training(
        partial(_perceptron, 784, 3072, 2688, 10),
        partial(_separable_rows, features=784),
        clients=4,
        rows=64,
        rounds=6,
        batch=None,
        learning_rate=0.05,
    ),
    "clients-1000": Training(
        partial(_perceptron, 64, 10),
        partial(_separable_rows, features=64),
        clients=1000,
        rows=20,
        rounds=5,
        batch=None,
        learning_rate=0.5,
    ),
    "lora": Training(
        lambda: _import_lora_task().model(),
        _messages,
        clients=4,
        rows=100,
        rounds=5,
        batch=32,
        learning_rate=0.1,
        test=100,
    ),
}


def is_installed(task: str) -> bool:
    """Return whether a task's libraries are installed."""
    if task != "lora":
        return True
    return all(importlib.util.find_spec(library) for library in ("peft", "transformers"))


def initialize(name: str) -> Weights:
    """Limit this process to one thread, and return a task's initial weights."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    return _trainable(TRAININGS[name].model())


@cache
def initialize_once(name: str) -> Weights:
    """Call `initialize` once per process, so that a worker's later rounds do not spend time on building a model."""
    return initialize(name)


def _trainable(module: torch.nn.Module) -> Weights:
    return {key: weight.detach().clone() for key, weight in module.named_parameters() if weight.requires_grad}


@cache
def _model(name: str) -> torch.nn.Module:
    return TRAININGS[name].model()


@cache
def _rows(name: str, client: int) -> tuple[Tensor, Tensor]:
    return TRAININGS[name].data(client)


def train_epoch(name: str, client: int, weights: Weights) -> Weights:
    """Return the weights after one epoch at a client."""
    training = TRAININGS[name]
    module = _model(name)
    inputs, targets = _rows(name, client)
    module.load_state_dict(weights, strict=False)  # `weights` omits frozen tensors
    module.train()
    parameters = [weight for weight in module.parameters() if weight.requires_grad]
    for rows in torch.split(torch.randperm(len(inputs)), training.batch or len(inputs)):
        loss = cross_entropy(module(inputs[rows]), targets[rows])
        gradients = torch.autograd.grad(loss, parameters)
        with torch.no_grad():
            for parameter, gradient in zip(parameters, gradients, strict=True):
                parameter.sub_(training.learning_rate * gradient)
    return _trainable(module)


def accuracy_of(name: str, weights: Weights) -> float:
    """Return the accuracy on the test set."""
    test_set_number = TRAININGS[name].clients  # the test set is numbered after the last client
    inputs, targets = _rows(name, test_set_number)
    module = _model(name)
    module.load_state_dict(weights, strict=False)
    module.eval()
    with torch.no_grad():
        predictions = module(inputs).argmax(1)
    return float((predictions == targets).double().mean())
