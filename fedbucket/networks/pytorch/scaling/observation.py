"""Record the values that a round of the phase "scales" measures: raw inputs, and a regression's targets."""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from fedbucket.networks.pytorch.data.structures import map_tensors
from fedbucket.networks.pytorch.scaling.data_flow import is_weighted
from fedbucket.networks.pytorch.scaling.layers import InputScaling, TargetScaling
from fedbucket.networks.pytorch.standardize import ColumnScales
from fedbucket.protocol.added_scaling import split_layer
from fedbucket.protocol.errors import UnsupportedModel

Recorded = dict[str, Tensor]
"""The values of one pass by name. Those of a scaling layer have its name, and the shape (positions, features)."""

# A learned value times the first is below the second. A factor of 0 would break a model that divides by its norm.
_HIDING_FACTOR = 2.0**-56
_NEGLIGIBLE = 2.0**-44
_ROUNDING = 1e-5  # relative


@contextmanager
def record_columns(name: str, layer: ColumnScales, recorded: Recorded) -> Iterator[None]:
    """Record the layer's inputs under `name`. Further calls of the layer add positions."""

    def record(_: nn.Module, args: Any, kwargs: Any, output: Tensor) -> None:
        inputs = args[0] if args else next(iter(kwargs.values()))
        rows = inputs.transpose(layer.dim, -1).reshape(-1, layer.features)
        if isinstance(layer, InputScaling):
            rows = rows.masked_fill(rows.abs() < _NEGLIGIBLE, 0)
        earlier = [recorded[name]] if name in recorded else []
        recorded[name] = torch.cat([*earlier, rows])  # a copy, because the model may later change its input

    with layer.register_forward_hook(record, with_kwargs=True):
        yield


class ColumnRecorder:
    """Records the values at some of a model's scaling layers; raises UnsupportedModel if the model lacks one.

    Attributes:
        layers: these layers by name.
    """

    def __init__(self, model: nn.Module, names: Sequence[str]) -> None:
        modules = dict(model.named_modules())
        self.layers: dict[str, ColumnScales] = {}
        for name in names:
            layer = modules.get(name)
            if not isinstance(layer, ColumnScales):
                raise UnsupportedModel(
                    f"layer {name!a}: expected fedbucket.Standardize, which the study fits, got "
                    f"{type(layer).__name__}; nothing was charged"
                )
            self.layers[name] = layer
        self._modules = modules
        self._added = [name for name, layer in self.layers.items() if isinstance(layer, InputScaling)]
        self._recorded: Recorded = {}
        self._outputs: Recorded = {}  # those of the layers for targets, in the current pass

    @contextmanager
    def watch(self, recorded: Recorded) -> Iterator[None]:
        """Record the inputs during a forward pass, and let `record_targets` follow it."""
        self._recorded = recorded
        with ExitStack() as hooks:
            hooks.callback(self._forget)
            for name, layer in self.layers.items():
                if not isinstance(layer, TargetScaling):
                    hooks.enter_context(record_columns(name, layer, recorded))
                elif layer.degree is not None:  # the loss is a regression's
                    host = self._modules[split_layer(name)[0]]
                    hooks.enter_context(host.register_forward_hook(partial(self._keep_output, name)))
            for module in self._modules.values():
                if self._added and is_weighted(module) and not isinstance(module, torch.jit.ScriptModule):
                    hooks.enter_context(module.register_forward_hook(self._hide_learned))
            yield

    def record_targets(self, output: Any, targets: Any) -> None:
        """Record the targets of each layer for them, as the values that this layer would have to output."""
        for name, own in self._outputs.items():
            if all(isinstance(part, Tensor) and part.numel() == own.numel() for part in (output, targets)):
                layer = self.layers[name]
                amounts = targets.reshape(own.shape).to(layer.centre)
                values = _trace_back(own, output.detach().reshape(own.shape), amounts)
                self._recorded[name] = values.reshape(-1, layer.features)

    def _keep_output(self, name: str, _: nn.Module, __: Any, output: Any) -> None:
        if isinstance(output, Tensor):
            self._outputs[name] = output.detach().clone()

    def _hide_learned(self, _: nn.Module, __: Any, output: Any) -> Any:
        """Make a learned value negligible, such as an embedding, if it may yet reach an added layer.

        Its size changes during training, so it must keep the scale 1, as a column of zeros does.
        """
        if all(name in self._recorded for name in self._added):
            return output
        return map_tensors(lambda tensor: tensor * _HIDING_FACTOR if tensor.is_floating_point() else tensor, output)

    def _forget(self) -> None:
        self._recorded = {}
        self._outputs = {}


def measure_slopes(own: Tensor, output: Tensor) -> Tensor:
    """Return the slope of each of a model's outputs in a layer's `own`; 0 unless it is that value or its softplus."""
    return torch.where(output == own, 1.0, torch.where(_is_softplus(own, output), own.sigmoid(), 0.0))


def _is_softplus(own: Tensor, output: Tensor) -> Tensor:
    return (output - functional.softplus(own)).abs() <= _ROUNDING * output


def _trace_back(own: Tensor, output: Tensor, targets: Tensor) -> Tensor:
    """Return the layer's outputs that would give the targets; NaN unless at most a ReLU or a softplus follows it."""
    before_softplus = torch.where(_is_softplus(own, output), targets + (-(-targets).expm1()).log(), torch.nan)
    return torch.where((output == own) | (output == own.relu()), targets, before_softplus)
