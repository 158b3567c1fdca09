"""Reading weight files in stripes: any tensor order and dtype, a pinned version, and few requests.

A stripe is a run of consecutive elements that are read together. It has one piece for each tensor that it overlaps.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from fedbucket.protocol.errors import InvalidTensorFile, NotFound, StoreError, VersionMismatch
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.protocol.weights import layout
from fedbucket.protocol.weights.file import Piece, WeightFile, digest, open_weights, read_all, stripes
from fedbucket.protocol.weights.layout import Tensor


class RecordingStore(MemoryStore):
    """A store that records the requested ranges."""

    def __init__(self) -> None:
        super().__init__(clock=lambda: 0.0)
        self.ranges: list[tuple[int, int]] = []

    def read_into(self, key: str, offset: int, buffer: memoryview, version: str | None = None) -> None:
        assert version is not None, "every read is pinned"
        self.ranges.append((offset, len(buffer)))
        super().read_into(key, offset, buffer, version)


VALUES = {
    "layer1.weight": np.arange(35.0).reshape(5, 7),
    "layer1.bias": -np.arange(5.0),
    "empty": np.zeros((0, 3)),
    "scale": np.array(0.5),
    "layer2.weight": np.arange(12.0).reshape(2, 6) / 4,
}


def file_bytes(dtypes: Mapping[str, str], order: list[str] | None = None) -> bytes:
    """Return a safetensors file of VALUES with these dtypes, and with the tensors' data stored in any given `order`."""
    entries = {}
    parts = []
    offset = 0
    for name in order or list(VALUES):
        data = layout.encode(dtypes[name], VALUES[name].ravel()).tobytes()
        entries[name] = {
            "dtype": dtypes[name],
            "shape": list(VALUES[name].shape),
            "data_offsets": [offset, offset + len(data)],
        }
        offset += len(data)
        parts.append(data)
    header = json.dumps(entries).encode()
    return len(header).to_bytes(8, "little") + header + b"".join(parts)


def open_bytes(data: bytes) -> tuple[RecordingStore, WeightFile]:
    store = RecordingStore()
    store.create("w", data)
    file = open_weights(store, "w")
    store.ranges.clear()
    return store, file


def values_of(pieces: list[Piece]) -> np.ndarray[Any, Any]:
    piece_values = []
    for piece in pieces:
        flat_tensor = VALUES[piece.name].ravel()
        end = piece.start + piece.count
        piece_values.append(flat_tensor[piece.start : end])
    return np.concatenate(piece_values)


shapes = st.lists(st.lists(st.integers(0, 6), max_size=3).map(tuple), max_size=6)


@given(shapes, st.integers(1, 50))
def test_stripes_hold_every_element_once_and_in_order(shapes: list[tuple[int, ...]], elements: int) -> None:
    tensors = [Tensor(f"t{number}", "F32", shape, begin=0, end=0) for number, shape in enumerate(shapes)]
    all_stripes = list(stripes(tensors, elements))
    pieces = [piece for stripe in all_stripes for piece in stripe]
    striped_elements = []
    for piece in pieces:
        positions = range(piece.start, piece.start + piece.count)
        striped_elements += [(piece.name, position) for position in positions]
    all_elements = [(tensor.name, i) for tensor in tensors for i in range(tensor.count)]
    assert striped_elements == all_elements
    sizes = [sum(piece.count for piece in stripe) for stripe in all_stripes]
    assert all(size == elements for size in sizes[:-1])
    assert all(0 < size <= elements for size in sizes)
    assert all(piece.count > 0 for piece in pieces)


ORDERS = [list(VALUES), list(reversed(VALUES)), sorted(VALUES)]
MIXED = dict(zip(VALUES, ["F64", "BF16", "F32", "F16", "F32"], strict=True))


@pytest.mark.parametrize("elements", [1, 7, 20, 1000])
@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("dtypes", [dict.fromkeys(VALUES, dtype) for dtype in ("F64", "F32", "F16", "BF16")] + [MIXED])
def test_files_of_any_order_and_dtype_are_read_in_step(dtypes: dict[str, str], order: list[str], elements: int) -> None:
    _, model = open_bytes(file_bytes(dict.fromkeys(VALUES, "F32")))
    _, file = open_bytes(file_bytes(dtypes, order))
    for stripe in stripes(model.layout.floating, elements):
        values = read_all(file, stripe)
        assert values.dtype == np.float64
        assert np.array_equal(values, values_of(stripe))


def test_empty_stripe_reads_an_empty_array() -> None:
    _, file = open_bytes(file_bytes(dict.fromkeys(VALUES, "F32")))
    assert read_all(file, []).shape == (0,)


def test_stripes_skip_integer_tensors() -> None:
    _, file = open_bytes(layout.dump({"w": np.ones(3), "steps": np.ones((), np.int64)}, {}))
    all_stripes = stripes(file.layout.floating, 10)
    striped_names = [piece.name for stripe in all_stripes for piece in stripe]
    assert striped_names == ["w"]


def test_adjacent_tensors_share_one_request() -> None:
    store, file = open_bytes(file_bytes(dict.fromkeys(VALUES, "F32")))
    (stripe,) = stripes(file.layout.floating, 1000)
    read_all(file, stripe)
    assert store.ranges == [(file.layout.data_begin, 4 * 53)]  # VALUES has 53 elements


def test_change_of_dtype_starts_a_new_request() -> None:
    store, file = open_bytes(file_bytes({**dict.fromkeys(VALUES, "F32"), "scale": "F16"}))
    (stripe,) = stripes(file.layout.floating, 1000)
    read_all(file, stripe)
    # The 40 float32 values of layer 1, the float16 scale, and the 12 float32 values of layer 2.
    assert [size for _, size in store.ranges] == [4 * 40, 2, 4 * 12]


