"""Check a global model's tensors before a user's script computes with them.

The parent writes every global model. With a shortened embedding table, for example, it could make a correct script
fail only if some example holds a chosen token. These checks read no example, so a refusal reveals nothing.
"""

from collections.abc import Mapping
from typing import Any

from fedbucket.api.connect.trees import Arrays, list_shapes
from fedbucket.protocol import keys
from fedbucket.protocol.errors import InvalidTensorFile, NotFound, TaskError
from fedbucket.protocol.stores import Store
from fedbucket.protocol.weights.file import open_weights
from fedbucket.protocol.weights.layout import Layout, Tensor


class AgreedTensors:
    """The names, shapes and dtypes of a study's model 0. If that has expired, the first model to be checked counts."""

    def __init__(self, study: str) -> None:
        self._study = study
        self._tensors: Mapping[str, Tensor] | None = None

    def check(self, parent: Store, number: int, model: Layout) -> None:
        """Raise InvalidTensorFile unless global model `number` has the agreed tensors."""
        if self._tensors is None:
            self._tensors = self._read_first_layout(parent, number, model).tensors
        for name in sorted(self._tensors.keys() | model.tensors.keys()):
            expected = _describe(self._tensors.get(name))
            actual = _describe(model.tensors.get(name))
            if actual != expected:
                raise InvalidTensorFile(
                    f"global model {number} of {self._study} is not the agreed model: for {name!r}, expected "
                    f"{expected}, got {actual}. Ask the coordinator. Nothing was charged or sent"
                )

    def _read_first_layout(self, parent: Store, number: int, model: Layout) -> Layout:
        if number == 0:
            return model
        try:
            return open_weights(parent, str(keys.Model(self._study, 0))).layout
        except NotFound:
            return model


def require_template_shapes(template: Any, weights: Arrays) -> None:
    """Raise TaskError if a global tensor has another shape than the script's own array in `template`, if any."""
    if template is None:
        return
    for name, shape in list_shapes(template).items():
        if name in weights and weights[name].shape != shape:  # `fill_tree` reports a missing tensor
            raise TaskError(
                f"the global model's {name!r} has shape {weights[name].shape}, expected {shape} as in `like`: pass the "
                "study's model, or ask the coordinator. Nothing was charged or sent"
            )


def _describe(tensor: Tensor | None) -> str:
    if tensor is None:
        return "no such tensor"
    return f"{tensor.dtype} of shape {tensor.shape}"
