"""The default loss and accuracy of a classifier, for outputs in the layouts of PyTorch and of Hugging Face."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor
from torch.nn import Embedding, Module, functional

IGNORED = -100  # the label of a position that counts neither in the loss nor in the accuracy
LABELS = "labels"  # the key of the labels in the inputs of a Hugging Face model


def default_loss(output: Any, target: Tensor) -> Any:
    """Return the loss that the model computed itself, as Hugging Face models do, or else the cross entropy."""
    if isinstance(output, Mapping):
        if output.get("loss") is not None:
            return output["loss"]
        if "logits" in output:
            output = output["logits"].movedim(-1, 1)  # cross_entropy expects the classes on axis 1
    return functional.cross_entropy(output, target)


def align_classes(output: Any, target: Any, predicts_next: bool = False) -> tuple[Tensor, Tensor] | None:
    """Return scores of shape (n, classes, …) and labels of shape (n, …); None if the output is not class scores.

    Args:
        predicts_next: whether the output at position t predicts the label at t + 1, as in a causal language model.
    """
    has_logits = isinstance(output, Mapping) and "logits" in output
    scores = output["logits"] if has_logits else output
    if not isinstance(scores, Tensor) or not isinstance(target, Tensor) or scores.ndim < 2:
        return None

    # Hugging Face puts the classes last, and PyTorch second. If both layouts fit, "logits" indicates Hugging Face.
    has_classes_last = target.shape == scores.shape[:-1] and not target.is_floating_point()
    is_pytorch_layout = not has_logits and _has_classes_second(scores, target)
    if has_classes_last and not is_pytorch_layout:
        scores = scores.movedim(-1, 1)
    class_count = scores.shape[1]
    if class_count < 2 or not _has_classes_second(scores, target):
        return None
    if predicts_next and target.ndim == 2:  # the labels have the shape (n, positions)
        return scores[..., :-1], target[:, 1:]
    return scores, target


def _has_classes_second(scores: Tensor, target: Tensor) -> bool:
    rows, _, *positions = scores.shape
    return target.shape == (rows, *positions)


def predicts_next_token(module: Module, inputs: Any) -> bool:
    """Return whether a model is a causal language model of Hugging Face, which shifts the labels that it is given."""
    can_generate: Any = getattr(module, "can_generate", None)
    if not callable(can_generate) or not can_generate():
        return False
    if getattr(module.config, "is_encoder_decoder", False):
        return False
    return isinstance(inputs, Mapping) and LABELS in inputs


def predicts_tokens(module: Module, scores: Tensor) -> bool:
    """Return whether scores of shape (n, classes, positions) range over the vocabulary of an embedding."""
    if scores.ndim != 3:
        return False
    return any(isinstance(layer, Embedding) and layer.num_embeddings == scores.shape[1] for layer in module.modules())


def sum_cross_entropies(scores: Tensor, labels: Tensor) -> Tensor:
    """Return each row's summed cross entropy, without `IGNORED` labels: shape (n,), float64, on the CPU."""
    losses = functional.cross_entropy(scores.float(), labels.long(), reduction="none")
    return losses.reshape(len(labels), -1).sum(dim=1).cpu().double()


def tally_rows(scores: Tensor, labels: Tensor) -> Tensor:
    """Count each row's correct labels, and its labels that are not `IGNORED`: shape (n, 2), float64, on the CPU."""
    is_finite = scores.isfinite().all(dim=1)  # for NaN, argmax would give the first class
    is_correct = (scores.argmax(dim=1) == labels) & is_finite
    correct = is_correct.reshape(len(labels), -1).sum(dim=1)
    counted = (labels != IGNORED).reshape(len(labels), -1).sum(dim=1)
    return torch.stack([correct, counted], dim=1).cpu().double()
