"""Small random feature extractors ("bodies"), one for each kind of layer.

`position_search` builds its models from these, to test whether one row of a batch can affect another row's gradient.
"""

from collections.abc import Callable, Mapping
from random import Random

import torch
from torch import Tensor, nn


class OutputOnly(nn.Module):
    """Returns only the output of a recurrent or attention layer, without its state or attention weights."""

    def __init__(self, layer: nn.Module) -> None:
        super().__init__()
        self.layer = layer

    def forward(self, x: Tensor) -> Tensor:
        if isinstance(self.layer, nn.MultiheadAttention):
            arguments = (x, x, x)
        else:
            arguments = (x,)
        output: Tensor = self.layer(*arguments)[0]
        return output


class Tied(nn.Module):
    """Three linear layers, of which the first and the last share one weight matrix."""

    def __init__(self, width: int, inner: int) -> None:
        super().__init__()
        self.encoder = nn.Linear(width, inner)
        self.decoder = nn.Linear(inner, width)
        self.decoder.weight = nn.Parameter(self.encoder.weight.detach().T.clone())
        self.again = nn.Linear(width, inner)
        self.again.weight = self.encoder.weight

    def forward(self, x: Tensor) -> Tensor:
        output: Tensor = self.again(self.decoder(torch.tanh(self.encoder(x))))
        return output


class Tokens(nn.Module):
    """Turns each value of a row into a token, and applies an embedding and a linear layer."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(17, width)
        self.mix = nn.Linear(width, width)

    def forward(self, x: Tensor) -> Tensor:
        indices = (x * 5).abs().long() % 17  # spreads the values over the embedding's 17 tokens
        return self.mix(self.embedding(indices).flatten(1, 2))


class Encoder(nn.Module):
    """A transformer layer. In half of the models, a row's values determine which of its tokens are padding."""

    def __init__(self, random: Random, tokens: int, width: int) -> None:
        super().__init__()
        self.layer = nn.TransformerEncoderLayer(
            width, _choose_head_count(random, width), dim_feedforward=9, dropout=0.0, batch_first=True
        )
        self.masks_padding = random.choice((False, True))

    def forward(self, x: Tensor) -> Tensor:
        is_padding = x[:, :, 0] > 1 if self.masks_padding else None
        return self.layer(x, src_key_padding_mask=is_padding)


class Viewed(nn.Module):
    """A convolution of images with group normalisation, whose output is flattened by `view` and changed in place."""

    def __init__(self, random: Random, tokens: int, width: int) -> None:
        super().__init__()
        self.convolution = nn.Conv2d(1, 6, 3, padding=1)
        self.norm = nn.GroupNorm(random.choice((1, 2, 3)), 6)

    def forward(self, x: Tensor) -> Tensor:
        images = nn.functional.max_pool2d(self.norm(self.convolution(x[:, None])), 2)
        return images.view(len(x), -1).relu_()


def _choose_head_count(random: Random, width: int) -> int:
    return random.choice([heads for heads in (1, 2, 3, 5) if width % heads == 0])


def _attention(random: Random, tokens: int, width: int) -> nn.Module:
    return OutputOnly(nn.MultiheadAttention(width, _choose_head_count(random, width), batch_first=True))


def _conv2d(random: Random, tokens: int, width: int) -> nn.Module:
    convolution = nn.Conv2d(1, random.randint(1, 9), random.choice((1, 3)), padding=1)
    return nn.Sequential(nn.Unflatten(1, (1, tokens)), convolution, nn.ReLU(), nn.MaxPool2d(2))


def _group_norm(random: Random, tokens: int, width: int) -> nn.Module:
    return nn.Sequential(nn.Conv1d(tokens, 12, 3, padding=1), nn.GroupNorm(random.choice((1, 2, 3)), 12), nn.ReLU())


def _layer_norm(random: Random, tokens: int, width: int) -> nn.Module:
    features = 11
    return nn.Sequential(nn.Linear(width, features), nn.LayerNorm(features), nn.GELU())


def _linear(random: Random, tokens: int, width: int) -> nn.Module:
    features = random.randint(3, 40)
    return nn.Sequential(nn.Linear(width, features), nn.ReLU())


def _conv1d(random: Random, tokens: int, width: int) -> nn.Module:
    channels = random.randint(2, 20)
    return nn.Sequential(nn.Conv1d(tokens, channels, kernel_size=3, padding=1), nn.Tanh())


BODIES: Mapping[str, Callable[[Random, int, int], nn.Module]] = {
    "linear": _linear,
    "conv1d": _conv1d,
    "conv2d": _conv2d,
    "lstm": lambda random, tokens, width: OutputOnly(nn.LSTM(width, random.randint(2, 13), batch_first=True)),
    "gru": lambda random, tokens, width: OutputOnly(nn.GRU(width, random.randint(2, 13), batch_first=True)),
    "attention": _attention,
    "transformer": Encoder,
    "layer norm": _layer_norm,
    "group norm": _group_norm,
    "view": Viewed,
    "embedding": lambda random, tokens, width: Tokens(width),
    "tied weights": lambda random, tokens, width: Tied(width, random.randint(2, 9)),
}
"""For each kind of layer, a function that builds a random body for rows of shape (tokens, width)."""
