"""Walk the autograd graph behind some tensors, to see which weights they derive from."""

from collections.abc import Iterable

from torch import Tensor
from torch.autograd.graph import Node


def list_graph_nodes(tensors: Iterable[Tensor]) -> set[Node]:
    """Return every node that a backward pass from these tensors would reach."""
    nodes: set[Node] = set()
    pending = [tensor.grad_fn for tensor in tensors]
    while pending:
        node = pending.pop()
        if node is not None and node not in nodes:
            nodes.add(node)
            pending += [earlier for earlier, _ in node.next_functions]
    return nodes
