"""Batch normalisation under differential privacy, where statistics of the rows can be neither used nor shared.

Each layer either keeps its stored statistics or becomes a GroupNorm (Wu and He, 2018), as `train.batch_norm` selects.
The choice is made once, for the initial global model. A converted layer gets a buffer named `GROUPS` with its number of
groups. The weight file thus records the choice, and all sites follow it, as does anyone who loads the model.
"""

from collections.abc import Callable, Mapping
from functools import partial
from math import gcd
from typing import Any

import torch
from numpy.typing import NDArray
from torch import nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from fedbucket.networks.pytorch.model_weights.pretrained_layers import list_pretrained
from fedbucket.networks.pytorch.per_example.supported_layers import start_training, uses_batch_statistics
from fedbucket.networks.pytorch.torch_internals import is_batch_norm, is_instance_norm
from fedbucket.networks.tasks.normalisation import GROUPS
from fedbucket.protocol.errors import InvalidTensorFile, UnsupportedModel
from fedbucket.protocol.settings.strategy import Pretrained
from fedbucket.protocol.settings.train import BatchNormChoice

_MAX_GROUPS = 32
_MIN_CHANNELS_PER_GROUP = 4
_MIN_FEATURES = 3  # normalising two numbers together leaves only a sign, and normalising one number leaves nothing
_STATISTICS = ("running_mean", "running_var", "num_batches_tracked")


def convert_batch_norms(model: nn.Module, choice: BatchNormChoice, pretrained: Pretrained = None) -> None:
    """Prepare an initial model for private training, in place; raises UnsupportedModel if `choice` is impossible."""
    for name, layer in _find_layers_using_batch_statistics(model).items():
        if _needs_groups(layer, choice, _is_pretrained(name, layer, pretrained)):
            _convert(layer, _count_groups(layer))
    hold_statistics(model, choice, pretrained)


def hold_statistics(model: nn.Module, choice: BatchNormChoice, pretrained: Pretrained = None) -> None:
    """Make the unconverted layers of a global model use their stored statistics, also in training mode.

    Raises:
        UnsupportedModel: the model does not follow `choice`.
    """
    for name, layer in model.named_modules():
        if choice == "stored" and hasattr(layer, GROUPS):
            raise UnsupportedModel(
                f'train.batch_norm: is "stored", but layer {name!r} has no stored statistics: use "auto" or "group"'
            )
    for name, layer in _find_layers_using_batch_statistics(model).items():
        if _needs_groups(layer, choice, _is_pretrained(name, layer) or _is_pretrained(name, layer, pretrained)):
            raise UnsupportedModel(
                f"layer {name!r}: expected a global model in which this {type(layer).__name__} is converted to "
                "GroupNorm. The coordinator converts it if it starts the study with --task, "
                "or creates a script's study with fedbucket.new_from_model()"
            )
        # Later calls of model.train() must not switch this layer back to batch statistics.
        layer.train = partial(_keep_evaluating, layer)
        layer.training = False


def apply_recorded_conversion(model: nn.Module, arrays: Mapping[str, NDArray[Any]]) -> None:
    """Convert the layers that a weight file records as GroupNorm; raises InvalidTensorFile for impossible groups."""
    layer: Any
    for path, layer in model.named_modules():
        name = f"{path}.{GROUPS}".lstrip(".")  # the root module's path is empty
        if name not in arrays or not (is_batch_norm(layer) or is_instance_norm(layer)):
            continue
        groups = arrays[name]
        is_positive_integer = groups.shape == () and groups.dtype.kind == "i" and groups >= 1
        if not is_positive_integer or layer.num_features % int(groups) != 0:
            raise InvalidTensorFile(f"{name}: expected one integer that divides the {layer.num_features} channels")
        _convert(layer, int(groups))


def lacks_statistics(layer: nn.Module) -> bool:
    """Return whether a layer was converted to GroupNorm, or is a batch normalisation with untrained statistics."""
    was_converted = hasattr(layer, GROUPS)
    if was_converted:
        return True
    return is_batch_norm(layer) and not _is_pretrained("", layer)


