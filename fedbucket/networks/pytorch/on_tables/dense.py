"""Predict with the logistic, linear and mlp table models, without PyTorch.

This is a NumPy version of the forward pass in `networks/pytorch/on_tables/table_task.py`, which trains these models.
"""

from dataclasses import dataclass

import numpy as np

from fedbucket.protocol.settings import Category, Date, Numeric, Table
from fedbucket.table_models.sums.learner import State
from fedbucket.table_models.sums.link import predict_values
from fedbucket.table_models.sums.ranges import within_agreed_range
from fedbucket.table_models.sums.softmax import class_probabilities
from fedbucket.tables.rows.columns import Parsed
from fedbucket.tables.rows.encoding import Floats, encoded_width, range_ends

_HIDDEN_UNITS = 16


def dense_shapes(table: Table) -> dict[str, tuple[int, ...]]:
    """Return the shapes of the model's tensors by name, layer by layer, each weight before its bias."""
    inputs = encoded_width(table)
    outputs = len(table.classes) or 1  # a regression has no classes, and one output
    if table.model == "mlp":
        # The names are positions in Sequential(Linear, ReLU, Linear).
        hidden = {"0.weight": (_HIDDEN_UNITS, inputs), "0.bias": (_HIDDEN_UNITS,)}
        return {**hidden, "2.weight": (outputs, _HIDDEN_UNITS), "2.bias": (outputs,)}
    return {"weight": (outputs, inputs), "bias": (outputs,)}


@dataclass(frozen=True)
class DenseModel:
    """Linear layers with ReLU between them, on the encoding of `tables.rows.encoding`.

    Attributes:
        layers: for each layer its weight, shape (outputs, inputs), and its bias.
    """

    table: Table
    layers: tuple[tuple[Floats, Floats], ...]

    @classmethod
    def from_state(cls, table: Table, state: State) -> "DenseModel":
        """Build the model from tensors with the names and shapes that `dense_shapes` gives."""
        tensors = [state[name].astype(np.float64) for name in dense_shapes(table)]  # weight, bias, weight, …
        weights = tensors[::2]
        biases = tensors[1::2]
        return cls(table, tuple(zip(weights, biases, strict=True)))

    def input_weights(self) -> dict[str, Floats]:
        """Return the first layer's weights by column, shape (the column's inputs, outputs).

        In training, each encoded row is divided by √(number of features). Here, that factor is folded into the weights.
        """
        first_weight, _ = self.layers[0]
        weights = first_weight.T / np.sqrt(len(self.table.features))
        sizes = [_count_inputs(column) for column in self.table.features.values()]
        boundaries = np.cumsum(sizes)[:-1]
        return dict(zip(self.table.features, np.split(weights, boundaries), strict=True))

    def outputs(self, rows: Parsed) -> Floats:
        """Return class probabilities, shape (n, classes), or the predicted values of a regression, shape (n, 1)."""
        _, first_bias = self.layers[0]
        scores = first_bias[None, :]
        for name, weights in self.input_weights().items():
            column = self.table.columns[name]
            if isinstance(column, Category):
                scores = scores + weights[rows[name]]  # selecting a level's weights equals one-hot encoding
            else:
                scores = scores + _encode(column, rows[name]) @ weights
        for weight, bias in self.layers[1:]:
            scores = np.maximum(scores, 0) @ weight.T + bias
        if self.table.classes:
            return class_probabilities(scores)
        low, high = range_ends(self.table.columns[self.table.target])
        unscaled = low + (scores + 1) * (high - low) / 2  # the model predicts on the scale −1 to 1
        return predict_values(self.table, unscaled, rows)  # applies settings such as `never_negative`


def _count_inputs(column: Numeric | Category | Date) -> int:
    """Return how many inputs of the first layer encode a column."""
    if isinstance(column, Category):
        return len(column.levels) + 1  # the last input stands for any other text
    return 2 if column.missing == "column" else 1  # the value, and possibly a missing-value indicator


def _encode(column: Numeric | Category | Date, values: Floats) -> Floats:
    """Scale numbers or dates to [−1, 1], with 0 for a missing value. Add a missing-value indicator if declared."""
    assert not isinstance(column, Category), "categories are not encoded: they index the weights directly"
    low, high = range_ends(column)
    clipped = within_agreed_range(column, values)  # also fills in the schema's replacement for missing values, if any
    scaled = (2 * clipped - low - high) / (high - low)
    inputs = [np.nan_to_num(scaled)]
    if column.missing == "column":
        inputs.append(np.isnan(values).astype(scaled.dtype))
    return np.column_stack(inputs)
