"""`fedbucket.plain_weights`: fold the scaling that a study has added into the model's own weights."""

from typing import Any

import torch
from torch import Tensor, nn

from fedbucket.networks.pytorch.scaling.layers import (
    InputScaling,
    PaddedScaling,
    find_added_layers,
    list_names,
    pads_with_zeros,
    shares_weights,
)
from fedbucket.networks.tasks.normalisation import GROUPS
from fedbucket.protocol.added_scaling import BATCH_SCALING, split_layer
from fedbucket.protocol.centres import name_tensor
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.scales import StandardizeTensors

_USE_LOADED = "Use the loaded model itself, or export it with torch.export or torch.onnx.export"


def plain_weights(model: nn.Module) -> dict[str, Tensor]:
    """Return a trained model's weights for a strict `load_state_dict` of your own class, without fedbucket.

    The centres and scales that the study has added are folded into the first layers. These weights **neither cut inputs
    to ±6 scales nor fill missing values,** so they predict differently from the scored model for such inputs.

    Args:
        model: the result of `run.model()`, `load_into` or `fedbucket.load`.

    Raises:
        TaskError: the scaling does not fold, as into a layer without a bias, or batch normalisation was converted.

    Example:
        torch.save(fedbucket.plain_weights(run.model()), "weights.pt")
    """
    if not isinstance(model, nn.Module):
        raise TaskError(f"plain_weights(): expected a torch.nn.Module, got {type(model).__name__}: pass run.model()")
    weights = {name: tensor.detach().clone() for name, tensor in model.state_dict().items()}
    if any(name.endswith(GROUPS) for name in weights):
        raise TaskError(f"plain_weights(): the study has converted batch normalisation to GroupNorm. {_USE_LOADED}")
    for name, layer in find_added_layers(model).items():
        host_name, kind = split_layer(name)
        host = model.get_submodule(host_name)
        folded = None
        if isinstance(layer, InputScaling) and not shares_weights(model, host):
            folded = _restore_batch_norm(host, layer) if kind == BATCH_SCALING else _fold_inputs(host, layer)
        if folded is None:
            problem = f"the scaling does not fold into layer {host_name!r} ({type(host).__name__})"
            raise TaskError(f"plain_weights(): {problem}. {_USE_LOADED}")
        for alias in list_names(model, host):
            for tensor in StandardizeTensors.of(name_tensor(alias, kind)):
                del weights[tensor]
            weights |= {name_tensor(alias, own_name): tensor for own_name, tensor in folded.items()}
    return weights


@torch.no_grad()
def _fold_inputs(host: Any, layer: InputScaling) -> dict[str, Tensor] | None:
    """Return the weights W/s and the biases b − Wc/s; None unless the host is an affine map of each position."""
    pairs = [("weight", "bias")]
    if isinstance(host, nn.RNNBase):
        directions = ("", "_reverse") if host.bidirectional else ("",)
        pairs = [(f"weight_ih_l0{direction}", f"bias_ih_l0{direction}") for direction in directions]
    elif not isinstance(host, nn.Linear) and not _is_affine_convolution(host, layer):
        return None
    folded: dict[str, Tensor] = {}
    for weight_name, bias_name in pairs:
        weight = getattr(host, weight_name)
        bias = getattr(host, bias_name, None)
        if bias is None:
            return None
        centre, scale = (_spread_over(weight, values) for values in (layer.centre, layer.scale))
        scaled = weight.double() / scale
        shift = (scaled * centre).flatten(1).sum(dim=1)
        folded |= {weight_name: scaled.to(weight.dtype), bias_name: (bias - shift).to(bias.dtype)}
    return folded


def _spread_over(weight: Tensor, values: Tensor) -> Tensor:
    """Return the columns' values in the shape of a weight. In a grouped convolution, an output sees only its group."""
    by_group = values.reshape(-1, weight.shape[1], *[1] * (weight.ndim - 2))
    return by_group.repeat_interleave(len(weight) // len(by_group), dim=0)


def _is_affine_convolution(host: nn.Module, layer: InputScaling) -> bool:
    """Return whether a layer is a convolution whose padding, if any, is scaled like its input."""
    if isinstance(layer, PaddedScaling):
        return bool(layer.pads_with_zero().all())
    return isinstance(host, nn.Conv1d | nn.Conv2d | nn.Conv3d) and not pads_with_zeros(host)


def _restore_batch_norm(host: Any, layer: InputScaling) -> dict[str, Tensor] | None:
    """Return the tensors with which the replaced layer scales in evaluation mode; None if it keeps no statistics."""
    if not host.track_running_stats:
        return None
    statistics = {"running_mean": layer.centre.clone(), "num_batches_tracked": torch.tensor(1)}
    if host.affine:
        variance = torch.full_like(layer.scale, 1 - host.eps)
        return statistics | {"running_var": variance, "weight": 1 / layer.scale, "bias": torch.zeros_like(variance)}
    variance = layer.scale.square() - host.eps
    return statistics | {"running_var": variance} if (variance > 0).all() else None
