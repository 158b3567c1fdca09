"""Between a training loop in torch and its checkpoints: every tensor that is needed to go on to the same bytes."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor
from torch.nn import Module

from fedbucket.client.checkpoints import Checkpoint, Checkpointer
from fedbucket.learners.neural.optimizer import LocalOptimizer
from fedbucket.learners.neural.weights import arrays_of


def tensors_of(module: Module) -> dict[str, Tensor]:
    """Return what training may change: trained parameters and all buffers, also those that weight files leave out."""
    trained = {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}
    return {**trained, **dict(module.named_buffers())}


def snapshot(tensors: Mapping[str, Tensor], optimizer: LocalOptimizer | None, place: Mapping[str, Any]) -> Checkpoint:
    """Return where training stands.

    Args:
        tensors: what it changes, by name.
        optimizer: whose state goes with them.
        place: how far it has come.
    """
    found = {f"weights/{name}": tensor for name, tensor in tensors.items()}
    found |= {f"random/{kind}": state for kind, state in _random_states(tensors).items()}
    if optimizer is not None:
        for index, state in optimizer.state.items():
            found |= {f"optimizer/{index}/{name}": value for name, value in state.items()}
    return Checkpoint(arrays_of(found), place)


def resume(saves: Checkpointer, tensors: Mapping[str, Tensor], optimizer: LocalOptimizer | None) -> Mapping[str, Any]:
    """Put `tensors`, `optimizer` and torch's random numbers back where training was left off.

    Returns:
        How far training had come; empty if there is no checkpoint, and then nothing is changed.
    """
    checkpoint = saves.latest()
    if checkpoint is None:
        return {}
    found = {name: torch.from_numpy(array.copy()) for name, array in checkpoint.arrays.items()}
    with torch.no_grad():
        for name, tensor in tensors.items():
            tensor.copy_(found[f"weights/{name}"])
    if optimizer is not None:
        _resume_optimizer(optimizer, found)
    for kind in _random_states(tensors):
        if f"random/{kind}" in found:  # otherwise it was saved where there is no such device
            _set_random_state(kind, found[f"random/{kind}"], tensors)
    return checkpoint.place


def _resume_optimizer(optimizer: LocalOptimizer, found: Mapping[str, Tensor]) -> None:
    for key, value in found.items():
        if key.startswith("optimizer/"):
            _, index, name = key.split("/")
            optimizer.remember(int(index), name, value)


def _device(tensors: Mapping[str, Tensor]) -> torch.device:
    return next(iter(tensors.values())).device


def _random_states(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    states = {"cpu": torch.get_rng_state()}
    match (device := _device(tensors)).type:
        case "cuda":
            states["cuda"] = torch.cuda.get_rng_state(device)
        case "mps":
            states["mps"] = torch.mps.get_rng_state()
    return states


def _set_random_state(kind: str, state: Tensor, tensors: Mapping[str, Tensor]) -> None:
    match kind:
        case "cpu":
            torch.set_rng_state(state)
        case "cuda":
            torch.cuda.set_rng_state(state, _device(tensors))
        case "mps":
            torch.mps.set_rng_state(state)
