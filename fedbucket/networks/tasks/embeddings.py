"""Warn of initial weights that look like PyTorch's untrained embeddings, whose values are standard normal.

Private steps are too short to replace such values. Given weights are never changed, because a trained embedding can
look the same. `pytorch.pretrained_layers` shrinks those that are known to be untrained.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.networks.tasks.pretrained import find_pretrained
from fedbucket.networks.tasks.tensor_roles import list_trained
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings
from fedbucket.wording import join_first_few

SHRINK_FACTOR = 0.02  # gives the standard deviation with which BERT and GPT-2 start
_STANDARD_SD_RANGE = (0.7, 1.4)  # a dense layer's initial weights stay below 0.6 in PyTorch
_MIN_ROWS = 8


def warn_of_large_embeddings(settings: FederationSettings, weights: Mapping[str, NDArray[Any]]) -> list[Notice]:
    """Return a warning if a trained matrix of the initial model looks standard normal."""
    trained = {name: weights[name] for name in list_trained(settings, weights)}
    tables = {name: array for name, array in trained.items() if _is_large_table(array)}
    pretrained = find_pretrained(tables, settings.strategy.pretrained)
    names = [repr(name) for name in tables if name not in pretrained]
    if not names:
        return []
    notice = Notice(
        "unchecked-weights",
        f"The initial values of {join_first_few(names)} look like those of an untrained embedding.",
        "They are too large for private training to replace, so the model may learn little.",
        "Unless they are trained, shrink them before you create the study: "
        f"`torch.nn.init.normal_(model.get_parameter({names[0]}), std={SHRINK_FACTOR})`",
    )
    return [notice]


def _is_large_table(array: NDArray[Any]) -> bool:
    if array.ndim != 2 or len(array) < _MIN_ROWS or not array.size:
        return False
    low, high = _STANDARD_SD_RANGE
    return bool(low < array.std(dtype=np.float64) < high)
