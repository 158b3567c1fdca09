"""Recognise a classifier from its layers and its loss, without running it on any example."""

from typing import Any

from torch import nn
from torch.nn import functional


def count_known_classes(module: nn.Module, loss: Any) -> int | None:
    """Return a lower bound on the number of classes; None unless the model is known to predict one of several."""
    config = getattr(module, "config", None)  # a Hugging Face model chooses its own loss by `problem_type`
    if loss is None:
        is_classifier = getattr(config, "problem_type", None) == "single_label_classification"
    else:
        is_classifier = _is_cross_entropy(loss)
    if not is_classifier:
        return None
    # The order of the layers does not show which is the last, so the narrowest one counts.
    widths = []
    for name, layer in module.named_modules():
        if "lora_A" in name.split("."):  # the narrow half of an adapter
            continue
        if isinstance(layer, nn.Linear):
            widths.append(layer.out_features)
        elif isinstance(layer, nn.Conv1d | nn.Conv2d | nn.Conv3d):
            widths.append(layer.out_channels)
    return min(widths, default=None)


def _is_cross_entropy(loss: Any) -> bool:
    return isinstance(loss, nn.CrossEntropyLoss | nn.NLLLoss) or loss in (functional.cross_entropy, functional.nll_loss)
