"""Add the operations that compute an additive model's predictions to an ONNX graph.

Tensors are passed and returned by their names in the graph. `parsed` maps each column to the tensor of its values.
*Nodes* are not ONNX nodes here, but the points at which a column's curve is stored: its knots or levels, plus a last
one for missing or unlisted values.
"""

import numpy as np
from onnx import TensorProto

from fedbucket.learners.prediction.onnx_graph import Graph
from fedbucket.protocol.settings import Category, Table
from fedbucket.table_models.additive.model import AdditiveModel, Pair
from fedbucket.table_models.additive.nodes import KNOTS, Term
from fedbucket.table_models.sums.link import LARGEST_LOG
from fedbucket.table_models.use.onnx_export import within_agreed_range
from fedbucket.tables.rows.encoding import Floats


def additive_scores(graph: Graph, model: AdditiveModel, parsed: dict[str, str]) -> str:
    """Return the scores, as `TableModel.add_onnx_scores` specifies them."""
    scores = graph.constant(model.site_intercept.astype(np.float64))
    for term in model.terms:
        scores = graph.op("Add", scores, _look_up(graph, model, term, parsed, model.effects[term.nodes]))
    for pair in model.pairs:
        scores = graph.op("Add", scores, _score_pair(graph, model, pair, parsed))
    if model.ceiling is not None:  # the model has the log link
        return graph.op("Min", scores, model.ceiling.astype(np.float64))
    if len(model.table.classes) == 2:
        return graph.op("Mul", scores, [0.0, 1.0])  # expands each row's score to the two logits [0, score]
    return scores


def apply_log_link(graph: Graph, table: Table, scores: str, parsed: dict[str, str]) -> str:
    """Convert log-scale scores to predictions, as `predict_values` does. Without the log link, return `scores`."""
    if not table.has_log_link:
        return scores
    rates = graph.op("Exp", graph.op("Min", scores, LARGEST_LOG))
    if table.exposure_column is None:
        return rates
    exposures = graph.as_column(parsed[table.exposure_column])
    is_negative = graph.op("Less", exposures, 0.0)
    amounts = graph.op("Mul", rates, exposures)
    return graph.op("Where", is_negative, np.nan, amounts)


def _score_pair(graph: Graph, model: AdditiveModel, pair: Pair, parsed: dict[str, str]) -> str:
    """Return an interaction's values, shape (n, 1).

    Its table of effects is stored as the product `pair.left @ pair.right.T`. Each factor has one row per node of its
    column, so a value is the dot product of one looked-up row from each.
    """
    first = _look_up(graph, model, pair.first, parsed, pair.left)
    second = _look_up(graph, model, pair.second, parsed, pair.right)
    return graph.op("ReduceSum", graph.op("Mul", first, second), [1], keepdims=1)


def _look_up(graph: Graph, model: AdditiveModel, term: Term, parsed: dict[str, str], at_nodes: Floats) -> str:
    """Evaluate a column's curve for each row, shape (n, k), from its values `at_nodes`, shape (nodes, k)."""
    at_nodes = at_nodes.astype(np.float64)
    if isinstance(term.column, Category):
        return graph.op("Gather", at_nodes, parsed[term.name])
    values, missing = within_agreed_range(graph, term.column, parsed[term.name], fill=0.0)
    curve = _interpolate(graph, values, term.knots(model.knots).astype(np.float64), at_nodes[:KNOTS])
    effect_if_missing = at_nodes[KNOTS]
    return graph.op("Where", graph.as_column(missing), effect_if_missing, curve)


def _interpolate(graph: Graph, values: str, knots: Floats, effects: Floats) -> str:
    """Return the curve's values, shape (n, outputs), as `Term.locate` and `Position.interpolate` compute them."""
    values = graph.op("Clip", values, knots[0], knots[-1])
    is_above_knot = graph.op("Less", knots[1:], graph.as_column(values))
    indicators = graph.op("Cast", is_above_knot, to=TensorProto.INT64)
    segment = graph.op("ReduceSum", indicators, [1], keepdims=0)  # the index of the knot on each value's left

    widths = np.diff(knots)
    offset = graph.op("Sub", values, graph.op("Gather", knots, segment))
    width = graph.op("Gather", np.where(widths > 0, widths, 1.0), segment)  # avoids dividing by 0 at a repeated knot
    fraction = graph.op("Div", offset, width)

    full_rise = graph.op("Gather", np.diff(effects, axis=0), segment)
    rise = graph.op("Mul", full_rise, graph.as_column(fraction))
    return graph.op("Add", graph.op("Gather", effects, segment), rise)