def test_no_request_is_larger_than_its_stripe() -> None:
    store, file = open_bytes(file_bytes(MIXED))
    for stripe in stripes(file.layout.floating, 6):
        read_all(file, stripe)
    assert max(size for _, size in store.ranges) <= 6 * 8  # six elements of the widest dtype
    assert sum(size for _, size in store.ranges) == file.layout.size - file.layout.data_begin


def test_head_and_raw_bytes_in_order_are_the_file() -> None:
    data = file_bytes(MIXED)
    _, file = open_bytes(data)
    parts = []
    for stripe in stripes(file.layout.floating, 9):
        parts += [raw for _, raw in file.read_raw(stripe)]
    assert file.read_head() + b"".join(parts) == data


def test_opening_reads_the_header_and_nothing_else() -> None:
    store = RecordingStore()
    data = layout.dump({"w": np.zeros(10**5)}, {"round": "7"})
    store.create("w", data)
    file = open_weights(store, "w")
    assert sum(size for _, size in store.ranges) == file.layout.data_begin < 1000
    assert file.layout == layout.layout_of(data)
    assert file.version == store.stat("w").version


def test_the_digest_is_that_of_the_whole_file() -> None:
    large_file = layout.dump({"w": np.arange(9 * 2**17, dtype="f8")}, {})  # 9 MiB; `digest` reads 8 MiB at a time
    for data in (layout.dump({}, {}), file_bytes(MIXED), large_file):
        _, file = open_bytes(data)
        assert digest(file) == hashlib.sha256(data).hexdigest()


def test_a_missing_file_is_not_found() -> None:
    with pytest.raises(NotFound):
        open_weights(RecordingStore(), "w")


def test_invalid_file_is_refused() -> None:
    store = RecordingStore()
    store.create("w", os.urandom(1000))
    with pytest.raises(InvalidTensorFile):
        open_weights(store, "w")


def test_a_file_cut_off_anywhere_is_refused() -> None:
    data = file_bytes(MIXED)
    for length in range(0, len(data), 5):
        store = RecordingStore()
        store.create("w", data[:length])
        with pytest.raises(InvalidTensorFile):
            open_weights(store, "w")


def test_a_header_above_the_limit_is_refused() -> None:
    store = RecordingStore()
    store.create("w", file_bytes(MIXED))
    with pytest.raises(InvalidTensorFile):
        open_weights(store, "w", max_header_bytes=20)


READS: dict[str, Callable[[WeightFile], object]] = {
    "head": lambda file: file.read_head(),
    "raw": lambda file: list(file.read_raw([Piece("scale", 0, 1)])),
    "elements": lambda file: read_all(file, [Piece("scale", 0, 1)]),
    "digest": digest,
}


@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("replacement", [file_bytes(MIXED), file_bytes(dict.fromkeys(VALUES, "F64"))])
def test_a_file_replaced_after_it_was_opened_is_not_read(read: str, replacement: bytes) -> None:
    """Even a replacement with the same bytes has a new version."""
    store, file = open_bytes(file_bytes(MIXED))
    store.replace("w", replacement)
    with pytest.raises(VersionMismatch):
        READS[read](file)


def test_a_file_can_be_opened_at_a_version_that_it_still_has() -> None:
    store = RecordingStore()
    version = store.create("w", file_bytes(MIXED))
    assert open_weights(store, "w", version).version == version
    store.replace("w", file_bytes(MIXED))
    with pytest.raises(VersionMismatch):
        open_weights(store, "w", version)


def test_a_file_replaced_while_it_is_opened_is_never_a_mixture() -> None:
    class Replacing(RecordingStore):
        def read_into(self, key: str, offset: int, buffer: memoryview, version: str | None = None) -> None:
            super().read_into(key, offset, buffer, version)
            self.replace(key, file_bytes(dict.fromkeys(VALUES, "F64")))

    store = Replacing()
    store.create("w", file_bytes(MIXED))
    with pytest.raises(StoreError):
        open_weights(store, "w")


def test_files_with_the_same_tensors_share_a_layout() -> None:
    store = MemoryStore(clock=lambda: 0.0)
    as_float32 = {name: value.astype(np.float32) for name, value in VALUES.items()}
    store.create("first", layout.dump(as_float32, {"client": "a"}))
    store.create("second", layout.dump({name: -value for name, value in as_float32.items()}, {"client": "hospital-b"}))
    store.create("other", file_bytes(dict.fromkeys(VALUES, "F32"), list(reversed(VALUES))))
    cache: layout.TensorCache = {}
    first, second, other = (open_weights(store, key, tensor_cache=cache) for key in ("first", "second", "other"))
    assert first.layout.data_begin != second.layout.data_begin
    assert second.layout.tensors is first.layout.tensors
    assert second.layout.metadata == {"client": "hospital-b"}
    assert other.layout.tensors is not first.layout.tensors
    pieces = [Piece("layer2.weight", 3, 5)]
    assert np.array_equal(read_all(second, pieces), -values_of(pieces))
    assert np.array_equal(read_all(other, pieces), values_of(pieces))


def test_cached_layout_does_not_skip_the_size_check() -> None:
    store = MemoryStore(clock=lambda: 0.0)
    whole = layout.dump({name: value.astype(np.float32) for name, value in VALUES.items()}, {"client": "a"})
    store.create("whole", whole)
    store.create("short", whole[:-4])
    cache: layout.TensorCache = {}
    open_weights(store, "whole", tensor_cache=cache)
    with pytest.raises(InvalidTensorFile, match="truncated"):
        open_weights(store, "short", tensor_cache=cache)
