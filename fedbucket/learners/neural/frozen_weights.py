"""The base: the weights that a task freezes. They do not travel: each party has them, and all hold the same digest.

A model with a frozen encoder and a small adapter sends the adapter alone. The task's `model()` brings the encoder, from
a file or from a package.
"""

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import torch
from torch import Tensor
from torch.nn import Module

from fedbucket.learners.neural.keras_models import SEED_NAME
from fedbucket.learners.neural.task import Task
from fedbucket.learners.neural.tensor_digests import checksum_of, has_values
from fedbucket.learners.neural.tensor_digests import digest_of as digest_of
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.visible import visible
from fedbucket.protocol.weights import layout

log = logging.getLogger(__name__)


def frozen(module: Module) -> dict[str, Tensor]:
    """Return the parameters that are not trained, under each of their names."""
    named = module.named_parameters(remove_duplicate=False)
    return {name: parameter.detach() for name, parameter in named if not parameter.requires_grad}


def base_of(task: Task, module: Module, other_seed: int) -> dict[str, Tensor]:
    """Return the frozen weights of `module` that the task gives to everybody.

    Frozen weights that are drawn at random are not among them: each party would have its own, so they travel.

    Args:
        other_seed: another than that of `module`.
    """
    found = frozen(module)
    if not found:
        return {}
    again = frozen(task.model(other_seed))
    return {name: tensor for name, tensor in found.items() if name in again and torch.equal(tensor, again[name])}


def refuse_other_base(base: Mapping[str, Tensor], expected: str, where: Path | str) -> None:
    """Raise TaskError unless `base`, of what is at `where`, has the digest that the global model names."""
    found = digest_of(base)
    if found != expected:
        raise TaskError(
            f"{where} freezes different weights than the federation started with: expected SHA-256 {expected[:16]}…, "
            f"got {found[:16]}…; model() must load the same base everywhere: the same file, or version of its package"
        )


def refuse_replaced_base(task: Task, module: Module, model: bytes) -> None:
    """Raise TaskError if a global model brings weights of its own in the place of the base.

    An honest one has none of the base. A parent that adds an encoder of its own could make the gradients of the adapter
    above it spell out rows, on a client that trusts the encoder of its own task.

    Args:
        module: a model of `task` from seed 0, before `model` is loaded into it.
        model: a weight file.
    """
    if frozen(module).keys().isdisjoint(layout.layout_of(model).tensors):
        return
    given = layout.load(model)
    base = {name: tensor for name, tensor in base_of(task, module, other_seed=1).items() if name in given}
    others = [name for name, own in base.items() if not has_values(own, given[name])]
    if others:
        raise TaskError(
            f"the global model has different values for {visible(others[0])}, which the task freezes: expected only "
            "the trainable weights; nothing was learned. Contact the parent's operator"
        )


@contextmanager
def watch_frozen(task: Task, module: Module) -> Iterator[None]:
    """Raise TaskError if a weight that is frozen now has another value after the context; warn of a new weight."""
    # An embedding with max_norm rescales the rows that it looks up, in every round alike: nothing is lost.
    rescaled = {f"{name}.weight".lstrip(".") for name, layer in module.named_modules() if getattr(layer, "max_norm", 0)}
    watched = {name: tensor for name, tensor in frozen(module).items() if not name.endswith(SEED_NAME)}
    before = {name: checksum_of(tensor) for name, tensor in watched.items() if name not in rescaled}
    names = dict(module.named_parameters(remove_duplicate=False)).keys()
    yield
    after = dict(module.named_parameters(remove_duplicate=False))
    for name, old in before.items():
        if name not in after or checksum_of(after[name]) != old:
            raise TaskError(
                f"{task.path}: training changes the frozen weight {visible(name)} (requires_grad=False). Frozen "
                "weights are not uploaded, so the change would be lost. To train it in any round, leave it unfrozen in "
                "model(); otherwise make it a buffer with register_buffer(), or keep its layer in evaluation mode"
            )
    added = [name for name, each in after.items() if name not in names and each.requires_grad]
    if added:
        log.warning(
            "%s: training added the weight %s, which model() lacks: it is not uploaded, and is lost after each round",
            task.path,
            visible(added[0]),
        )
