"""Read from a weight file how batch normalisation was treated. The parent uses this too, so it needs no torch.

Batch statistics mix examples, which DP-SGD does not allow. In a private study, a layer gets one of two
*treatments*: it is converted to GroupNorm, or it keeps the initial model's running statistics.
"""

from collections.abc import Collection, Mapping

import numpy as np

from fedbucket.protocol.errors import NotFound
from fedbucket.protocol.public import open_model
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store
from fedbucket.protocol.weights.file import Piece, read_all
from fedbucket.wording import count

GROUPS = "converted_to_group_norm"
"""The integer tensor that replaces a converted layer's statistics, and holds its number of groups.

It is a tensor, and not metadata, for two reasons: loading the file into an unconverted model then fails, and every
version of the parent copies it to the next global model.
"""

_VARIANCE = "running_var"


def count_treatments(tensors: Collection[str], keeps_statistics: bool) -> dict[str, int]:
    """Count the batch norm layers that became group norms ("group"), and those that kept their statistics ("stored").

    Args:
        tensors: the names in a weight file.
        keeps_statistics: whether training leaves running statistics unchanged, as it does under DP.
    """
    endings = [name.split(".")[-1] for name in tensors]
    counts = {"group": endings.count(GROUPS)}
    if keeps_statistics:
        counts["stored"] = endings.count(_VARIANCE)
    return {treatment: layers for treatment, layers in counts.items() if layers}


def read_treatments(store: Store, settings: FederationSettings, round_: int) -> dict[str, int]:
    """Return `count_treatments` of a global model. The result is empty if the bucket no longer has the models."""
    try:
        model = open_model(store, settings.name, round_)
        variances = [tensor for tensor in model.layout.floating if tensor.name.endswith(_VARIANCE)]
        keeps_statistics = settings.uses_dp and bool(variances)
        # Check on the first layer that the statistics are unchanged: a NumPy task may train tensors of this name.
        if keeps_statistics:
            initial_model = open_model(store, settings.name, 0)
            pieces = [Piece(variances[0].name, start=0, count=variances[0].count)]
            keeps_statistics = np.allclose(read_all(initial_model, pieces), read_all(model, pieces))
    except NotFound:
        return {}
    return count_treatments(model.layout.tensors, keeps_statistics)


def describe_treatments(counts: Mapping[str, int]) -> str:
    """Return a sentence that describes a non-empty result of `count_treatments`."""
    words = {"group": "was replaced by GroupNorm", "stored": "kept the initial model's statistics"}
    parts = [f"{words[name]} in {count(counts[name], 'layer')}" for name in words if name in counts]
    return f"Batch normalisation {' and '.join(parts)}."