def _find_layers_using_batch_statistics(model: nn.Module) -> dict[str, Any]:
    """Put the model in training mode, and return the layers that still use batch statistics, by name."""
    start_training(model, private=True)
    return {name: layer for name, layer in model.named_modules() if uses_batch_statistics(layer)}


def _needs_groups(layer: Any, choice: BatchNormChoice, is_pretrained: bool) -> bool:
    """Return whether a layer must become a GroupNorm. "auto" converts layers whose statistics were never trained."""
    if not layer.track_running_stats or layer.running_var is None:  # it has no stored statistics to use
        return True
    if choice == "group":
        return True
    if choice == "stored":
        return False
    if isinstance(layer, nn.BatchNorm1d) and layer.num_features < _MIN_FEATURES:
        return False
    return not is_pretrained


def _is_pretrained(name: str, layer: nn.Module, choice: Pretrained = None) -> bool:
    """Return whether a layer's statistics are pretrained. The user may say so by any of the layer's names."""
    tensors = [*layer.named_buffers(name), *(layer.named_parameters(name) if choice else ())]
    return bool(list_pretrained(tensors, choice))


def _count_groups(layer: Any) -> int:
    channels: int = layer.num_features
    if is_instance_norm(layer):
        return channels  # in training mode, instance normalisation has one group per channel
    if isinstance(layer, nn.BatchNorm1d):
        return 1  # a channel may hold a single number, so normalise all channels together
    # The number of groups must divide the channels. For example, 64 channels get 16 groups, and 256 channels get 32.
    return gcd(channels, _MAX_GROUPS, max(1, channels // _MIN_CHANNELS_PER_GROUP))


def _convert(layer: Any, groups: int) -> None:
    """Turn a layer into a GroupNorm in place, which preserves its weights, its hooks and all references to it."""
    for name in _STATISTICS:
        setattr(layer, name, None)
    layer.track_running_stats = False
    layer.num_groups = groups
    layer.num_channels = layer.num_features
    layer.register_buffer(GROUPS, torch.tensor(groups))
    # A custom subclass of instance normalisation needs neither branch: without stored statistics, it already normalises
    # each example by itself.
    if type(layer).__module__.startswith("torch.nn."):
        layer.__class__ = nn.GroupNorm
    elif is_batch_norm(layer):  # keep a subclass's own forward(), which may do more, such as apply an activation
        layer.forward = partial(_forward_with_groups, layer)


def _keep_evaluating(layer: nn.Module, mode: bool = True) -> nn.Module:
    """Stand in for a layer's train(), and keep the layer itself in evaluation mode."""
    type(layer).train(layer, mode)
    layer.training = False
    return layer


def _forward_with_groups(layer: Any, *args: Any, **kwargs: Any) -> Any:
    with _GroupNormMode(layer.num_groups) as mode:
        output = type(layer).forward(layer, *args, **kwargs)
    if not mode.was_used:
        raise UnsupportedModel(
            f"{type(layer).__name__} does not call torch.nn.functional.batch_norm, so it cannot be converted: replace "
            'it with GroupNorm, or set train.batch_norm = "stored"'
        )
    return output


class _GroupNormMode(TorchFunctionMode):
    """Redirects calls of `batch_norm` to `group_norm`."""

    def __init__(self, groups: int) -> None:
        super().__init__()
        self._groups = groups
        self.was_used = False

    def __torch_function__(
        self, function: Callable[..., Any], types: Any, args: tuple[Any, ...] = (), kwargs: Any = None
    ) -> Any:
        if function is not functional.batch_norm:
            return function(*args, **(kwargs or {}))
        self.was_used = True
        # `batch_norm` passes its optional arguments to this hook as keywords, however it was called.
        return functional.group_norm(args[0], self._groups, kwargs["weight"], kwargs["bias"], kwargs["eps"])
