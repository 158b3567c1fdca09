"""Turn Adam's denominators into a site's weights for the mean (`protocol.moment_weights`)."""

from collections.abc import Mapping
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from fedbucket.protocol.moment_weights import (
    MOMENT_UNIT,
    SMALLEST_MOMENT_WEIGHT,
    largest_moment_weight,
    locate_tensors,
)
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.weights.layout import Layout


class MomentWeights(NamedTuple):
    """A site's s in one round.

    Attributes:
        values: one for each floating element of the model, in the order of `locate_tensors`.
        nonzero: the number of elements that had a gradient.
        too_small, too_large: how many of those lay outside the range that an update can hold.
    """

    values: NDArray[np.float32]
    nonzero: int
    too_small: int
    too_large: int

    def describe_clipping(self) -> str | None:
        """Return a warning if most values were clipped, because equal weights give the plain mean."""
        if self.too_small + self.too_large <= self.nonzero / 2:
            return None
        if self.too_small > self.too_large:
            size = "small"
            remedy = "Every site should multiply the loss by one large constant, or scale tiny targets to about 1"
        else:
            size = "large"
            remedy = "Scale large inputs (fedbucket.Standardize does), targets or losses to about 1"
        return (
            f"most gradients are too {size} for the weighted mean (train.moment_weights). If the sites differ, risks "
            f"can be biased, and accuracy can be lower. {remedy}"
        )


def compute_moment_weights(
    denominators: Mapping[str, Tensor],
    difference: Mapping[str, NDArray[np.float64]],
    settings: FederationSettings,
    model: Layout,
) -> MomentWeights:
    """Return s. Tensors without a denominator, such as buffers, get 1 at every site and so keep the plain mean.

    Args:
        denominators: from `LocalOptimizer.find_denominator`, by the tensor's name.
        difference: u by tensor; only needed under secure aggregation.
    """
    largest = largest_moment_weight(settings)
    values = np.ones(sum(tensor.count for tensor in model.floating), np.float32)
    nonzero = too_small = too_large = 0
    for name, place in locate_tensors(model).items():
        if name not in denominators:
            continue
        weights = values[place].reshape(model.tensors[name].shape)
        weights[...] = (MOMENT_UNIT * denominators[name]).float().cpu().numpy()
        limit = largest if settings.secure_aggregation is None else _limit_product(largest, difference[name])

        has_gradient = weights > 0
        nonzero += int(np.count_nonzero(has_gradient))
        too_small += int(np.count_nonzero(has_gradient & (weights < SMALLEST_MOMENT_WEIGHT)))
        too_large += int(np.count_nonzero(weights > limit))
        # These two replace NaN, so that an error about a diverged model names the model's own tensor.
        np.fmax(weights, SMALLEST_MOMENT_WEIGHT, out=weights)
        np.fmin(weights, limit, out=weights)
    return MomentWeights(values, nonzero, too_small, too_large)


def _limit_product(largest: float, change: NDArray[np.float64]) -> float | NDArray[np.float64]:
    """Return the limit of s at which s·u fits too."""
    if change.min(initial=0) >= -1 and change.max(initial=0) <= 1:  # the usual case needs no array
        return largest
    return largest / np.clip(abs(change), 1, largest)
