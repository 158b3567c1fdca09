"""Reads the weights from which a federation starts: a safetensors file, a NumPy archive or a PEFT adapter."""

from io import BytesIO
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.exchange.errors import InvalidTensorFile, TaskError
from fedbucket.exchange.model_file import PERSONALIZED
from fedbucket.exchange.public import BASE
from fedbucket.exchange.weights import layout

_ZIPS = (b"PK\x03\x04", b"PK\x05\x06")  # how a zip begins, and with it what NumPy and PyTorch save; an empty one last
_ONE_ARRAY, _OLD_CHECKPOINT = b"\x93NUMPY", b"\x80\x02\x8a\x0a"  # a .npy, and a .pt of before PyTorch 1.6
_CONVERT = (
    'convert it to safetensors with python -c "import torch, safetensors.torch as s; '
    "s.save_file(torch.load('FILE.pt', weights_only=True), 'weights.safetensors')\", which executes no code from the "
    "file"
)
_WIDEST = 8  # bytes of a number


def given_weights(path: Path) -> dict[str, NDArray[Any]]:
    """Return the weights in the file at `path`, a tied one under each name that the file's metadata tell.

    Of an archive of NumPy's (.npz) the names are those in it. `numpy.savez` numbers arrays without names: arr_0, arr_1.

    Raises:
        InvalidTensorFile: the file is of neither kind, or damaged, or nothing in it can be trained.
    """
    try:
        weights, metadata = read_weight_file(path)
    except InvalidTensorFile as error:
        raise InvalidTensorFile(f"{path}: expected a safetensors file to start from: {error}") from error
    if PERSONALIZED in metadata:
        raise InvalidTensorFile(
            f"{path}: is a personalised model, which is not covered by differential privacy, and all parties can read "
            "model 0: start from the global model"
        )
    if unfit := [name for name, tensor in sorted(weights.items()) if not np.isfinite(tensor).all()]:
        raise InvalidTensorFile(f"{path}: expected finite weights to start from, got NaN or infinity in {unfit}")
    if not layout.count_floating(weights):
        kinds = {name: f"{each.dtype}{'' if each.size else ', empty'}" for name, each in sorted(weights.items())}
        held = ", ".join(f"{name} ({kind})" for name, kind in kinds.items()) or "no tensor at all"
        raise InvalidTensorFile(f"{path}: expected floating-point weights to train, got {held}")
    return weights


def read_weight_file(path: Path) -> tuple[dict[str, NDArray[Any]], dict[str, str]]:
    """Return the tensors and the metadata of a safetensors or .npz file; raises InvalidTensorFile."""
    data = path.read_bytes()
    if data.startswith(_ONE_ARRAY):
        raise InvalidTensorFile("this is one array without a name: save named arrays with numpy.savez")
    if data.startswith(_OLD_CHECKPOINT):
        raise InvalidTensorFile(f"this is a PyTorch checkpoint, which can hold code: {_CONVERT}")
    if data.startswith(_ZIPS):
        return _archived(data), {}
    weights, metadata = layout.load(data), dict(layout.layout_of(data).metadata)
    if "federation" in metadata:  # a model of ours has all names, and a federation may be called "weight"
        return weights, metadata
    # safetensors.torch.save_model leaves out all names of a tied weight but one, and notes them: left out → kept.
    aliases = {name: weights[kept] for name, kept in metadata.items() if kept in weights and name not in weights}
    return weights | aliases, metadata


def _archived(data: bytes) -> dict[str, NDArray[Any]]:
    """Return the arrays of an archive of NumPy's; nothing in it is ever unpickled."""
    try:
        with np.load(BytesIO(data), allow_pickle=False) as archive:
            if any(name.endswith("data.pkl") for name in archive.files):
                raise InvalidTensorFile(f"this is a PyTorch checkpoint, which can hold code: {_CONVERT}")
            found = {name: np.asarray(archive[name]) for name in archive.files}
    except InvalidTensorFile:
        raise
    except Exception as error:  # of any kind: a damaged zip fails in zlib, in zipfile or in NumPy's tokenizer
        raise InvalidTensorFile(f"a zip file that is not a NumPy archive: {error}") from error
    if others := [name for name, each in found.items() if each.dtype.kind not in "biuf" or each.itemsize > _WIDEST]:
        raise InvalidTensorFile(
            f"expected numbers of at most 64 bits, got something else in {', '.join(others)}: remove those arrays"
        )
    return {name: each.astype(each.dtype.newbyteorder("="), copy=False) for name, each in found.items()}


def find_adapter(path: Path) -> Path | None:
    """Return the folder of a PEFT adapter, given that folder or its weight file; None for any other file."""
    return path if path.is_dir() else path.parent if path.name == "adapter_model.safetensors" else None


def refuse_other_base(given: Path, model: bytes) -> None:
    """Raise TaskError if the weights in the file at `given` were trained on another base than that of `model`."""
    expected, found = read_base(model), read_base(given.read_bytes())
    if found not in ({}, expected):
        raise TaskError(
            f"{given} was trained on another base: SHA-256 {found[BASE][:16]}…, the task's model() freezes "
            f"{expected.get(BASE, 'nothing')[:16]}…"
        )


def read_base(file: bytes) -> dict[str, str]:
    """Return what a weight file says of the weights that it lacks since they are frozen; empty if it lacks none."""
    if file.startswith(_ZIPS):
        return {}
    metadata = layout.layout_of(file).metadata
    return {BASE: metadata[BASE]} if BASE in metadata else {}
