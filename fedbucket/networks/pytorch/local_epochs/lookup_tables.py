"""Find the embedding tables that keep the plain mean under `train.moment_weights`.

With moment weights, a token that only one site has seen takes that site's whole step, so rare tokens are learned by
heart. A table that is also the output layer needs the moment weights all the same: otherwise the other sites outvote a
word that only one site uses.
"""

from collections.abc import Iterable, Sized
from contextlib import ExitStack
from typing import Any, cast

import torch
from torch import Tensor, nn
from torch.autograd.graph import Node, get_gradient_edge
from torch.utils.data import Dataset

from fedbucket.networks.pytorch.data.collation import collate_examples, compute_loss
from fedbucket.networks.pytorch.model_weights.autograd_graph import list_graph_nodes
from fedbucket.networks.pytorch.user_task.loss_state import restores_loss
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError

_TRIAL_ROWS = 2  # a model may squeeze its batch


def find_lookup_tables(task: Task, module: nn.Module, dataset: Dataset[Any], device: str) -> set[str]:
    """Return all names of the trained embedding weights that the model uses only to look up rows."""
    embeddings = []
    other_weights: set[Tensor] = set()
    for layer in module.to(device).modules():
        if isinstance(layer, nn.Embedding | nn.EmbeddingBag):
            embeddings.append(layer)
        else:
            other_weights.update(layer.parameters(recurse=False))
    tables = {layer.weight for layer in embeddings if layer.weight.requires_grad} - other_weights
    if not tables:
        return set()

    # A model can also tie a table inside `forward`, as in `hidden @ table.weight.T`.
    other_uses = _trace_without_lookups(task, module, dataset, device, embeddings)
    tables = {table for table in tables if get_gradient_edge(table).node not in other_uses}
    return {name for name, weight in module.named_parameters(remove_duplicate=False) if weight in tables}


@restores_loss
def _trace_without_lookups(
    task: Task, module: nn.Module, dataset: Dataset[Any], device: str, embeddings: Iterable[nn.Module]
) -> set[Node]:
    """Return the nodes of a trial batch's autograd graph, in which the embeddings' outputs are constants."""
    examples = len(cast(Sized, dataset))
    try:
        with task.blamed("training"), ExitStack() as hooks, torch.enable_grad():
            for layer in embeddings:
                hooks.enter_context(layer.register_forward_hook(_detach_output))
            parts = collate_examples(task, [dataset[row % examples] for row in range(_TRIAL_ROWS)])
            loss = compute_loss(task, module.eval(), parts, device)
    except TaskError:  # such a model may still train, and otherwise training reports the error
        return set()
    return list_graph_nodes([loss])


def _detach_output(_layer: nn.Module, _inputs: Any, output: Any) -> Any:
    return output.detach() if isinstance(output, Tensor) else output  # a subclass may return anything
