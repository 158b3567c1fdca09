"""Ask `find_pretrained` about a module, and shrink its untrained embeddings, so that training can learn them."""

from collections.abc import Collection, Iterable

import torch
from torch import Tensor, nn

from fedbucket.networks.pytorch.torch_internals import count_writes
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.networks.tasks.embeddings import SHRINK_FACTOR
from fedbucket.networks.tasks.pretrained import LARGE_TABLE_SIZE, find_pretrained
from fedbucket.protocol.settings.strategy import Pretrained

_MIN_REDRAWN_DISTANCE = 0.7  # relative to a table's norm; two independent draws are √2 apart


def list_pretrained(
    tensors: Iterable[tuple[str, Tensor]], choice: Pretrained = None, *, is_wary: bool = False
) -> list[str]:
    """Return `find_pretrained` of these named tensors."""
    floating = {name: tensor for name, tensor in tensors if tensor.is_floating_point()}
    arrays = {name: tensor.detach().cpu().float().numpy() for name, tensor in floating.items()}
    frozen = [name for name in floating if not floating[name].requires_grad]
    return find_pretrained(arrays, choice, frozen=frozen, is_wary=is_wary)


def is_untrained(model: nn.Module, choice: Pretrained) -> bool:
    """Return whether a study may change the units of a model's inputs and outputs. An embedding has none."""
    if choice is not False and not all(weight.requires_grad for weight in model.parameters()):
        return False
    return set(list_pretrained(model.named_parameters(), choice, is_wary=True)) <= _list_embeddings(model).keys()


def shrink_fresh_embeddings(
    task: Task, module: nn.Module, other_seed: int, choice: Pretrained, drawn: Collection[str] = ()
) -> None:
    """Shrink, in place, each large trained embedding that is not pretrained.

    Trained vectors can look random. So without a `choice`, a table must also be known to come from a random draw.

    Args:
        drawn: the result of `list_drawn_embeddings`, if the task only copies a module, which no seed changes.
    """
    large = {name: weight for name, weight in _list_embeddings(module).items() if _is_large_and_trained(weight)}
    if choice is None or choice == ():
        rebuilt = task.model(other_seed) if large else module
        fresh = {name for name in large if name in drawn or _is_redrawn(large[name], rebuilt.get_parameter(name))}
    else:
        pretrained = list_pretrained(module.named_parameters(remove_duplicate=False), choice)
        kept = {module.get_parameter(name) for name in pretrained}  # under any of a shared weight's names
        fresh = {name for name, weight in large.items() if weight not in kept}
    for name in fresh:
        large[name].detach().mul_(SHRINK_FACTOR)


def list_drawn_embeddings(module: nn.Module) -> list[str]:
    """Return the weights of the embeddings that PyTorch has initialised, in a user's own, untrained module.

    PyTorch initialises a weight in place, and never writes to one from `from_pretrained`. In a copy of a module, no
    weight has been written to.
    """
    tables = _list_embeddings(module)
    if not tables or not is_untrained(module, None):
        return []
    is_copy = not any(map(count_writes, module.parameters()))
    pretrained = list_pretrained(tables.items())
    return [name for name, weight in tables.items() if name not in pretrained and (is_copy or count_writes(weight))]


def _list_embeddings(module: nn.Module) -> dict[str, Tensor]:
    """Return the embeddings' weights, each under its first name."""
    weights = {layer.weight for layer in module.modules() if isinstance(layer, nn.Embedding | nn.EmbeddingBag)}
    return {name: weight for name, weight in module.named_parameters() if weight in weights}


def _is_large_and_trained(weight: Tensor) -> bool:
    return weight.requires_grad and bool(weight.detach().float().square().mean() > LARGE_TABLE_SIZE**2)


@torch.no_grad()
def _is_redrawn(table: Tensor, other: Tensor) -> bool:
    """Return whether two tables are unrelated. Pretrained vectors with added rows or added noise are related."""
    is_given = (table == other) & (table != 0)  # a padding row is 0 with every seed
    if is_given.all(dim=1).any() or is_given.all(dim=0).any():
        return False
    return bool((table - other).float().norm() > _MIN_REDRAWN_DISTANCE * table.float().norm())
