"""Small image networks with batch normalisation and timm's ImageNet weights (Wightman, 2019), without their heads.

The layers are built here, because timm needs torchvision. Their names and shapes follow from the weight files.
"""

from collections.abc import Callable, Mapping
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.nn import functional

Weights = Mapping[str, Tensor]


class Backbone(nn.Module):
    """A first convolution, and stages. It returns the features of the first and of the last stage."""

    def __init__(self, first: nn.Conv2d, stem: list[nn.Module], stages: list[nn.Module]) -> None:
        super().__init__()
        self.first = first
        self.stem = nn.Sequential(*stem)
        self.stages = nn.Sequential(*stages)

    def forward(self, images: Tensor) -> tuple[Tensor, Tensor]:
        features = self.first(images).contiguous(memory_format=torch.channels_last)  # faster on a CPU
        fine = self.stages[0](self.stem(features))
        return fine, self.stages[1:](fine)


class _Residual(nn.Module):
    def __init__(self, layers: list[nn.Module], shortcut: list[nn.Module]) -> None:
        super().__init__()
        self.layers = nn.Sequential(*layers)
        self.shortcut = nn.Sequential(*shortcut)

    def forward(self, features: Tensor) -> Any:
        return self.layers(features) + self.shortcut(features)


class _SqueezeExcite(nn.Module):
    def __init__(self, weights: Weights, name: str) -> None:
        super().__init__()
        self.reduce = _convolution(weights, f"{name}.conv_reduce")
        self.expand = _convolution(weights, f"{name}.conv_expand")

    def forward(self, features: Tensor) -> Tensor:
        means = features.mean(dim=(2, 3), keepdim=True)
        return features * functional.hardsigmoid(self.expand(self.reduce(means).relu()))


def _load(layer: nn.Module, weights: Weights, name: str) -> nn.Module:
    layer.load_state_dict({key: weights[f"{name}.{key}"] for key in layer.state_dict()})
    return layer


def _convolution(weights: Weights, name: str, stride: int = 1) -> nn.Conv2d:
    outputs, inputs, side, _ = weights[f"{name}.weight"].shape
    groups = outputs if inputs == 1 else 1
    has_bias = f"{name}.bias" in weights
    layer = nn.Conv2d(inputs * groups, outputs, side, stride, side // 2, groups=groups, bias=has_bias)
    return cast(nn.Conv2d, _load(layer, weights, name))


def _norm(weights: Weights, name: str) -> nn.Module:
    return _load(nn.BatchNorm2d(len(weights[f"{name}.weight"])), weights, name)


def _download(name: str) -> Weights:
    from huggingface_hub import hf_hub_download
    from safetensors.torch import load_file

    return load_file(hf_hub_download(f"timm/{name}", "model.safetensors"))


def _resnet_block(weights: Weights, name: str, stride: int) -> nn.Module:
    is_bottleneck = f"{name}.conv3.weight" in weights
    strides = (1, stride, 1) if is_bottleneck else (stride, 1)
    layers: list[nn.Module] = []
    for number, own_stride in enumerate(strides, start=1):
        convolution = _convolution(weights, f"{name}.conv{number}", own_stride)
        layers += [convolution, _norm(weights, f"{name}.bn{number}"), nn.ReLU()]

    down = f"{name}.downsample"
    shortcut: list[nn.Module] = []
    if f"{down}.0.weight" in weights:
        shortcut = [_convolution(weights, f"{down}.0", stride), _norm(weights, f"{down}.1")]
    elif f"{down}.1.weight" in weights:
        shortcut = [nn.AvgPool2d(stride), _convolution(weights, f"{down}.1"), _norm(weights, f"{down}.2")]
    return nn.Sequential(_Residual(layers[:-1], shortcut), nn.ReLU())


def build_tiny_resnet() -> Backbone:
    """Return timm's `test_resnet`, which has 0.4 million weights."""
    weights = _download("test_resnet.r160_in1k")
    stem = [_norm(weights, "conv1.1"), nn.ReLU(), _convolution(weights, "conv1.3")]
    stem += [_norm(weights, "conv1.4"), nn.ReLU(), _convolution(weights, "conv1.6")]
    stem += [_norm(weights, "bn1"), nn.ReLU(), nn.MaxPool2d(3, 2, 1)]
    stages = [_resnet_block(weights, f"layer{stage}.0", 1 if stage == 1 else 2) for stage in (1, 2, 3, 4)]
    return Backbone(_convolution(weights, "conv1.0", 2), stem, stages)


def build_resnet_18() -> Backbone:
    """Return the first two stages of ResNet-18, which have 0.7 million weights."""
    weights = _download("resnet18.a1_in1k")
    stages: list[nn.Module] = []
    for stage in (1, 2):
        first_block = _resnet_block(weights, f"layer{stage}.0", 1 if stage == 1 else 2)
        stages.append(nn.Sequential(first_block, _resnet_block(weights, f"layer{stage}.1", 1)))
    stem = [_norm(weights, "bn1"), nn.ReLU(), nn.MaxPool2d(3, 2, 1)]
    return Backbone(_convolution(weights, "conv1", 2), stem, stages)


def _mobile_block(weights: Weights, name: str, stride: int, activation: type[nn.Module]) -> nn.Module:
    expansion = _convolution(weights, f"{name}.conv_pw")
    projection = _convolution(weights, f"{name}.conv_pwl")
    layers = [expansion, _norm(weights, f"{name}.bn1"), activation()]
    layers += [_convolution(weights, f"{name}.conv_dw", stride), _norm(weights, f"{name}.bn2"), activation()]
    if f"{name}.se.conv_reduce.weight" in weights:
        layers.append(_SqueezeExcite(weights, f"{name}.se"))
    layers += [projection, _norm(weights, f"{name}.bn3")]
    keeps_shape = stride == 1 and expansion.in_channels == projection.out_channels
    return _Residual(layers, []) if keeps_shape else nn.Sequential(*layers)


def build_mobilenet() -> Backbone:
    """Return the first four stages of MobileNetV3-Small, which have 0.2 million weights."""
    weights = _download("mobilenetv3_small_100.lamb_in1k")
    first_stage = [_convolution(weights, "blocks.0.0.conv_dw", 2), _norm(weights, "blocks.0.0.bn1"), nn.ReLU()]
    first_stage += [_SqueezeExcite(weights, "blocks.0.0.se"), _convolution(weights, "blocks.0.0.conv_pw")]
    stages: list[nn.Module] = [nn.Sequential(*first_stage, _norm(weights, "blocks.0.0.bn2"))]
    for stage, strides in {1: (2, 1), 2: (2, 1, 1), 3: (1, 1)}.items():
        activation = nn.ReLU if stage == 1 else nn.Hardswish
        for block, stride in enumerate(strides):
            stages.append(_mobile_block(weights, f"blocks.{stage}.{block}", stride, activation))
    return Backbone(_convolution(weights, "conv_stem", 2), [_norm(weights, "bn1"), nn.Hardswish()], stages)


BACKBONES: Mapping[str, Callable[[], Backbone]] = {
    "tiny ResNet": build_tiny_resnet,
    "ResNet-18": build_resnet_18,
    "MobileNetV3": build_mobilenet,
}
