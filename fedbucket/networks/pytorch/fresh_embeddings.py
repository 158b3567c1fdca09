"""Shrink the embeddings that were drawn at random, so that private training can learn them."""

from collections.abc import Collection

import torch
from torch import Tensor, nn

from fedbucket.networks.pytorch.scaling.untrained import is_standard_normal, is_untrained
from fedbucket.networks.pytorch.task import Task
from fedbucket.networks.pytorch.torch_internals import count_writes
from fedbucket.networks.tasks.embeddings import SHRINK_FACTOR

_LARGE_SD = 0.5  # PyTorch's default is 1
_MIN_REDRAWN_DISTANCE = 0.7  # relative to a table's norm; two independent draws are √2 apart


def shrink_fresh_embeddings(task: Task, module: nn.Module, other_seed: int, known_fresh: Collection[str] = ()) -> None:
    """Shrink, in place, each large trained embedding that another seed draws entirely differently.

    Args:
        known_fresh: the result of `list_default_embeddings`, if the task only copies a module, which no seed changes.
    """
    large = _find_large_embeddings(module)
    if not large:
        return
    rebuilt = task.model(other_seed)
    with torch.no_grad():
        for name, weight in large.items():
            if name in known_fresh or _is_redrawn(weight, rebuilt.get_parameter(name)):
                weight.mul_(SHRINK_FACTOR)


def list_default_embeddings(module: nn.Module) -> list[str]:
    """Return the weights of the embeddings that PyTorch has initialised, in a user's own, untrained module.

    Briefly trained vectors can have the distribution of new ones. But PyTorch initialises a weight in place, and never
    writes to one from `from_pretrained`. In a copy of a module, no weight has been written to.
    """
    large = _find_large_embeddings(module)
    if not large or not is_untrained(module):
        return []
    is_copy = not any(map(count_writes, module.parameters()))
    initialised = [name for name, weight in large.items() if is_copy or count_writes(weight)]
    return [name for name in initialised if is_standard_normal(large[name])]


def _find_large_embeddings(module: nn.Module) -> dict[str, Tensor]:
    large = {}  # by identity, because layers may share their weight
    for name, layer in module.named_modules():
        if isinstance(layer, nn.Embedding | nn.EmbeddingBag) and _is_large_and_trained(layer.weight):
            large[id(layer.weight)] = f"{name}.weight".lstrip(".")  # the root module's name is empty
    return {name: module.get_parameter(name) for name in large.values()}


def _is_large_and_trained(weight: Tensor) -> bool:
    if not isinstance(weight, nn.Parameter) or not weight.requires_grad:
        return False
    return bool(weight.detach().float().square().mean() > _LARGE_SD**2)


def _is_redrawn(table: Tensor, other: Tensor) -> bool:
    """Return whether two tables are unrelated. Pretrained vectors with added rows or added noise are related."""
    is_given = (table == other) & (table != 0)  # a padding row is 0 with every seed
    if is_given.all(dim=1).any() or is_given.all(dim=0).any():
        return False
    return bool((table - other).float().norm() > _MIN_REDRAWN_DISTANCE * table.float().norm())
