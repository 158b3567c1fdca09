"""Add scaling layers to a module, and make a module follow those that a weight file records.

Each is a child of the model or of one of its layers, its *host*, and acts through a hook. So the model keeps its class,
its code and the names of its weights. `protocol.added_scaling` has the kinds.
"""

from collections.abc import Mapping
from typing import Any

import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.utils.rnn import PackedSequence

from fedbucket.networks.pytorch.standardize import ColumnScales
from fedbucket.protocol.added_scaling import (
    BATCH_SCALING,
    INPUT_SCALING,
    PADDED_SCALING,
    TARGET_SCALING,
    list_added_layers,
    split_layer,
)
from fedbucket.protocol.centres import name_tensor
from fedbucket.protocol.scales import MAX_COLUMNS, StandardizeTensors

_CONVOLUTIONS = (nn.Conv1d, nn.Conv2d, nn.Conv3d)
_MAX_PADDING = 20  # in scales; a farther value would fill each clipped gradient
_BATCH_NORM_TENSORS = ("weight", "bias", "running_mean", "running_var", "num_batches_tracked")


class AddedScaling(ColumnScales):
    """A layer that a study has added.

    Attributes:
        hook: the handle of the host's hook that calls it.
    """

    hook: Any


class InputScaling(AddedScaling):
    """Centres and scales its host's input, limits the result to ±6, and reads NaN as the centre."""


class PaddedScaling(InputScaling):
    """Scales a convolution's input, and pads it in its host's place with the scaled zero, so that the scaling folds.

    A channel whose values lie very far from 0 is padded with its centre instead, and does not fold.

    Attributes:
        own_padding: the host's padding, which it gets back if the layer is removed.
        widths: the same padding, as `functional.pad` takes it.
    """

    def __init__(self, host: Any) -> None:
        super().__init__(host.in_channels, _find_column_axis(host))
        self.own_padding = host.padding
        self.widths = _list_padding_widths(host)

    def pads_with_zero(self) -> Tensor:
        """Return whether each channel is padded as the user's own layer pads it."""
        return self.centre.abs() <= _MAX_PADDING * self.scale

    def forward(self, inputs: Tensor) -> Tensor:
        scaled = super().forward(inputs)
        value = torch.where(self.pads_with_zero(), -self.centre / self.scale, 0.0)
        value = value.reshape(-1, *[1] * (-1 - self.dim))
        return functional.pad(scaled - value, self.widths) + value


class TargetScaling(AddedScaling):
    """Turns its host's output z into centre + scale·z, in the unit of the targets.

    Attributes:
        degree: the loss's degree (`loss_probe.Distance`), while a regression is trained. Each output's gradient is then
            divided by scale^degree, so that all targets train as if they were standardised.
    """

    degree: int | None = None

    def forward(self, inputs: Tensor) -> Tensor:
        fixed = inputs.detach()
        gradient_factor = self.scale ** (1 - (self.degree or 0))
        scaled = self.centre + self.scale * fixed + gradient_factor * (inputs - fixed)
        return scaled.reshape(inputs.shape)  # a whole model's output may have no axis


def count_scaled_columns(host: Any, kind: str) -> int:
    """Return the number of columns that a layer of this kind would have on `host`; 0 if it cannot be added there."""
    columns = 0
    if kind == TARGET_SCALING and type(host) is nn.Linear and host.bias is not None:
        columns = host.out_features
    elif kind == BATCH_SCALING and type(host) is nn.BatchNorm1d:
        columns = host.num_features
    elif kind == INPUT_SCALING and type(host) is nn.Linear:
        columns = host.in_features
    elif kind in (INPUT_SCALING, PADDED_SCALING) and type(host) in _CONVOLUTIONS:
        columns = host.in_channels
    elif kind == INPUT_SCALING and type(host) in (nn.LSTM, nn.GRU, nn.RNN):
        columns = host.input_size
    elif kind == INPUT_SCALING and type(host) is nn.LayerNorm and len(host.normalized_shape) == 1:
        (columns,) = host.normalized_shape
    return columns if columns <= MAX_COLUMNS else 0


def pads_with_zeros(host: Any) -> bool:
    """Return whether a layer is a convolution that pads its input with zeros."""
    return isinstance(host, _CONVOLUTIONS) and host.padding_mode == "zeros" and any(_list_padding_widths(host))


