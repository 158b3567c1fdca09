"""Train only a head, on features that a frozen base computes once, before the study.

    features = compute_features(base, images)
    head = build_head(features.shape[1], classes=10)
    round.train(head, (features, labels))

Create the study from the head. Every site must use the same public base, which fedbucket cannot check here.
"""

import torch
from torch import nn

import fedbucket


def compute_features(base: nn.Module, images: torch.Tensor) -> torch.Tensor:
    """Pass one example at a time, as a copy, and in evaluation mode.

    In a batch, padding, batch statistics and even rounding let one example change the others' features, which ε does
    not cover.
    """
    base.eval()
    with torch.no_grad():
        return torch.cat([base(image[None].clone()) for image in images])


def build_head(width: int, classes: int) -> nn.Module:
    return nn.Sequential(fedbucket.Standardize(width), nn.Linear(width, classes))
