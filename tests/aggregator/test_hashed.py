"""A hashed object returns only the bytes that were hashed, whichever version its store reports."""

from __future__ import annotations

import dataclasses
import os

import numpy as np
import pytest

from fedbucket.aggregator import hashed
from fedbucket.aggregator.hashed import HashedObject
from fedbucket.aggregator.round_inputs import open_member
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import StoreError, VersionMismatch
from fedbucket.protocol.records import StoredUpdate
from fedbucket.protocol.weights import layout
from fedbucket.protocol.weights.file import Piece, read_all
from tests.support.stores.buckets import Bucket, Clock

SIZE = 1000


@pytest.fixture
def bucket(monkeypatch: pytest.MonkeyPatch) -> Bucket:
    monkeypatch.setattr(hashed, "_BLOCK_BYTES", 64)
    monkeypatch.setattr(hashed, "_BLOCKS_PER_READ", 3)
    store = Bucket(Clock())
    store.create("a", os.urandom(SIZE))
    return store


def forge(bucket: Bucket, data: bytes) -> None:
    """Replace the bytes of object "a" without changing its version."""
    bucket._objects["a"] = dataclasses.replace(bucket._objects["a"], data=data)


def read(source: HashedObject | Bucket, offset: int, count: int) -> bytes:
    """Read `count` bytes from version "1" of object "a"."""
    data = bytearray(count)
    source.read_into("a", offset, memoryview(data), "1")
    return bytes(data)


def test_every_range_matches_the_store(bucket: Bucket) -> None:
    hashed_object = HashedObject(bucket, "a")
    assert hashed_object.sha256 == sha256(bucket.read("a"))
    for offset in (0, 1, 63, 64, 65, 900, SIZE - 1, SIZE):
        for count in (0, 1, 63, 64, 129, SIZE):
            if offset + count <= SIZE:
                assert read(hashed_object, offset, count) == read(bucket, offset, count)
            else:
                with pytest.raises(StoreError, match="ends before"):
                    read(hashed_object, offset, count)


def test_change_under_the_same_version_is_detected(bucket: Bucket) -> None:
    hashed_object = HashedObject(bucket, "a")
    original = bucket.read("a")
    for position in (0, 63, 64, SIZE - 1):
        changed = bytearray(original)
        changed[position] ^= 1
        forge(bucket, bytes(changed))
        with pytest.raises(VersionMismatch, match="changed after it was hashed"):
            read(hashed_object, position, 1)
    forge(bucket, original)
    assert read(hashed_object, 0, SIZE) == original


def test_empty_object_can_be_hashed(bucket: Bucket) -> None:
    bucket.create("empty", b"")
    hashed_object = HashedObject(bucket, "empty")
    assert hashed_object.sha256 == sha256(b"")
    hashed_object.read_into("empty", 0, memoryview(bytearray()))


def test_a_forgeable_update_cannot_be_replaced_after_its_hash_was_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    store = Bucket(Clock())
    stat = store.stat
    monkeypatch.setattr(store, "stat", lambda key: dataclasses.replace(stat(key), forgeable=True))
    data = layout.dump({"weight": np.ones(4, np.float32)}, {})
    version = store.create("a", data)
    member = StoredUpdate(
        client="alder", key="a", version=version, size=len(data), sha256=sha256(data), num_examples=1, norm=2.0
    )
    update = open_member(store, member)
    pieces = [Piece("weight", 0, 4)]
    np.testing.assert_array_equal(read_all(update, pieces), np.ones(4))

    forge(store, layout.dump({"weight": np.zeros(4, np.float32)}, {}))
    with pytest.raises(VersionMismatch, match="changed after it was hashed"):
        read_all(update, pieces)
