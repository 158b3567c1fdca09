"""Find inputs that are too large for private training, such as an age in years.

Such an input fills each clipped gradient, so the noise drowns all other inputs. The mean prediction can still be right,
and the released figures then look like those of a good fit. Only a site can see the cause, in its own examples.
The finding stays in the site's log, and must never change what the site sends.
"""

import math
from collections.abc import Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.networks.tasks.pretrained import find_pretrained
from fedbucket.networks.tasks.training_plan import can_add_scaling, select_trained
from fedbucket.protocol.added_scaling import LARGE_VALUE, drop_idle_layers, list_input_layers
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.public import BASE
from fedbucket.protocol.scales import SCALES
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.self_tuning import MIN_TUNED_ROUNDS
from fedbucket.protocol.weights import layout

_SAMPLED_EXAMPLES = 32

_FINDING = (
    f"some inputs are mostly beyond ±{LARGE_VALUE:g}, and this study cannot scale them, so the noise can leave the "
    "model no better than a constant."
)
LARGE_INPUTS = (
    f"{_FINDING} Centre and scale them by public constants, as in (age - 50) / 20, in the same way at every site. A "
    f"study scales them by itself if it tunes itself for at least {MIN_TUNED_ROUNDS} rounds, and fedbucket trains an "
    "untrained PyTorch model"
)
_CONFIRM_SCALING = Notice(
    "unscaled-inputs",
    "This study cannot scale its inputs.",
    "If they are numbers in their own units, such as an age or a price, the noise can leave the model no better than a "
    "constant.",
    "Confirm that every site centres and scales them by the same public constants.",
)


def ask_for_scaled_inputs(settings: FederationSettings, model: bytes) -> list[Notice]:
    """Return the notice to confirm before a private study trains an untrained model on inputs as they come."""
    if not settings.protects_examples or settings.table is not None:
        return []
    metadata = layout.layout_of(model).metadata
    weights = drop_idle_layers(layout.load(model), is_fitting=SCALES in metadata)
    has_decided = len(weights) < len(layout.layout_of(model).tensors) and can_add_scaling(settings)
    trained = select_trained(settings, weights, metadata)
    keeps_units = BASE in metadata or bool(find_pretrained(trained, settings.strategy.pretrained))
    if list_input_layers(weights) or has_decided or keeps_units:
        return []
    return [_CONFIRM_SCALING]


def spread_sample(examples: int) -> slice:
    """Return a slice that takes a few of this many examples, evenly spaced."""
    return slice(None, None, max(1, math.ceil(examples / _SAMPLED_EXAMPLES)))


@np.errstate(all="ignore")  # no value may cause an error
def has_large_inputs(arrays: Iterable[NDArray[Any]]) -> bool:
    """Return whether an input is large in most examples. Each array has one example per row; integers are codes."""
    for array in arrays:
        if array.dtype.kind == "f":
            sample = array[spread_sample(len(array))]
            large_counts = (np.abs(sample) > LARGE_VALUE).sum(axis=0)
            if np.any(large_counts > len(sample) / 2):
                return True
    return False
