"""The backends that are tested against the store contract. To add one, list a `Backend` in BACKENDS.

Each test uses its own prefix, so a backend may be a bucket that also holds other objects.
"""

from __future__ import annotations

import os
import uuid
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from fedbucket.protocol.stores import PrunableStore, open_store
from fedbucket.protocol.stores.file import FileStore
from fedbucket.protocol.stores.memory import MemoryStore
from tests.support.servers.emulators import running
from tests.support.stores.behind import open_with_sdk

# If this environment variable holds the URL of a real bucket, only that bucket is tested. See conformance.py.
CONFORMANCE = "FEDBUCKET_CONFORMANCE"


@dataclass(frozen=True)
class Bucket:
    """A bucket for one test.

    Attributes:
        store: the backend under test.
        replace: writes an object directly, even over an existing one or under an invalid key.
        tick: advances the store's clock by some seconds. It is None if the clock cannot be set.
        prefix: the initially empty prefix of all the test's keys.
    """

    store: PrunableStore
    replace: Callable[[str, bytes], None]
    tick: Callable[[float], None] | None = None
    prefix: str = field(default_factory=lambda: f"contract-{uuid.uuid4().hex[:12]}")

    def key(self, name: str) -> str:
        return f"{self.prefix}/{name}"

    def listed(self, name: str = "") -> list[str]:
        """The names of all objects whose name begins with `name`."""
        return [info.key.removeprefix(f"{self.prefix}/") for info in self.store.list(self.key(name))]


@dataclass(frozen=True)
class Backend:
    """A factory of buckets.

    Attributes:
        open: given an empty folder, opens a bucket for one test.
        shared: whether another process that calls `open_store(store.url)` finds the same bucket.
        ticks: whether a test can move its clock.
    """

    open: Callable[[Path], AbstractContextManager[Bucket]]
    shared: bool
    ticks: bool = False


class Clock:
    """A manual clock for a store, set far from the real time."""

    def __init__(self) -> None:
        self.now = 1_000_000_000.0

    def __call__(self) -> float:
        return self.now

    def tick(self, seconds: float) -> None:
        self.now += seconds


@contextmanager
def memory(_: Path) -> Iterator[Bucket]:
    clock = Clock()
    store = MemoryStore(clock)
    yield Bucket(store, store.replace, clock.tick)


@contextmanager
def file(folder: Path) -> Iterator[Bucket]:
    clock = Clock()
    store = FileStore(folder / "bucket", clock)

    def replace(key: str, data: bytes) -> None:
        path = store.root / key
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)

    yield Bucket(store, replace, clock.tick)


@contextmanager
def emulated(cloud: str, _: Path) -> Iterator[Bucket]:
    """A new bucket in the emulator of that cloud."""
    with running(cloud) as url:
        open_with_sdk(url).make()
        store = open_store(url)
        yield Bucket(store, open_with_sdk(url).replace)


@contextmanager
def real(url: str, _: Path) -> Iterator[Bucket]:
    """Use a new prefix in an existing bucket, and clear it afterwards."""
    url = f"{url}/{uuid.uuid4().hex[:12]}"
    try:
        yield Bucket(open_store(url), open_with_sdk(url).replace)
    finally:
        open_with_sdk(url).clear()


if CONFORMANCE in os.environ:
    BACKENDS = {"real": Backend(partial(real, os.environ[CONFORMANCE].rstrip("/")), shared=True)}
else:
    BACKENDS = {
        "memory": Backend(memory, shared=False, ticks=True),
        "file": Backend(file, shared=True, ticks=True),
        "gcs": Backend(partial(emulated, "gcs"), shared=True),
        "azure": Backend(partial(emulated, "azure"), shared=True),
        "s3": Backend(partial(emulated, "s3"), shared=True),
    }
