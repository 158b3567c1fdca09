"""Fit the outputs and the data sets of Hugging Face to ordinary PyTorch code."""

from collections.abc import Callable, Mapping
from operator import call
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from fedbucket.networks.pytorch.data.classes import LABELS
from fedbucket.networks.pytorch.data.structures import differ_by_an_axis, is_list_of_dicts, list_leaves

_LABEL_COLUMN = "label"  # the data sets' usual name for what the models call "labels"
_ENCODED_COLUMNS = frozenset({"input_ids", "input_features", "input_values", "pixel_values"})
_CLASS_LOSSES = (nn.CrossEntropyLoss, functional.cross_entropy)
_BROADCASTING_LOSSES = (
    nn.HuberLoss,
    nn.L1Loss,
    nn.MSELoss,
    nn.PoissonNLLLoss,
    nn.SmoothL1Loss,
    functional.huber_loss,
    functional.l1_loss,
    functional.mse_loss,
    functional.poisson_nll_loss,
    functional.smooth_l1_loss,
)
_ELEMENTWISE_LOSSES = (*_BROADCASTING_LOSSES, nn.BCEWithLogitsLoss, functional.binary_cross_entropy_with_logits)


def call_on_output(
    function: Callable[[Any, Any], Any], output: Any, target: Any, apply: Callable[..., Any] = call
) -> Any:
    """Return `apply(function, output, target)` for a loss or metrics, with the output's logits if it expects a tensor.

    PyTorch's own losses get the logits in their layout. Any other function first gets the whole output, because it may
    read the fields itself. PyTorch's regression losses never get shapes such as (n, 1) and (n,), which would broadcast.
    """
    if differ_by_an_axis(output, target) and _is_among(function, _BROADCASTING_LOSSES):
        target = target.reshape(output.shape)
    if not isinstance(output, Mapping) or "logits" not in output:
        return apply(function, output, target)
    if isinstance(target, Tensor) and _is_among(function, _CLASS_LOSSES):
        return apply(function, *_arrange_classes(output, target))
    if isinstance(target, Tensor) and _is_among(function, _ELEMENTWISE_LOSSES):
        return apply(function, *_arrange_elements(output["logits"], target))
    try:
        return apply(function, output, target)
    except (AttributeError, KeyError, TypeError) as error:
        if not _has_expected_tensor(error, output):
            raise
    return apply(function, output["logits"], target)


def _is_among(function: Any, losses: tuple[Any, ...]) -> bool:
    return function in losses or type(function) in losses  # a subclass may read the output's fields


def _has_expected_tensor(error: Exception, output: Any) -> bool:
    """Return whether an error arose because `output` was used like a tensor."""
    if isinstance(error, AttributeError):
        return type(error.obj) is type(output) and hasattr(Tensor, error.name or "")
    was_sliced = "slice" in str(error)  # as in output[:, 0]
    return was_sliced or type(output).__name__ in str(error)


def _arrange_classes(output: Mapping[str, Any], labels: Tensor) -> tuple[Tensor, Tensor]:
    """Return logits of shape (n, classes, …), and the labels that they predict."""
    logits = output["logits"]
    if labels.shape != logits.shape[:-1]:
        return logits, labels
    # A causal language model that was given the labels expects them unshifted. Without the shift, it would learn to
    # copy its input.
    predicts_next = "CausalLM" in type(output).__name__ and "loss" in output and labels.ndim == 2
    if predicts_next:
        logits = logits[:, :-1]
        labels = labels[:, 1:]
    return logits.movedim(-1, 1), labels


def _arrange_elements(logits: Tensor, target: Tensor) -> tuple[Tensor, Tensor]:
    """Return logits and targets of one dtype. Shapes (n, 1) and (n,) are matched, because they would broadcast."""
    if logits.shape == (*target.shape, 1):
        logits = logits.squeeze(-1)
    dtype = torch.promote_types(logits.dtype, torch.float32)
    return logits.to(dtype), target.to(dtype)


def select_model_columns(example: Any) -> Any:
    """Return a tokenised example without its text columns, and with "label" renamed as the models expect it."""
    if is_list_of_dicts(example):
        return example
    if type(example) in (tuple, list) and len(example) == 2 and isinstance(example[0], Mapping):
        inputs, target = example
        return _drop_text(inputs), target
    if not isinstance(example, Mapping):
        return example
    columns = _drop_text(example)
    if LABELS not in columns and _LABEL_COLUMN in columns:
        columns[LABELS] = columns.pop(_LABEL_COLUMN)
    return columns


def is_data_collator(collate: Any) -> bool:
    """Return whether `collate` comes from transformers, whose collators expect the text to have been removed."""
    return str(getattr(collate, "__module__", "")).startswith("transformers.")


def _drop_text(columns: Mapping[str, Any]) -> dict[str, Any]:
    if _ENCODED_COLUMNS.isdisjoint(columns):  # the text may be an input, which must not vanish in silence
        return dict(columns)
    return {name: value for name, value in columns.items() if name == LABELS or not _is_text(value)}


def _is_text(value: Any) -> bool:
    """Return whether a column holds a string, a list of words, or None for a missing text."""
    if isinstance(value, np.ndarray):
        return np.issubdtype(value.dtype, np.str_)
    if isinstance(value, list):
        value = value[:1]  # a column has one type, and a list of tokens is long
    return value is None or any(isinstance(leaf, str) for leaf in list_leaves(value))
