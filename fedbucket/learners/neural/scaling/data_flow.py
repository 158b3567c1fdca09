"""Find the layers that get a model's raw inputs, and the one that gives its output, without any example.

The coordinator does not know the inputs' shapes, so the model is traced symbolically. A model that branches on its
inputs cannot be traced, and its layers are then taken in the order of their declaration.
"""

import warnings
from typing import NamedTuple

import torch
from torch import fx, nn

from fedbucket.learners.neural.generators import keep_generators
from fedbucket.learners.neural.module_copies import copy_module

_JOINS = (torch.cat, torch.concat, torch.concatenate, torch.hstack, torch.column_stack, torch.stack)
_EMBEDDINGS = (nn.Embedding, nn.EmbeddingBag)


class Ends(NamedTuple):
    """The names of the layers with weights that get raw inputs, possibly beside learned ones, and of the last one."""

    first: list[str]
    last: str | None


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
    return Ends([name for name, is_first in gets_raw.items() if is_first], last=list(gets_raw)[-1])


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
