"""Let a release overwrite an update instead of copying it. In float64, each copy is twice as large as the model."""

from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray


class Disposable(dict[str, NDArray[np.float64]]):
    """Tensors that their maker will not read again, and of which no two share memory."""


def take_tensors(tensors: Mapping[str, NDArray[Any]]) -> Disposable:
    """Return the tensors as float64 arrays that the caller may overwrite.

    A `Disposable` gives up its arrays and becomes empty, so that nobody can read their overwritten values through it.
    Any other mapping is copied.
    """
    if not isinstance(tensors, Disposable):
        return Disposable({name: np.array(tensor, np.float64) for name, tensor in tensors.items()})
    taken = Disposable({name: np.asarray(tensor, np.float64) for name, tensor in tensors.items()})
    tensors.clear()
    return taken
