"""Read the weights from which a federation starts: a safetensors file, a NumPy archive or a PEFT adapter.

A model's *base* is the weights that its task freezes. A weight file records only their digest.
"""

from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.networks.tasks.weight_file import ZIP_STARTS, open_weight_file
from fedbucket.protocol.errors import InvalidTensorFile, TaskError
from fedbucket.protocol.model_file import PERSONALIZED
from fedbucket.protocol.public import BASE
from fedbucket.protocol.weights import layout

_SHOWN_DIGITS = 16  # how much of a digest a message shows


def given_weights(path: Path) -> dict[str, NDArray[Any]]:
    """Return the weights in the file at `path`. A tied weight appears under each name that the metadata list.

    Arrays keep their names in a NumPy archive (.npz). `numpy.savez` calls unnamed arrays arr_0, arr_1 and so on.

    Raises:
        InvalidTensorFile: the file is neither safetensors nor .npz, is damaged, or has no trainable weights.
    """
    try:
        weights, metadata = read_weight_file(path)
    except InvalidTensorFile as error:
        raise InvalidTensorFile(f"{path}: expected a safetensors file to start from: {error}") from error
    if PERSONALIZED in metadata:
        raise InvalidTensorFile(
            f"{path}: is a personalised model, which is not covered by differential privacy, and all parties can read "
            "a study's initial model: start from the global model"
        )
    non_finite = [name for name, tensor in sorted(weights.items()) if not np.isfinite(tensor).all()]
    if non_finite:
        raise InvalidTensorFile(f"{path}: expected finite weights to start from, got NaN or infinity in {non_finite}")
    if not layout.count_floating(weights):
        raise InvalidTensorFile(f"{path}: expected floating-point weights to train, got {_describe_tensors(weights)}")
    return weights


def _describe_tensors(weights: dict[str, NDArray[Any]]) -> str:
    descriptions = []
    for name, tensor in sorted(weights.items()):
        emptiness = "" if tensor.size else ", empty"
        descriptions.append(f"{name} ({tensor.dtype}{emptiness})")
    return ", ".join(descriptions) or "no tensor at all"


def read_weight_file(path: Path) -> tuple[dict[str, NDArray[Any]], dict[str, str]]:
    """Return the tensors and the metadata of a safetensors or .npz file; raises InvalidTensorFile."""
    with open_weight_file(path) as file:
        weights = dict(file)
    for name, stored_name in file.tied.items():
        weights[name] = weights[stored_name]  # sharing one array marks the tie
    return weights, file.metadata


def find_adapter(path: Path) -> Path | None:
    """Return the folder of a PEFT adapter, given that folder or its weight file; None for any other file."""
    if path.is_dir():
        return path
    if path.name == "adapter_model.safetensors":
        return path.parent
    return None


def require_same_base(given: Path, model: bytes) -> None:
    """Raise TaskError if the weight file `given` and the weight file `model` record different frozen weights."""
    expected = read_base(model)
    actual = read_base(given.read_bytes())
    if actual and actual != expected:  # a file that records no base cannot be checked
        given_digest = actual[BASE][:_SHOWN_DIGITS]
        task_digest = expected.get(BASE, "nothing")[:_SHOWN_DIGITS]
        raise TaskError(
            f"{given} was trained on another base: SHA-256 {given_digest}…, the task's model() freezes {task_digest}…"
        )


def read_base(file: bytes) -> dict[str, str]:
    """Return the metadata entry with the digest of a file's frozen base; empty if the model has no base."""
    return read_metadata(file, BASE)


def read_metadata(file: bytes, *names: str) -> dict[str, str]:
    """Return those of the named metadata entries that a file of weights has."""
    if file.startswith(ZIP_STARTS):  # a NumPy archive, which has no metadata
        return {}
    metadata = layout.layout_of(file).metadata
    return {name: metadata[name] for name in names if name in metadata}
