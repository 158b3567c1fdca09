"""Save and restore every tensor that a training loop needs to resume with bit-identical results."""

from collections.abc import Mapping
from typing import Any

import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn import Module

from fedbucket.client.checkpoints import Checkpoint, Checkpointer
from fedbucket.networks.pytorch.model_weights.weights import views_of
from fedbucket.networks.pytorch.optimizer import MASTER, LocalOptimizer


def tensors_of(module: Module) -> dict[str, Tensor]:
    """Return the trained parameters and all buffers, including those that weight files leave out."""
    trained = {name: parameter for name, parameter in module.named_parameters() if parameter.requires_grad}
    return {**trained, **dict(module.named_buffers())}


def snapshot(
    tensors: Mapping[str, Tensor], optimizer: LocalOptimizer | None, progress: Mapping[str, Any]
) -> Checkpoint:
    """Return a checkpoint of the tensors, the optimizer and torch's random state.

    It shares their memory, so it must be saved before the next step.

    Args:
        tensors: the tensors that training changes, by name.
        progress: the progress so far, such as the number of steps.
    """
    entries = {f"weights/{name}": tensor for name, tensor in tensors.items()}
    entries |= {f"random/{device_type}": state for device_type, state in _random_states(tensors).items()}
    if optimizer is not None:
        for index, state in optimizer.state.items():
            entries |= {f"optimizer/{index}/{name}": value for name, value in state.items()}
        entries |= {f"optimizer/{index}/{MASTER}": copy for index, copy in optimizer.masters.copies.items()}
    return Checkpoint(views_of(entries), progress)


def resume(
    checkpointer: Checkpointer, tensors: Mapping[str, Tensor], optimizer: LocalOptimizer | None
) -> Mapping[str, Any]:
    """Restore `tensors`, `optimizer` and torch's random state from the latest checkpoint.

    Returns:
        The checkpoint's progress. Without a checkpoint it is empty, and nothing is changed.
    """
    checkpoint = checkpointer.latest()
    if checkpoint is None:
        return {}
    entries = checkpoint.arrays
    with torch.no_grad():
        for name, tensor in tensors.items():
            tensor.copy_(_copy_to_tensor(entries[f"weights/{name}"]))
    if optimizer is not None:
        _resume_optimizer(optimizer, entries)
    for device_type in _random_states(tensors):
        if f"random/{device_type}" in entries:  # absent if the checkpoint was saved on another type of device
            _set_random_state(device_type, _copy_to_tensor(entries[f"random/{device_type}"]), tensors)
    return checkpoint.place  # the `progress` that was passed to `snapshot`


def _copy_to_tensor(array: NDArray[Any]) -> Tensor:
    return torch.from_numpy(array.copy())  # a checkpoint's arrays are read-only views of its file


def _resume_optimizer(optimizer: LocalOptimizer, entries: Mapping[str, NDArray[Any]]) -> None:
    for key, value in entries.items():
        if key.startswith("optimizer/"):
            _, index, name = key.split("/")
            optimizer.restore_entry(int(index), name, _copy_to_tensor(value))


def _device(tensors: Mapping[str, Tensor]) -> torch.device:
    return next(iter(tensors.values())).device


def _random_states(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    states = {"cpu": torch.get_rng_state()}
    device = _device(tensors)
    match device.type:
        case "cuda":
            states["cuda"] = torch.cuda.get_rng_state(device)
        case "mps":
            states["mps"] = torch.mps.get_rng_state()
    return states


def _set_random_state(device_type: str, state: Tensor, tensors: Mapping[str, Tensor]) -> None:
    match device_type:
        case "cpu":
            torch.set_rng_state(state)
        case "cuda":
            torch.cuda.set_rng_state(state, _device(tensors))
        case "mps":
            torch.mps.set_rng_state(state)
