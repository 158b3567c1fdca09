"""The torch functions that reject some values, such as a label beyond the classes, and how to make their calls valid.

Each *repair* takes a call's arguments by name. It does not branch on their values, so it also runs under `vmap`.
A wrong shape or dtype is the same for all examples, and is left for torch to report.
"""

import inspect
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.nn import functional

from fedbucket.networks.pytorch.data.classes import IGNORED

Arguments = Mapping[str, Any]


class Repair(NamedTuple):
    """Where a call has invalid values, and the arguments that replace them. A loss gets no gradient from such rows."""

    is_invalid: Tensor
    replacements: Arguments


def name_arguments(function: Callable[..., Any], args: tuple[Any, ...], kwargs: Arguments) -> Arguments:
    """Return the arguments of a call to a function in `REPAIRS`, by name."""
    return {**dict(zip(_PARAMETERS[function], args, strict=False)), **kwargs}


def _list_parameters(function: Callable[..., Any]) -> tuple[str, ...]:
    if function is functional.one_hot:  # a built-in, without a signature
        return ("input", "num_classes")
    return tuple(inspect.signature(function).parameters)


def _is_outside(indices: Tensor, count: int, lowest: int = 0) -> Tensor:
    indices = indices.long()  # a narrower type could not hold the bounds
    return (indices < lowest) | (indices >= count)


def _detach_rows(values: Tensor, is_invalid: Tensor) -> Tensor:
    """Stop the gradient of each row of `values`, shape (n, …), that has an invalid value."""
    if not torch.is_grad_enabled():
        return values
    if values.ndim == 0 or is_invalid.shape[:1] != values.shape[:1]:  # the call has no axis of rows
        return torch.where(is_invalid.any(), values.detach(), values)
    is_invalid_row = is_invalid.unsqueeze(-1).flatten(1).any(dim=1)
    row_shape = (len(values),) + (1,) * (values.ndim - 1)
    return torch.where(is_invalid_row.reshape(row_shape), values.detach(), values)


def _replace_labels(call: Arguments, is_invalid: Tensor, label: int = 0) -> Repair:
    target = call["target"].masked_fill(is_invalid, label)
    return Repair(is_invalid, {"input": _detach_rows(call["input"], is_invalid), "target": target})


def _count_classes(scores: Tensor) -> int:
    return scores.shape[1] if scores.ndim > 1 else scores.numel()


def _repair_cross_entropy(call: Arguments) -> Repair | None:
    target = call["target"]
    if target.is_floating_point():  # probabilities, which may have any value
        return None
    classes = len(call["linear_weight"]) if "linear_weight" in call else _count_classes(call["input"])
    ignored = IGNORED if call.get("ignore_index") is None else call["ignore_index"]
    is_invalid = _is_outside(target, classes) & (target.long() != ignored)
    return _replace_labels(call, is_invalid, ignored if target.dtype == torch.int64 else 0)


def _repair_multi_margin(call: Arguments) -> Repair:
    return _replace_labels(call, _is_outside(call["target"], _count_classes(call["input"])))


def _repair_multilabel_margin(call: Arguments) -> Repair:
    end_of_labels = -1
    return _replace_labels(call, _is_outside(call["target"], _count_classes(call["input"]), lowest=end_of_labels))


def _repair_binary_cross_entropy(call: Arguments) -> Repair | None:
    output = call["input"]
    target = call["target"]
    if output.shape != target.shape:
        return None
    is_valid = (output >= 0) & (output <= 1) & (target >= 0) & (target <= 1)  # false for NaN
    safe_output = _detach_rows(torch.where(is_valid, output, 0.5), ~is_valid)  # any valid value would do
    return Repair(~is_valid, {"input": safe_output, "target": torch.where(is_valid, target, 0.5)})


def _repair_gaussian(call: Arguments) -> Repair | None:
    variance = call["var"]
    if not isinstance(variance, Tensor):
        return None
    is_invalid = variance < 0
    safe_variance = _detach_rows(variance.masked_fill(is_invalid, 1), is_invalid)
    return Repair(is_invalid, {"input": _detach_rows(call["input"], is_invalid), "var": safe_variance})


def _repair_ctc(call: Arguments) -> Repair:
    """Give an invalid sequence an empty target. torch would corrupt its memory for a label beyond the classes."""
    scores = call["log_probs"]  # shape (steps, n, classes), or (steps, classes)
    targets = call["targets"]
    steps = torch.as_tensor(call["input_lengths"], device=targets.device)
    lengths = torch.as_tensor(call["target_lengths"], device=targets.device)
    is_invalid = _is_outside(steps, len(scores) + 1) | _is_outside(lengths, targets.shape[-1] + 1)
    is_unknown = _is_outside(targets, scores.shape[-1])
    positions = torch.arange(targets.shape[-1], device=targets.device)

    is_concatenated = targets.ndim == 1 and scores.ndim == 3
    if is_concatenated:
        ends = lengths.reshape(-1).cumsum(0)
        is_used = (positions >= (ends - lengths)[:, None]) & (positions < ends[:, None])
        has_wrong_lengths = (lengths.sum() != len(targets)) | (lengths < 0).any()
        is_invalid = is_invalid | (is_unknown & is_used).any(dim=-1) | has_wrong_lengths
        targets = targets[is_used[~is_invalid].any(dim=0)]
    else:
        is_used = positions < lengths[..., None]  # padding may have any value
        is_invalid = is_invalid | (is_unknown & is_used).any(dim=-1)
    replacements = {
        "log_probs": torch.where(is_invalid[..., None].to(scores.device), scores.detach(), scores),
        "targets": targets,
        "input_lengths": steps.masked_fill(is_invalid, len(scores)),
        "target_lengths": lengths.masked_fill(is_invalid, 0),
    }
    return Repair(is_invalid, replacements)


def _repair_embedding(call: Arguments) -> Repair:
    is_invalid = _is_outside(call["input"], len(call["weight"]))
    return Repair(is_invalid, {"input": call["input"].masked_fill(is_invalid, 0)})


def _repair_one_hot(call: Arguments) -> Repair:
    labels = call["input"]
    classes = call.get("num_classes", -1)  # with -1, the largest label decides
    is_invalid = labels < 0 if classes < 0 else _is_outside(labels, classes)
    return Repair(is_invalid, {"input": labels.masked_fill(is_invalid, 0)})


REPAIRS: dict[Callable[..., Any], Callable[[Arguments], Repair | None]] = {
    functional.binary_cross_entropy: _repair_binary_cross_entropy,
    functional.cross_entropy: _repair_cross_entropy,
    functional.ctc_loss: _repair_ctc,
    functional.embedding: _repair_embedding,
    functional.gaussian_nll_loss: _repair_gaussian,
    functional.multi_margin_loss: _repair_multi_margin,
    functional.multilabel_margin_loss: _repair_multilabel_margin,
    functional.nll_loss: _repair_cross_entropy,
    functional.one_hot: _repair_one_hot,
}
if hasattr(functional, "linear_cross_entropy"):  # older versions of torch lack it
    REPAIRS[functional.linear_cross_entropy] = _repair_cross_entropy
_PARAMETERS = {function: _list_parameters(function) for function in REPAIRS}
