"""Find the layers that get a model's raw inputs, and the one that gives its output, without any example.

The coordinator does not know the inputs' shapes, so the model is traced symbolically. A model that branches on its
inputs cannot be traced, and its layers are then taken in the order of their declaration.
"""

import operator
import warnings
from typing import Any, NamedTuple

import torch
from torch import fx, nn

from fedbucket.networks.pytorch.user_task.generators import keep_generators
from fedbucket.networks.pytorch.user_task.module_copies import copy_module

_JOINS = (torch.cat, torch.concat, torch.concatenate, torch.hstack, torch.column_stack, torch.stack)
_SUMS = (operator.add, operator.sub, torch.add)
_RESHAPES = ("squeeze", "flatten", "view", "reshape", torch.squeeze, torch.flatten, torch.reshape)
_EMBEDDINGS = (nn.Embedding, nn.EmbeddingBag)


class Ends(NamedTuple):
    """The ends of a model.

    Attributes:
        first: the names of the layers with weights that get raw inputs, possibly beside learned ones.
        last: the name of the last such layer to be called.
        joined_outputs: the output's width, if it is the sum or the concatenation of several linear layers; else 0.
    """

    first: list[str]
    last: str | None
    joined_outputs: int = 0


def find_ends(model: nn.Module) -> Ends:
    """Return the ends of a model. An embedding takes codes, and is never among them."""
    layers = {name: layer for name, layer in model.named_modules() if is_weighted(layer)}
    try:
        with keep_generators(), warnings.catch_warnings(action="ignore"):
            ends = _follow_inputs(fx.Tracer().trace(copy_module(model)), layers)
    except Exception:  # noqa: BLE001 - whatever the model's code raises for a symbolic input
        ends = _guess_ends(layers)
    first = [name for name in ends.first if not isinstance(layers[name], _EMBEDDINGS)]
    return ends._replace(first=first)


def is_weighted(layer: nn.Module) -> bool:
    """Return whether a layer has its own weights or batch statistics."""
    return isinstance(layer, nn.BatchNorm1d) or any(True for _ in layer.parameters(recurse=False))


def _follow_inputs(graph: fx.Graph, layers: dict[str, nn.Module]) -> Ends:
    raw: set[fx.Node] = set()
    learned: set[fx.Node] = set()
    gets_raw: dict[str, bool] = {}  # in every call, in the order of the first calls
    for node in graph.nodes:
        has_raw = any(source in raw for source in node.all_input_nodes)
        has_learned = any(source in learned for source in node.all_input_nodes)
        if node.op == "placeholder":
            raw.add(node)
        elif _uses_weights(node, layers):
            learned.add(node)
            if node.op == "call_module" and node.target in layers:
                gets_raw[str(node.target)] = has_raw and gets_raw.get(str(node.target), True)
        elif has_raw and (node.target in _JOINS or not has_learned):
            raw.add(node)
        elif has_learned:
            learned.add(node)
    if not gets_raw:  # the model is itself a layer
        return _guess_ends(layers)
    first = [name for name, is_first in gets_raw.items() if is_first]
    output = _skip_reshapes(graph.output_node().args[0])
    is_joined = isinstance(output, fx.Node) and output.op != "call_module"
    return Ends(first, list(gets_raw)[-1], _measure_linear_width(output, layers) if is_joined else 0)


def _skip_reshapes(node: Any) -> Any:
    while isinstance(node, fx.Node) and node.op in ("call_method", "call_function") and node.target in _RESHAPES:
        node = node.args[0]
    return node


def _measure_linear_width(node: Any, layers: dict[str, nn.Module]) -> int:
    """Return the width of a value that consists only of the outputs of linear layers; 0 for any other."""
    node = _skip_reshapes(node)
    if not isinstance(node, fx.Node):
        return 0
    layer = layers.get(str(node.target)) if node.op == "call_module" else None
    if isinstance(layer, nn.Linear):
        return layer.out_features
    if node.target in _SUMS:
        return min(_measure_linear_width(part, layers) for part in node.args)
    if node.target in _JOINS and isinstance(node.args[0], list | tuple):
        widths = [_measure_linear_width(part, layers) for part in node.args[0]]
        return sum(widths) if all(widths) else 0
    return 0


def _uses_weights(node: fx.Node, layers: dict[str, nn.Module]) -> bool:
    """Return whether a node reads a weight, or calls a module that has one, perhaps in a child."""
    target = str(node.target)
    if node.op == "get_attr":
        owner, _, attribute = target.rpartition(".")
        return owner in layers and attribute in dict(layers[owner].named_parameters(recurse=False))
    return node.op == "call_module" and any(f"{name}.".startswith(f"{target}.") for name in layers)


def _guess_ends(layers: dict[str, nn.Module]) -> Ends:
    names = [name for name, layer in layers.items() if not isinstance(layer, _EMBEDDINGS)]
    return Ends(names[:1], last=next(reversed(names), None))
