"""What is read of an object that was hashed is what was hashed, whatever its store says of its version."""

from __future__ import annotations

import dataclasses
import os

import pytest

from fedbucket.aggregator import hashed
from fedbucket.aggregator.hashed import HashedObject
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import StoreError, VersionMismatch
from tests.support.stores.buckets import Bucket, Clock

SIZE = 1000


@pytest.fixture
def bucket(monkeypatch: pytest.MonkeyPatch) -> Bucket:
    monkeypatch.setattr(hashed, "_BLOCK", 64)
    monkeypatch.setattr(hashed, "_BLOCKS", 3)
    made = Bucket(Clock())
    made.create("a", os.urandom(SIZE))
    return made


def forge(bucket: Bucket, data: bytes) -> None:
    """Give the object other bytes under the same version."""
    bucket._objects["a"] = dataclasses.replace(bucket._objects["a"], data=data)


def read(source: HashedObject | Bucket, offset: int, count: int) -> bytes:
    data = bytearray(count)
    source.read_into("a", offset, memoryview(data), "1")
    return bytes(data)


def test_every_range_is_read_as_it_is(bucket: Bucket) -> None:
    found = HashedObject(bucket, "a")
    assert found.sha256 == sha256(bucket.read("a"))
    for offset in (0, 1, 63, 64, 65, 900, SIZE - 1, SIZE):
        for count in (0, 1, 63, 64, 129, SIZE):
            if offset + count <= SIZE:
                assert read(found, offset, count) == read(bucket, offset, count)
            else:
                with pytest.raises(StoreError, match="ends before"):
                    read(found, offset, count)


def test_a_byte_that_was_changed_under_the_same_version_is_never_read(bucket: Bucket) -> None:
    found = HashedObject(bucket, "a")
    sound = bucket.read("a")
    for place in (0, 63, 64, SIZE - 1):
        forge(bucket, sound[:place] + bytes([sound[place] ^ 1]) + sound[place + 1 :])
        with pytest.raises(VersionMismatch, match="changed after it was hashed"):
            read(found, place, 1)
    forge(bucket, sound)
    assert read(found, 0, SIZE) == sound


def test_an_empty_object_has_the_digest_of_nothing(bucket: Bucket) -> None:
    bucket.create("empty", b"")
    found = HashedObject(bucket, "empty")
    assert found.sha256 == sha256(b"")
    found.read_into("empty", 0, memoryview(bytearray()))
