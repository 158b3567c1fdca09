"""Observe layers' inputs in the pass that computes the gradients, and centre those gradients (`protocol.clipping`).

With the centre μ, the gradient G of a layer's weight becomes G − gμᵀ, where g is the gradient of its bias. That is the
chain rule, so it holds however the model uses the layer. A layer's offset is observed only if it is called once.
"""

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedbucket.client.privacy.bounded_step import INPUTS
from fedbucket.client.privacy.input_statistics import (
    Values,
    classify_sizes,
    count_bins,
    describe_offsets,
    describe_residuals,
)
from fedbucket.networks.pytorch.per_example.gradients import Gradient, Sums, Validity, linear_gradient
from fedbucket.networks.pytorch.per_example.layer_hooks import Layer
from fedbucket.networks.pytorch.scaling.observation import ColumnRecorder, Recorded, measure_slopes
from fedbucket.protocol.added_scaling import FirstLook, ScaleQuery
from fedbucket.protocol.centres import Centres
from fedbucket.protocol.clipping import InputQuery
from fedbucket.protocol.errors import UnsupportedModel
from fedbucket.protocol.level import Level
from fedbucket.protocol.scales import ScaleSearch

_MAX_BINS = 2**16  # of the histograms that are counted together, so that they fit into the CPU cache


def make_observer(model: nn.Module, query: InputQuery | None) -> "InputObserver":
    """Return the observer for a round's query; raises UnsupportedModel if the model lacks the layer to be fitted."""
    if isinstance(query, Centres):
        return _CentreObserver(model, query)
    if isinstance(query, ScaleQuery):
        return _ScaleObserver(model, query)
    if isinstance(query, Level):
        return _LevelObserver(model, query)
    return InputObserver()


def _first_argument(args: tuple[Tensor, ...], kwargs: dict[str, Tensor]) -> Tensor:
    return args[0] if args else next(iter(kwargs.values()))


def to_values(tensor: Tensor) -> Values:
    """Return a tensor as an array of float64."""
    return tensor.detach().cpu().double().numpy()


class InputObserver:
    """The interface of both gradient paths to a round's query. This base class serves a round without one.

    Attributes:
        size: the number of statistics.
    """

    size = 0

    @contextmanager
    def watch(self, recorded: Recorded, *, has_taps: bool) -> Iterator[None]:
        """Record the inputs during a forward pass. Taps already record those of linear layers."""
        yield

    def record_targets(self, output: Any, targets: Any) -> None:
        """Record a regression's targets, after the forward pass within `watch`."""

    def centre_dense(self, gradients: dict[str, Tensor]) -> dict[str, Tensor]:
        """Return the centred gradients of the weights that have a centre. The slots may be on a first axis."""
        return {}

    def centre_tapped(self, layers: Mapping[str, Layer], recorded: Recorded) -> Recorded:
        """Return the centred inputs of the tapped layers that have a centre."""
        return {}

    def describe(self, recorded: Recorded, slots: int, device: torch.device) -> list[Gradient]:
        """Return the statistics of inputs that have the slots on their first axis.

        They have the interface of a gradient, so that the code that sums gradients decides which examples count.
        """
        return []


class _CentreObserver(InputObserver):
    def __init__(self, model: nn.Module, centres: Centres) -> None:
        self.size = centres.size
        self._centres = centres
        self._modules = dict(model.named_modules())
        self._vectors = {layer.name: torch.tensor(layer.centre, dtype=torch.float64) for layer in centres.layers}

    @contextmanager
    def watch(self, recorded: Recorded, *, has_taps: bool) -> Iterator[None]:
        called: set[str] = set()

        def record(weight: str, _: nn.Module, args: Any, kwargs: Any, output: Tensor) -> None:
            if weight in called:
                recorded.pop(weight, None)
            else:
                recorded[weight] = _first_argument(args, kwargs).detach().to_dense().clone()
            called.add(weight)

        with ExitStack() as hooks:
            for layer in self._centres.layers:
                module = self._modules.get(layer.name)
                if isinstance(module, nn.Linear) and not has_taps:
                    hooks.enter_context(module.register_forward_hook(partial(record, layer.weight), with_kwargs=True))
            yield

    def centre_dense(self, gradients: dict[str, Tensor]) -> dict[str, Tensor]:
        centred = {}
        for layer in self._centres.layers:
            if layer.weight in gradients and layer.bias in gradients:
                centre = self._vectors[layer.name].to(gradients[layer.weight])
                centred[layer.weight] = gradients[layer.weight] - gradients[layer.bias][..., None] * centre
        return centred

    def centre_tapped(self, layers: Mapping[str, Layer], recorded: Recorded) -> Recorded:
        centred = {}
        for layer in self._centres.layers:
            tapped = layers.get(layer.weight)
            if tapped is not None and tapped.gradient is linear_gradient and tapped.bias == layer.bias:
                inputs = recorded[layer.weight].detach()
                centred[layer.weight] = inputs - self._vectors[layer.name].to(inputs)
        return centred

    def describe(self, recorded: Recorded, slots: int, device: torch.device) -> list[Gradient]:
        mean_inputs = {}
        for layer in self._centres.layers:
            inputs = recorded.get(layer.weight)
            width = len(layer.centre)
            if inputs is not None and inputs.numel() and inputs.shape[1:][-1:] == (width,):
                by_position = inputs.detach().reshape(slots, -1, width)
                mean_inputs[layer.name] = by_position.mean(dim=1, dtype=torch.float64)
        return [_Vectors(describe_offsets(self._centres, mean_inputs, slots, torch, device))]


