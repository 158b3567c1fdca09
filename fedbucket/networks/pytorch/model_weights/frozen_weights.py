"""Identify and verify a model's *base*: its frozen weights.

The base is never uploaded. Each party has its own copy, and all copies must have the same digest.

A model with a frozen encoder and a small adapter sends only the adapter. The task's `model()` loads the encoder from a
file or a package.
"""

import logging
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import torch
from torch import Tensor
from torch.nn import Module

from fedbucket.networks.pytorch.model_weights.tensor_digests import checksum_of, digest_of, has_values
from fedbucket.networks.pytorch.user_task.keras_models import SEED_NAME
from fedbucket.networks.pytorch.user_task.task import Task
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.visible import escape_invisible
from fedbucket.protocol.weights import layout

log = logging.getLogger(__name__)

_digests: dict[tuple[object, ...], str] = {}  # of the bases that this process has checked, by their checksums


def list_frozen(module: Module) -> dict[str, Tensor]:
    """Return the parameters that are not trained. A parameter that several layers share appears under each name."""
    named = module.named_parameters(remove_duplicate=False)
    return {name: parameter.detach() for name, parameter in named if not parameter.requires_grad}


def base_of(task: Task, module: Module, other_seed: int) -> dict[str, Tensor]:
    """Return the frozen weights of `module` that are the same for every party.

    Randomly drawn frozen weights are excluded. They would differ between parties, so the global model contains them.

    Args:
        other_seed: any seed other than the one that `module` was built with.
    """
    weights = list_frozen(module)
    if not weights:
        return {}
    rebuilt = list_frozen(task.model(other_seed))
    base = {}
    for name, tensor in weights.items():
        if name in rebuilt and torch.equal(tensor, rebuilt[name]):
            base[name] = tensor
    return base


def without_spare_heads(base: Mapping[str, Tensor], module: Module) -> dict[str, Tensor]:
    """Return `base` without PEFT's frozen copies of the layers that it trains in full, such as a new, random head.

    The model uses the trained layer instead of such a copy.
    """
    prefixes = []
    for name, layer in module.named_modules():
        trained_copies = dict(layer.named_children()).get("modules_to_save")
        if trained_copies is not None and any(weight.requires_grad for weight in trained_copies.parameters()):
            prefixes.append(f"{name}.original_module.")
    return {name: tensor for name, tensor in base.items() if not name.startswith(tuple(prefixes))}


def check_base_digest(base: Mapping[str, Tensor], expected: str, where: Path | str) -> None:
    """Raise TaskError unless `base` has the `expected` digest. `where` names its origin in the message."""
    digest = _find_digest(base)
    if digest != expected:
        raise TaskError(
            f"{where} freezes different weights than the study started with: expected SHA-256 {expected[:16]}…, "
            f"got {digest[:16]}…; model() must load the same base everywhere: the same file, or version of its package"
            ". If a frozen layer is random, because the saved base lacks it, every party must call "
            "torch.manual_seed(0) before it builds the model"
        )


def _find_digest(base: Mapping[str, Tensor]) -> str:
    """Return `digest_of(base)`. It is computed again only if the much faster checksums show another base.

    They detect accidents, which suffices because the base comes from the site's own code, and never from the parent.
    """
    checksums = tuple((name, checksum_of(tensor)) for name, tensor in base.items())
    if checksums not in _digests:
        _digests[checksums] = digest_of(base)
    return _digests[checksums]


def require_model_without_base(task: Task, module: Module, model: bytes) -> None:
    """Raise TaskError if a global model would replace weights of the base.

    An honest global model contains none of the base. A parent that substituted its own encoder could make the adapter's
    gradients reveal rows, while the client believes that it uses its task's encoder.

    Args:
        module: a model of `task` from seed 0, before `model` is loaded into it.
        model: a weight file.
    """
    if list_frozen(module).keys().isdisjoint(layout.layout_of(model).tensors):
        return  # the file holds no frozen weight
    # The file may hold frozen weights that are randomly drawn, and so not in the base. An unchanged copy of a base
    # weight is harmless too.
    arrays = layout.load(model)
    base = {name: tensor for name, tensor in base_of(task, module, other_seed=1).items() if name in arrays}
    base = without_spare_heads(base, module)
    replaced_names = [name for name, tensor in base.items() if not has_values(tensor, arrays[name])]
    if replaced_names:
        raise TaskError(
            f"the global model has different values for {escape_invisible(replaced_names[0])}, which the task freezes: "
            f"expected only the trainable weights; nothing was learned. Contact the coordinator's operator"
        )


@contextmanager
def watch_frozen(task: Task, module: Module) -> Iterator[None]:
    """Check that the code in this context leaves the frozen weights unchanged.

    If the code adds a trainable weight, a warning is logged.

    Raises:
        TaskError: a weight that was frozen on entry has changed or has been removed.
    """
    # An embedding with max_norm rescales the rows that it looks up. It does so again in every round, so losing that
    # change is harmless, and its weight is not watched.
    rescaled = set()
    for name, layer in module.named_modules():
        if getattr(layer, "max_norm", None):
            rescaled.add(f"{name}.weight".lstrip("."))  # the root module's name is empty
    checksums = {}
    for name, tensor in list_frozen(module).items():
        is_random_state = name.endswith(SEED_NAME)  # Keras keeps it in frozen weights, which change at every draw
        if not is_random_state and name not in rescaled:
            checksums[name] = checksum_of(tensor)
    original_names = dict(module.named_parameters(remove_duplicate=False)).keys()

    yield

    parameters = dict(module.named_parameters(remove_duplicate=False))
    for name, checksum in checksums.items():
        if name not in parameters or checksum_of(parameters[name]) != checksum:
            raise TaskError(
                f"{task.path}: training changes the frozen weight {escape_invisible(name)} (requires_grad=False). "
                f"Frozen weights are not uploaded, so the change would be lost. To train it in any round, leave it "
                f"unfrozen in model(); otherwise make it a buffer with register_buffer(), or keep its layer in "
                f"evaluation mode"
            )
    added = [name for name, weight in parameters.items() if name not in original_names and weight.requires_grad]
    if added:
        log.warning(
            "%s: training added the weight %s, which model() lacks: it is not uploaded, and is lost after each round",
            task.path,
            escape_invisible(added[0]),
        )
