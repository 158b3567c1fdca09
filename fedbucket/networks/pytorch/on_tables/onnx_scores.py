"""Export the forward pass of a logistic, linear or mlp table model (`dense.DenseModel`) to an ONNX graph."""

from fedbucket.learners.prediction.onnx_graph import Graph
from fedbucket.networks.pytorch.on_tables.dense import DenseModel
from fedbucket.protocol.settings import Category, Date, Numeric
from fedbucket.table_models.use.onnx_export import within_agreed_range
from fedbucket.tables.rows.encoding import Floats, range_ends


def dense_scores(graph: Graph, model: DenseModel, parsed: dict[str, str]) -> str:
    """Add the model's layers to `graph`, and return the name of their output: class logits or regression scores.

    Args:
        parsed: for each column, the name of the graph's tensor with its parsed values.
    """
    table = model.table
    parts = [
        _add_column_contribution(graph, table.columns[name], parsed[name], weights)
        for name, weights in model.input_weights().items()
    ]
    _, first_bias = model.layers[0]
    scores = graph.constant(first_bias)
    for part in parts:
        scores = graph.op("Add", scores, part)
    for weight, bias in model.layers[1:]:  # a weight has the shape (outputs, inputs)
        activations = graph.op("Max", scores, 0.0)  # ReLU
        scores = graph.op("Add", graph.op("MatMul", activations, weight.T), bias)
    if table.classes:
        return scores
    # The model predicts on the scale −1 to 1. Convert that to the target's unit.
    low, high = range_ends(table.columns[table.target])
    midpoint = (low + high) / 2
    half_range = (high - low) / 2
    return graph.op("Add", graph.op("Mul", scores, half_range), midpoint)


def _add_column_contribution(graph: Graph, column: Numeric | Category | Date, parsed: str, weights: Floats) -> str:
    """Add a column's contribution to the first layer to `graph`, and return the name of the result.

    Args:
        weights: one row per category. For a number or date, row 0 multiplies the scaled value, and row 1, if present,
            belongs to the missing-value indicator.
    """
    if isinstance(column, Category):
        return graph.op("Gather", weights, parsed)
    low, high = range_ends(column)
    midpoint = (low + high) / 2
    half_range = (high - low) / 2
    values, missing = within_agreed_range(graph, column, parsed, fill=midpoint)
    scaled = graph.op("Div", graph.op("Sub", values, midpoint), half_range)
    weighted = graph.op("Mul", graph.as_column(scaled), weights[0])
    has_missing_indicator = column.missing == "column"
    if not has_missing_indicator:
        return weighted
    # A missing value was filled with the midpoint, which scales to 0, so only its indicator contributes.
    return graph.op("Where", graph.as_column(missing), weights[1], weighted)