class _ScaleObserver(InputObserver):
    def __init__(self, model: nn.Module, query: ScaleQuery) -> None:
        self.size = query.size
        self._query = query
        self._recorder = ColumnRecorder(model, query.layers)

    @contextmanager
    def watch(self, recorded: Recorded, *, has_taps: bool) -> Iterator[None]:
        with self._recorder.watch(recorded):
            yield

    def record_targets(self, output: Any, targets: Any) -> None:
        self._recorder.record_targets(output, targets)

    def describe(self, recorded: Recorded, slots: int, device: torch.device) -> list[Gradient]:
        if recorded.keys().isdisjoint(self._query.layers):
            return []
        parts = list_columns(self._recorder, recorded, slots)
        if isinstance(self._query, FirstLook):
            return [_Vectors(torch.from_numpy(classify_sizes(self._query, parts)).to(device))]
        return [_Histograms(parts, device, self._query)]


class _LevelObserver(InputObserver):
    def __init__(self, model: nn.Module, level: Level) -> None:
        layer = dict(model.named_modules()).get(level.layer)
        if not isinstance(layer, nn.Linear):
            raise UnsupportedModel(f"layer {level.layer!a}: expected a regression's linear layer; nothing was charged")
        self.size = level.size
        self._level = level
        self._layer = layer
        self._recorded: Recorded = {}
        self._outputs: list[Tensor] = []

    @contextmanager
    def watch(self, recorded: Recorded, *, has_taps: bool) -> Iterator[None]:
        self._recorded = recorded
        try:
            with self._layer.register_forward_hook(lambda _, __, own: self._outputs.append(own.detach().clone())):
                yield
        finally:
            self._recorded = {}
            self._outputs = []

    def record_targets(self, output: Any, targets: Any) -> None:
        if len(self._outputs) != 1 or self._outputs[0].ndim > 2:  # the positions of a sequence may be padding
            return
        parts = (self._outputs[0], output, targets)
        if all(isinstance(part, Tensor) and part.numel() == parts[0].numel() for part in parts):
            own, output, targets = (part.detach().reshape(-1, len(self._level.outputs)).double() for part in parts)
            by_row = torch.stack([targets - output, targets, measure_slopes(own, output)])
            self._recorded[INPUTS] = by_row.nanmean(dim=1)  # like the loss, it gives each person the same weight

    def describe(self, recorded: Recorded, slots: int, device: torch.device) -> list[Gradient]:
        if INPUTS not in recorded:
            return []
        parts = to_values(recorded[INPUTS]).reshape(slots, 3, -1).swapaxes(0, 1)
        return [_Vectors(torch.from_numpy(describe_residuals(self._level, *parts)).to(device))]


def list_columns(recorder: ColumnRecorder, recorded: Recorded, slots: int) -> list[Values]:
    """Return each layer's values, shape (slots, positions, features). A layer that got none has missing values."""
    parts = []
    for name, layer in recorder.layers.items():
        if name in recorded:
            parts.append(to_values(recorded[name]))
        else:
            parts.append(np.full((slots, 1, layer.features), np.nan))
    return parts


@dataclass(frozen=True)
class _Vectors:
    """Each slot's vector of statistics. It is added unclipped for every example whose gradient counts."""

    vectors: Tensor

    def squared_norms(self) -> Tensor:
        """Return 0, which leaves the gradient's norm as it is, or NaN, which makes the whole example count as 0."""
        return Validity(self.vectors.isfinite().all(dim=1)).squared_norms()

    def add_to(self, sums: Sums, factors: Tensor) -> None:
        sums[INPUTS].add_(torch.where(factors[:, None] > 0, self.vectors, 0.0).sum(dim=0))

    def blank(self, examples: Tensor) -> "_Vectors":
        return self  # `add_to` skips these examples, because their factor is 0


@dataclass(frozen=True)
class _Histograms:
    """The result of `list_columns`. Its histograms are always finite."""

    parts: list[Values]
    device: torch.device
    search: ScaleSearch

    def squared_norms(self) -> Tensor:
        return torch.zeros(len(self.parts[0]), dtype=torch.float64, device=self.device)

    def add_to(self, sums: Sums, factors: Tensor) -> None:
        counted = np.flatnonzero(to_values(factors) > 0)
        step = max(1, _MAX_BINS // max(self.search.size, *(part[0].size for part in self.parts)))
        for first in range(0, len(counted), step):
            vectors = count_bins(self.search, *(part[counted[first : first + step]] for part in self.parts))
            sums[INPUTS].add_(torch.from_numpy(vectors.sum(axis=0)).to(self.device))

    def blank(self, examples: Tensor) -> "_Histograms":
        return self
