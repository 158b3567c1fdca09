"""A small builder of ONNX graphs. Values are referred to by name."""

from collections.abc import Mapping
from typing import Any

import numpy as np
from onnx import NodeProto, TensorProto, helper, numpy_helper


class Graph:
    """The nodes and constants of a graph under construction."""

    def __init__(self) -> None:
        self.nodes: list[NodeProto] = []
        self.constants: list[TensorProto] = []
        self.ml_opset = 2  # the opset version of ai.onnx.ml; callers increase it if a node needs a later version

    def op(self, kind: str, *inputs: Any, **attributes: Any) -> str:
        """Add a node and return its output. An input that is not a `str` becomes a constant."""
        names = [value if isinstance(value, str) else self.constant(value) for value in inputs]
        output = f"fedbucket/node{len(self.nodes)}"
        if kind == "StringSplit":  # ONNX requires a second output, the number of parts, which is not used
            outputs = [output, f"{output}/counts"]
        else:
            outputs = [output]
        self.nodes.append(helper.make_node(kind, names, outputs, **attributes))
        return output

    def constant(self, value: Any) -> str:
        """Add a constant of float64, int64 or strings, and return its name."""
        array = np.asarray(value)
        name = f"fedbucket/constant{len(self.constants)}"
        if array.dtype.kind == "U":
            array = array.astype(object)
        self.constants.append(numpy_helper.from_array(array, name))
        return name

    def as_column(self, values: str) -> str:
        """Reshape values from (n,) to (n, 1)."""
        return self.op("Unsqueeze", values, [1])

    def look_up(self, texts: str, numbers: Mapping[str, int], default: int) -> str:
        """Map each text to its int64 value in `numbers`, or to `default` if the text is not a key."""
        keys = list(numbers)
        values = list(numbers.values())
        return self.op(
            "LabelEncoder", texts, domain="ai.onnx.ml", keys_strings=keys, values_int64s=values, default_int64=default
        )

    def strip(self, texts: str) -> str:
        """Return texts of shape (n,) without spaces at either end."""
        # ONNX has no operator for this, but StringSplit strips whitespace even if it makes no split.
        one_part_text = "x"
        parts = self._split(texts, widest=one_part_text, maxsplit=0)
        return self._part(parts, 0)

    def partition(self, texts: str, separator: str) -> tuple[str, str]:
        """Return the parts of each text before and after the first `separator`. A run of spaces counts as one space."""
        delimiter = {} if separator == " " else {"delimiter": separator}  # the default is any run of whitespace
        two_part_text = f"\x01{separator}\x01"  # \x01 is an arbitrary filler
        parts = self._split(texts, widest=two_part_text, maxsplit=1, **delimiter)
        return self._part(parts, 0), self._part(parts, 1)

    def _split(self, texts: str, widest: str, **attributes: Any) -> str:
        """Split each text.

        StringSplit returns as many columns as the text with the most parts needs. The dummy text `widest` is appended,
        so that the number of columns does not depend on the data.
        """
        return self.op("StringSplit", self.op("Concat", texts, [widest], axis=0), **attributes)

    def _part(self, parts: str, index: int) -> str:
        """Return one column of the output of `_split`, without the last row, which belongs to the dummy text."""
        column = self.op("Gather", parts, index, axis=1)
        return self.op("Slice", column, [0], [-1])  # column[0:-1]
