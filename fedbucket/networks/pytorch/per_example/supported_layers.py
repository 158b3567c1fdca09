"""Refuse the layers and operations for which per-example gradients cannot be computed independently.

`require_no_batch_statistics` applies to all private training. The other checks apply only to the *vectorised path*,
which computes many examples at once under `vmap`. A model that fails them can still be computed one example at a time.
"""

import traceback
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch import nn
from torch.utils import checkpoint

from fedbucket.networks.pytorch.torch_internals import is_batch_norm, is_instance_norm
from fedbucket.networks.pytorch.user_task.keras_models import enable_random_layers
from fedbucket.networks.tasks.normalisation import GROUPS
from fedbucket.protocol.errors import UnsupportedModel

_UNBATCHABLE_LAYERS = (nn.RNN, nn.RNNCellBase)  # in torch 2.13, vmap fails on them with an obscure error
_VARIABLE_DRAW_FUNCTIONS = {"poisson", "binomial", "_standard_gamma", "_sample_dirichlet", "rrelu", "rrelu_"}
_EMBEDDINGS = {"embedding", "embedding_bag"}
# Reasons that several error messages share.
_VARIABLE_DRAWS_REASON = (
    "draws a varying amount of random numbers per example, so one example changes the draws of the others"
)
_COUPLING_REASON = "lets one example change the results of others"
_MAX_NORM_REASON = "scales the weights that an example looks up, and so affects other examples; leave max_norm out"


def start_training(model: nn.Module, private: bool) -> None:
    """Put a model in training mode. If `private`, a batch norm with frozen weights stays in evaluation mode."""
    enable_random_layers(model.train())  # Keras's dropout would otherwise ignore the training mode
    if not private:
        return
    for layer in model.modules():
        if is_batch_norm(layer) and layer.affine:  # without `affine`, it has no weights that could be frozen
            is_trained = any(weight.requires_grad for weight in layer.parameters())
            if not is_trained:
                layer.eval()


def uses_batch_statistics(layer: nn.Module) -> bool:
    """Return whether a layer, in its present mode, mixes the examples of a batch or keeps statistics of them."""
    if hasattr(layer, GROUPS):  # the layer has been converted to GroupNorm
        return False
    keeps_statistics = is_instance_norm(layer) and layer.track_running_stats
    if not (keeps_statistics or is_batch_norm(layer)):
        return False
    # Without stored statistics, a batch norm uses those of the batch even in evaluation mode.
    return layer.training or not layer.track_running_stats


def require_no_batch_statistics(model: nn.Module) -> None:
    """Raise UnsupportedModel if a layer mixes the examples of a batch, or keeps statistics of them.

    A layer in evaluation mode with stored statistics is a fixed affine map of each row, and passes.
    """
    for name, layer in model.named_modules():
        if uses_batch_statistics(layer):
            raise UnsupportedModel(
                f"layer {name!r}: expected one that treats each example independently, got {type(layer).__name__}, "
                "which keeps statistics of the whole batch; replace it with GroupNorm or, if it is pretrained, "
                "freeze it with requires_grad_(False)"
            )


def require_batchable_layers(model: nn.Module) -> None:
    """Raise UnsupportedModel for a layer that `vmap` cannot run, or that lets one example affect another."""
    for name, layer in model.named_modules():
        if isinstance(layer, _UNBATCHABLE_LAYERS):
            raise UnsupportedModel(
                f"layer {name!r}: expected one for which torch can compute per-example gradients, got "
                f"{type(layer).__name__}; replace it with LSTM or GRU"
            )
        if isinstance(layer, nn.RReLU):
            raise UnsupportedModel(f"layer {name!r}: RReLU {_VARIABLE_DRAWS_REASON}; replace it with LeakyReLU")
        if getattr(layer, "max_norm", None) is not None:
            raise UnsupportedModel(f"layer {name!r}: {type(layer).__name__} with max_norm {_MAX_NORM_REASON}")


def check_call_independence(function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
    """Raise UnsupportedModel for a torch call through which one example could change another example's result."""
    name = getattr(function, "__name__", "")
    if name == "_pack_padded_sequence":
        raise UnsupportedModel(
            "the model packs its sequences, so one example's length affects the others: keep them padded, and select "
            "the outputs with a mask"
        )
    if name in _VARIABLE_DRAW_FUNCTIONS:
        raise UnsupportedModel(
            f"the model calls torch's {name.strip('_')}, which {_VARIABLE_DRAWS_REASON}; use normal or uniform"
        )
    if name == "linalg_lstsq":
        raise UnsupportedModel(
            f"the model calls torch's lstsq, which {_COUPLING_REASON}; use linalg.solve_triangular after qr"
        )
    if name == "roll":
        tensor = args[0] if args else kwargs["input"]
        if tensor.ndim == 0:
            raise UnsupportedModel(
                f"the model calls torch's roll on a single number, which {_COUPLING_REASON}; leave it out"
            )
    if name in _EMBEDDINGS:
        positional_max_norm = args[3] if len(args) > 3 else None  # the fourth argument of both functions
        if kwargs.get("max_norm", positional_max_norm) is not None:
            raise UnsupportedModel(f"the model calls torch's {name} with max_norm, which {_MAX_NORM_REASON}")


def explain_vmap_error(error: RuntimeError) -> None:
    """Raise UnsupportedModel if a model failed because of something that `vmap` cannot do."""
    if any(frame.filename == checkpoint.__file__ for frame in traceback.extract_tb(error.__traceback__)):
        raise UnsupportedModel(
            "the model uses gradient checkpointing, with which torch cannot compute per-example gradients: turn it "
            "off, and lower micro_batch in client.toml to save memory"
        ) from error
    message = str(error)
    mentions_in_place_write = any(word in message for word in ("inplace", "in-place", "scatter_"))
    if "vmap" in message and mentions_in_place_write:
        raise UnsupportedModel(
            "the model or its loss writes an example's values into a new tensor in place, for which torch cannot "
            "compute per-example gradients: use F.one_hot instead of scatter_, or the operation without its underscore"
        ) from error
    if "data-dependent control flow" in message:
        raise UnsupportedModel(
            "the model branches on an example's values (`if` on a tensor, or .item()), for which torch cannot "
            "compute per-example gradients: write it with torch.where"
        ) from error
