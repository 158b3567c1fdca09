"""Choose which columns the next rounds of the phase "scales" measure: first those of the inputs, then the targets."""

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.added_scaling import TARGET_SCALING, list_added_layers, list_input_layers
from fedbucket.protocol.scales import ScaleSearch, StandardizeTensors, Status, start_search


def start_next_search(tensors: Mapping[str, NDArray[Any]], noise_sd: float, study_rounds: int) -> ScaleSearch | None:
    """Return the search for the unfitted columns of the model with these tensors; None if it has none.

    The targets have their own search, because their scale matters most, and fewer columns get less noise.
    """
    for layers in (list_input_layers(tensors), list_added_layers(tensors, TARGET_SCALING)):
        is_unfitted = {layer: tensors[StandardizeTensors.of(layer).status] == Status.UNFITTED for layer in layers}
        searched = [layer for layer in layers if is_unfitted[layer].any()]
        if searched:
            indices = np.flatnonzero(np.concatenate([is_unfitted[layer].ravel() for layer in searched]))
            search = start_search(searched[0], indices.tolist(), noise_sd, study_rounds)
            return search.model_copy(update={"further_layers": tuple(searched[1:])})
    return None
