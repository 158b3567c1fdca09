"""Recompute a study's models from its bucket with NumPy alone, as docs/specification/format.md specifies the mean.

    python examples/recompute_models.py runs/NAME/buckets/parent NAME

The study must be unpruned and outside a consortium. It must use `fedavg` with `weights = "examples"`, without sampling
of sites, secure aggregation or frozen weights. `fedbucket verify` checks any study.
"""

import json
import sys
from math import prod
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

DTYPES = {"F64": "<f8", "F32": "<f4", "F16": "<f2", "BF16": "<u2", "BOOL": "?"}
DTYPES |= {f"{kind.upper()}{8 * size}": f"<{kind}{size}" for kind in "iu" for size in (1, 2, 4, 8)}
FLOATING = ("F64", "F32", "F16", "BF16")


class Tensor(NamedTuple):
    """One tensor of a weight file."""

    dtype: str
    shape: list[int]
    data: bytes


def read_tensors(path: Path) -> dict[str, Tensor]:
    """Return the tensors of a safetensors file, by name."""
    content = path.read_bytes()
    header_end = 8 + int.from_bytes(content[:8], "little")
    header = json.loads(content[8:header_end])
    header.pop("__metadata__", None)
    body = content[header_end:]
    tensors = {}
    for name, entry in header.items():
        begin, end = entry["data_offsets"]
        tensors[name] = Tensor(entry["dtype"], entry["shape"], body[begin:end])
    return tensors


def decode_values(tensor: Tensor) -> NDArray[np.float64]:
    """Return a floating tensor's values as a flat array."""
    values = np.frombuffer(tensor.data, DTYPES[tensor.dtype])
    if tensor.dtype == "BF16":
        values = (values.astype("<u4") << 16).view("<f4")
    return values.astype(np.float64)


def encode_values(values: NDArray[np.float64], dtype: str) -> bytes:
    """Round values to a dtype, with ties to even, and return their bytes."""
    if dtype != "BF16":
        return values.astype(DTYPES[dtype]).tobytes()
    bits = values.astype("<f4").view("<u4")
    last_kept_bit = (bits >> 16) & 1
    rounded: NDArray[np.uint32] = (bits + 0x7FFF + last_kept_bit) >> 16
    return rounded.astype("<u2").tobytes()


def encode_model(tensors: dict[str, Tensor], metadata: dict[str, str]) -> bytes:
    """Return a weight file in the canonical layout."""

    def widest_first(name: str) -> tuple[int, str]:
        return -np.dtype(DTYPES[tensors[name].dtype]).itemsize, name

    header: dict[str, Any] = {"__metadata__": dict(sorted(metadata.items()))}
    body = bytearray()
    for name in sorted(tensors, key=widest_first):
        dtype, shape, data = tensors[name]
        header[name] = {"dtype": dtype, "shape": shape, "data_offsets": [len(body), len(body) + len(data)]}
        body += data
    text = json.dumps(header, separators=(",", ":"), ensure_ascii=False).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text + body


def compute_next_model(bucket: Path, study: str, round_: int) -> bytes:
    """Return the file of the model that a round must produce."""
    records = bucket / study / "rounds" / f"{round_:06d}"
    members = json.loads((records / "cohort.json").read_bytes())["members"]
    updates = [read_tensors(bucket / member["key"]) for member in members]
    sizes = [member["num_examples"] for member in members]

    model = read_tensors(bucket / study / "public" / "models" / f"{round_:06d}.safetensors")
    for name, (dtype, shape, _) in model.items():
        if dtype not in FLOATING or not members:
            continue
        total = np.zeros(prod(shape))
        for update, size in zip(updates, sizes, strict=True):
            total += decode_values(update[name]) * float(size)
        model[name] = Tensor(dtype, shape, encode_values(total / float(sum(sizes)), dtype))

    metadata = {"federation": study, "round": str(round_ + 1)}
    finished = json.loads((records / "summary.json").read_bytes())["finished"]
    if finished:
        metadata["final"] = finished
    return encode_model(model, metadata)


def main(bucket: Path, study: str) -> None:
    """Print each model that matches, and exit with 1 at the first that does not."""
    folder = bucket / study / "public" / "models"
    computed_models = sorted(folder.glob("*.safetensors"))[1:]
    if not computed_models:
        sys.exit(f"{folder} has no model of a completed round: check the bucket's folder and the study's name")
    for round_, path in enumerate(computed_models):
        if compute_next_model(bucket, study, round_) != path.read_bytes():
            sys.exit(f"{path.name} differs from the mean of its round's updates")
        print(path.name, "good")


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    main(Path(sys.argv[1]), sys.argv[2])
