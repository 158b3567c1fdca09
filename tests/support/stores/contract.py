"""Operations and checks of the behaviour that every `Store` must have. The tests of individual backends reuse them."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier

import pytest

from fedbucket.protocol.errors import AlreadyExists, NotFound
from fedbucket.protocol.stores import ObjectInfo, PrunableStore, Store, Writer, exists, put
from tests.support.stores.backends import Bucket

LARGE = 9 * 2**20  # bytes: more than one part of any cloud's multipart upload
# Invalid keys: path traversal, hidden names, control or special characters, non-ASCII text and overlong names.
NOT_KEYS = [
    "../x", "a/../b", "a/..", "..", ".", "./a", "a/./b", "/x", "/", "//", "a//b", ".tmp/x", ".hidden", "a/.hidden",
    "\0", "a\0b", "a\n", "a/b\n", "\na", "a b", " a", "a\\b", "..\\x", "C:\\x", "C:/x", "a?b", "a#b", "a%2Fb",
    "a*", "a~", "ключ", "é", "e\u0301", "\u2024\u2024/x", "\ud800", "x" * 600, "x/" * 300 + "x", "x" * 256,
    "a/" + "x" * 256,
]  # fmt: skip


@contextlib.contextmanager
def hostile_switching() -> Iterator[None]:
    """Make the interpreter switch threads as often as possible."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        yield
    finally:
        sys.setswitchinterval(before)


def race(racers: int, act: Callable[[int], str | None]) -> list[int]:
    """Run `act(0)`, `act(1)`, … in concurrent threads, and return the racers that did not get AlreadyExists."""
    barrier = Barrier(racers)

    def run(racer: int) -> bool:
        barrier.wait()
        try:
            act(racer)
        except AlreadyExists:
            return False
        return True

    with hostile_switching(), ThreadPoolExecutor(racers) as pool:
        return [racer for racer, won in enumerate(pool.map(run, range(racers))) if won]


def stream(store: Store, key: str, data: bytes, chunk: int = 2**20) -> None:
    with store.writer(key, len(data)) as out:
        for begin in range(0, len(data), chunk):
            out.write(data[begin : begin + chunk])


def read_range(store: Store, key: str, offset: int, count: int, version: str | None = None) -> bytes:
    data = bytearray(count)
    store.read_into(key, offset, memoryview(data), version)
    return bytes(data)


def assert_absent(bucket: Bucket, name: str) -> None:
    """Assert that no method finds an object of this name, and that one can be created."""
    key = bucket.key(name)
    assert not exists(bucket.store, key)
    assert bucket.listed(name) == []
    for request in (bucket.store.read, bucket.store.stat):
        with pytest.raises(NotFound):
            request(key)
    bucket.store.create(key, b"free")
    assert bucket.store.read(key) == b"free"


def check_an_object_is_read_back(bucket: Bucket) -> None:
    data = bytes(range(256)) * 40
    version = bucket.store.create(bucket.key("a/b/c.bin"), data)
    assert bucket.store.read(bucket.key("a/b/c.bin")) == data
    assert bucket.store.read(bucket.key("a/b/c.bin"), version) == data


def check_create_stat_and_list_agree_on_the_version(bucket: Bucket) -> None:
    version = bucket.store.create(bucket.key("a"), b"data")
    stream(bucket.store, bucket.key("b"), b"data")
    from_stat = [bucket.store.stat(bucket.key(name)) for name in ("a", "b")]
    from_listing = list(bucket.store.list(bucket.key("")))
    assert from_stat[0].version == version
    assert [facts(info) for info in from_listing] == [facts(info) for info in from_stat]
    for info in from_listing:
        assert bucket.store.read(info.key, info.version) == b"data"


def facts(info: ObjectInfo) -> tuple[str, int, str, float]:
    """Return the fields on which `stat` and `list` must agree."""
    # A listing of a versioned S3 bucket reports the ETag without the version id that follows the colon.
    return info.key, info.size, info.version.partition(":")[0], info.created


def check_an_existing_object_is_not_overwritten(bucket: Bucket) -> None:
    version = bucket.store.create(bucket.key("a"), b"first")
    with pytest.raises(AlreadyExists):
        bucket.store.create(bucket.key("a"), b"other")
    with pytest.raises(AlreadyExists):
        bucket.store.create(bucket.key("a"), b"first")
    with pytest.raises(AlreadyExists):
        stream(bucket.store, bucket.key("a"), b"other")
    assert bucket.store.read(bucket.key("a"), version) == b"first"
    assert bucket.listed() == ["a"]


# A distinct payload for each thread in a race.
contents = [f"{racer:04d}".encode() * 4000 for racer in range(50)]


def check_a_streamed_object_is_invisible_until_it_is_complete(bucket: Bucket) -> None:
    data = bytes(LARGE)
    with bucket.store.writer(bucket.key("deep/a"), len(data)) as out:
        out.write(data)
        assert not exists(bucket.store, bucket.key("deep/a"))
        assert bucket.listed() == []
        assert bucket.prefix not in bucket.store.folders()
    assert bucket.store.stat(bucket.key("deep/a")).size == len(data)
    assert bucket.listed() == ["deep/a"]


def check_one_of_two_large_streams_is_stored_intact(bucket: Bucket) -> None:
    data = [b"left" * (LARGE // 4), b"right" * (LARGE // 5)]
    both_written = Barrier(2)

    def upload(racer: int) -> None:
        with bucket.store.writer(bucket.key("a"), len(data[racer])) as out:
            for begin in range(0, len(data[racer]), 2**20):
                out.write(data[racer][begin : begin + 2**20])
            both_written.wait()

    winners = race(2, upload)
    assert len(winners) == 1
    assert bucket.store.read(bucket.key("a")) == data[winners[0]]
    assert bucket.listed() == ["a"]


def write_and_fail(out: Writer) -> None:
    out.write(b"data")
    raise ZeroDivisionError


def check_ranges_are_read_from_first_middle_and_last_byte(bucket: Bucket) -> None:
    data = bytes(range(256)) * 16
    version = bucket.store.create(bucket.key("a"), data)
    for offset, count in ((0, 1), (0, 10), (1000, 7), (4095, 1), (4000, 96), (0, 4096), (5, 0)):
        assert read_range(bucket.store, bucket.key("a"), offset, count) == data[offset : offset + count]
        assert read_range(bucket.store, bucket.key("a"), offset, count, version) == data[offset : offset + count]


def check_only_the_given_object_is_removed(bucket: Bucket) -> None:
    for name in ("a/b", "a/bc", "a/b.json", "a/c/d"):
        bucket.store.create(bucket.key(name), b"data")
    bucket.store.remove(bucket.key("a/bc"))
    bucket.store.remove(bucket.key("a/c/d"))
    assert bucket.listed() == ["a/b", "a/b.json"]
    assert_absent(bucket, "a/bc")
    assert_absent(bucket, "a/c/d")


# The operations that take a key, each as a function of the store and the key.
METHODS: dict[str, Callable[[PrunableStore, str], object]] = {
    "create": lambda store, key: store.create(key, b"x"),
    "writer": lambda store, key: stream(store, key, b"x"),
    "read": lambda store, key: store.read(key),
    "stat": lambda store, key: store.stat(key),
    "read_into": lambda store, key: read_range(store, key, 0, 1),
    "remove": lambda store, key: store.remove(key),
    "put": lambda store, key: put(store, key, b"x"),
    "exists": exists,
}