def _list_padding_widths(host: Any) -> list[int]:
    """Return the padding before and after each axis of a convolution's input, from the last axis on."""
    if isinstance(host.padding, str):
        spans = zip(host.dilation, host.kernel_size, strict=True)
        totals = [dilation * (size - 1) if host.padding == "same" else 0 for dilation, size in spans]
    else:
        totals = [2 * width for width in host.padding]
    return [width for total in reversed(totals) for width in (total // 2, total - total // 2)]


def can_scale_whole_output(model: nn.Module) -> bool:
    """Return whether a model can itself host a layer for targets. A `Sequential` would also call it as its own."""
    return not isinstance(model, nn.Sequential) and any(True for _ in model.children())


def add_layer(host: Any, kind: str, columns: int) -> None:
    """Add an unfitted layer to a host that can take it."""
    own_tensor = next(iter(host.state_dict().values()), torch.zeros(()))
    layer: AddedScaling
    if kind == TARGET_SCALING:
        layer = TargetScaling(columns, dim=-1)
        layer.hook = host.register_forward_hook(_scale_output)
    elif kind == PADDED_SCALING:
        layer = PaddedScaling(host)
        layer.hook = host.register_forward_pre_hook(_scale_and_pad_input, with_kwargs=True)
        host.padding = (0,) * len(host.kernel_size)
    else:
        layer = InputScaling(columns, _find_column_axis(host))
        layer.hook = host.register_forward_pre_hook(_scale_input)
    if kind == BATCH_SCALING:
        for name in _BATCH_NORM_TENSORS:
            setattr(host, name, None)
        host.__class__ = nn.Identity
    host.add_module(kind, layer.to(own_tensor.device, torch.promote_types(own_tensor.dtype, torch.float32)))


def find_added_layers(model: nn.Module) -> dict[str, AddedScaling]:
    """Return a model's added layers by name."""
    return {name: layer for name, layer in model.named_modules() if isinstance(layer, AddedScaling)}


def list_repeated_tensors(model: nn.Module) -> set[str]:
    """Return the further names of the tensors of an added layer whose host has several names. A file omits them."""
    first_names = find_added_layers(model)
    layers = (name for name, layer in model.named_modules(remove_duplicate=False) if isinstance(layer, AddedScaling))
    return {tensor for name in layers if name not in first_names for tensor in StandardizeTensors.of(name)}


def list_names(model: nn.Module, layer: nn.Module) -> list[str]:
    """Return all names under which a model has a layer."""
    return [name for name, module in model.named_modules(remove_duplicate=False) if module is layer]


def shares_weights(model: nn.Module, layer: nn.Module) -> bool:
    """Return whether another layer of the model has one of this layer's weights, which must then not be rescaled."""
    own = set(layer.parameters(recurse=False))
    return any(other is not layer and not own.isdisjoint(other.parameters(recurse=False)) for other in model.modules())


def remove_layer(model: nn.Module, name: str) -> None:
    """Remove an added layer that has not replaced its host."""
    host_name, kind = split_layer(name)
    host: Any = model.get_submodule(host_name)
    layer = find_added_layers(model)[name]
    layer.hook.remove()
    if isinstance(layer, PaddedScaling):
        host.padding = layer.own_padding
    delattr(host, kind)


def apply_recorded_scaling(model: nn.Module, arrays: Mapping[str, NDArray[Any]]) -> None:
    """Give a model the added layers of a weight file with these tensors, where it can take them, and no others."""
    recorded = list_added_layers(arrays)
    present = find_added_layers(model)
    for name in present.keys() - recorded:
        if split_layer(name)[1] != BATCH_SCALING:
            remove_layer(model, name)
    hosts = dict(model.named_modules())
    for name in recorded:
        host, kind = split_layer(name)
        columns = count_scaled_columns(hosts.get(host), kind)
        if not columns and name == TARGET_SCALING and can_scale_whole_output(model):
            columns = arrays[StandardizeTensors.of(name).centre].size
        if columns and name not in present:
            add_layer(hosts[host], kind, columns)


def fold_target_scaling(model: nn.Module, arrays: Mapping[str, NDArray[Any]]) -> dict[str, NDArray[Any]]:
    """Return the weights with which a model predicts the same without its layer for targets."""
    folded = dict(arrays)
    hosts = dict(model.named_modules())
    for layer in list_added_layers(arrays, TARGET_SCALING):
        name, _ = split_layer(layer)
        weight = arrays.get(name_tensor(name, "weight"))
        bias = arrays.get(name_tensor(name, "bias"))
        centre, scale, _ = (arrays[tensor] for tensor in StandardizeTensors.of(layer))
        is_own_linear = type(hosts.get(name)) is nn.Linear and not shares_weights(model, hosts[name])
        if not is_own_linear or weight is None or bias is None:
            continue
        if weight.shape[:1] == centre.shape == scale.shape == bias.shape:
            for alias in list_names(model, hosts[name]):
                folded[name_tensor(alias, "weight")] = (scale * weight.T).T
                folded[name_tensor(alias, "bias")] = scale * bias + centre
            for tensor in StandardizeTensors.of(layer):
                del folded[tensor]
    return folded


def _find_column_axis(host: Any) -> int:
    if isinstance(host, _CONVOLUTIONS):
        return -1 - len(host.kernel_size)  # counted from the end, because the batch axis is optional
    return 1 if isinstance(host, nn.BatchNorm1d) else -1


def _scale_input(host: nn.Module, args: tuple[Any, ...]) -> tuple[Any, ...]:
    layer = next(child for child in host.children() if isinstance(child, InputScaling))
    return *(_scale_if_suitable(layer, inputs) for inputs in args[:1]), *args[1:]


def _scale_and_pad_input(host: nn.Module, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> tuple[Any, Any]:
    return _scale_input(host, (*args, *kwargs.values())), {}  # a call by keyword must not lose its padding


def _scale_if_suitable(layer: InputScaling, inputs: Any) -> Any:
    """Scale a dense input. One of a wrong shape or type stays as it is, so that the host's own error names it."""
    if isinstance(inputs, PackedSequence):
        return PackedSequence(_scale_if_suitable(layer, inputs.data), *inputs[1:])
    if not isinstance(inputs, Tensor) or inputs.layout != torch.strided or not inputs.is_floating_point():
        return inputs
    return layer(inputs).to(inputs.dtype) if layer.has_columns(inputs) else inputs


def _scale_output(host: nn.Module, _: Any, output: Any) -> Any:
    if not isinstance(output, Tensor):
        return output
    return host.get_submodule(TARGET_SCALING)(output).to(output.dtype)
