"""The scaling that a study adds to an untrained model, and the round that decides whether the data need it.

An added layer has the tensors of `Standardize` (`protocol.scales`), as a child of one of the model's own layers. Model
0 records it by those tensors alone. In the *first look*, each example puts its values at each such layer into one of
the `Size` classes. A layer whose values are of a usual size stays unused, and the others get a search.
"""

import math
from collections.abc import Collection, Mapping
from enum import IntEnum
from typing import Annotated, Any

from numpy.typing import NDArray
from pydantic import Field

from fedbucket.protocol.scales import (
    LIMIT,
    ScaleSearch,
    StandardizeTensors,
    Status,
    VersionedQuery,
    list_scaling_layers,
)
from fedbucket.protocol.weights.layout import Layout

INPUT_SCALING = "input_scaling"  # scales its parent's input
PADDED_SCALING = "padded_scaling"  # also scales the zeros with which its parent, a convolution, pads that input
TARGET_SCALING = "target_scaling"  # turns its parent's output z into centre + scale·z
BATCH_SCALING = "batch_scaling"  # replaces its parent, a batch normalisation of raw inputs, so it is always used
INPUT_KINDS = (INPUT_SCALING, PADDED_SCALING)

LARGE_VALUE = 5.0
HUGE_VALUE = 100.0
TINY_VALUE = 0.25  # divided by the number of values; a fifth of all standard normal examples have a smaller one

# The shares of the examples from which a first look finds that a layer is needed:
_MIN_LARGE_SHARE = 0.25
_MIN_HUGE_SHARE = 0.01  # such as an amount that is mostly 0
_MIN_TINY_SHARE = 0.6
_MIN_REGRESSION_SHARE = 0.25
_CLEAR_SHARE = 3.5  # standard deviations of the noise
_FEW_TARGETS = 16  # they are cheap to measure, and 0.5 ± 0.01 has a usual size, but still needs its scale


class Size(IntEnum):
    """The class of an example's values. It is the last that applies."""

    USUAL = 0
    TINY = 1  # a value other than 0 is below `TINY_VALUE`
    LARGE = 2
    HUGE = 3  # or an input is missing


class FirstLook(VersionedQuery):
    """A round that counts the examples in each `Size` class, for each of these added layers."""

    layers: Annotated[tuple[str, ...], Field(min_length=1)]

    @property
    def size(self) -> int:
        """The number of this round's statistics."""
        return len(self.layers) * len(Size)

    @property
    def large_value(self) -> float:
        """The size above which a value is `Size.LARGE`. Scaled inputs reach `LIMIT` too."""
        return LARGE_VALUE if self.version == 1 else LIMIT

    def describe_mismatch(self, model: Layout) -> str | None:
        """Describe why this round does not suit the model's tensors; None if it does."""
        is_distinct = len(set(self.layers)) == len(self.layers)
        if not is_distinct or not set(self.layers) <= set(list_optional_layers(model.tensors)):
            return "expected distinct layers that the study has added to the model"
        return None


ScaleQuery = FirstLook | ScaleSearch
"""What a round of the phase "scales" asks."""


def is_needed(layer: str, columns: int, shares: NDArray[Any], noise_sd: float) -> bool:
    """Return whether an added layer is needed, from the examples' share in each `Size` class, and each share's noise.

    An example that is no regression's is in no class of a layer for targets.
    """
    minimums: dict[tuple[Size, ...], float] = {
        (Size.LARGE, Size.HUGE): _MIN_LARGE_SHARE,
        (Size.HUGE,): _MIN_HUGE_SHARE,
        (Size.TINY,): _MIN_TINY_SHARE,
    }
    if is_for_targets(layer) and columns <= _FEW_TARGETS:
        minimums[tuple(Size)] = _MIN_REGRESSION_SHARE
    return any(
        math.fsum(shares[list(sizes)]) > max(minimum, _CLEAR_SHARE * noise_sd * math.sqrt(len(sizes)))
        for sizes, minimum in minimums.items()
    )


def is_for_targets(layer: str) -> bool:
    """Return whether a layer holds the scales of a regression's targets."""
    return split_layer(layer)[1] == TARGET_SCALING


def split_layer(layer: str) -> tuple[str, str]:
    """Return the name of a layer's parent, and its own name within the parent."""
    parent, _, own_name = layer.rpartition(".")
    return parent, own_name


def list_added_layers(names: Collection[str], *kinds: str) -> list[str]:
    """Return the added layers among these names of tensors: all of them, or those of the given kinds."""
    kinds = kinds or (*INPUT_KINDS, TARGET_SCALING, BATCH_SCALING)
    return [layer for layer in list_scaling_layers(names) if split_layer(layer)[1] in kinds]


def list_optional_layers(names: Collection[str]) -> list[str]:
    """Return the added layers without which the model is still the user's."""
    return list_added_layers(names, *INPUT_KINDS, TARGET_SCALING)


def list_input_layers(names: Collection[str]) -> list[str]:
    """Return the layers that scale inputs, whether the user or the study has added them."""
    return [layer for layer in list_scaling_layers(names) if not is_for_targets(layer)]


def has_target_scaling(weights: Mapping[str, NDArray[Any]]) -> bool:
    """Return whether a model has a layer for targets that no first look has found needless."""
    return bool(list_added_layers(drop_idle_layers(weights, is_fitting=True), TARGET_SCALING))


def drop_idle_layers(weights: Mapping[str, NDArray[Any]], *, is_fitting: bool = False) -> dict[str, NDArray[Any]]:
    """Return the weights without the optional layers that are unused or, unless a round `is_fitting` them, unfitted."""
    idle_statuses = {Status.UNUSED} if is_fitting else {Status.UNUSED, Status.UNFITTED}
    idle_names: set[str] = set()
    for layer in list_optional_layers(weights):
        tensors = StandardizeTensors.of(layer)
        if idle_statuses.issuperset(weights[tensors.status].flat):
            idle_names.update(tensors)
    return {name: array for name, array in weights.items() if name not in idle_names}
