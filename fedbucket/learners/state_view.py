"""Named, read-only access to the tensors of a learner's state.

A state maps stored names to arrays. A view declares a field for each name, and copies nothing:

    class MeanState(StateView):
        means = TensorField("model.means")
        rows = Scalar("fit.rows")

    MeanState(state).rows  # float(state["fit.rows"][0])

A tensor is looked up when its field is read, so a view may declare tensors that only some studies have.
"""

import numpy as np

from fedbucket.protocol.sums import State
from fedbucket.tables.rows.encoding import Floats


class StateView:
    """The base class of views, whose fields are `TensorField` and `Scalar`."""

    def __init__(self, tensors: State) -> None:
        self.tensors = tensors


class TensorField:
    """A field that returns the array stored under `name`."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, view: StateView, owner: type) -> Floats:
        return view.tensors[self._name]


class Scalar:
    """A field that returns one element of the vector stored under `name`."""

    def __init__(self, name: str, index: int = 0) -> None:
        self._name = name
        self._index = index

    def __get__(self, view: StateView, owner: type) -> float:
        return float(view.tensors[self._name][self._index])


def pad(values: Floats, size: int) -> Floats:
    """Return `values` extended to `size` by repeating the last one."""
    return np.concatenate([values, np.full(size - len(values), values[-1])])
