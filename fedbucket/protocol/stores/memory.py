"""`memory://`: an in-process bucket for tests and simulations, and the simplest implementation of `Store`."""

import time
from bisect import bisect_left, insort
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache
from io import BytesIO
from threading import Lock

import numpy as np

from fedbucket.protocol.errors import AlreadyExists, NotFound, ObjectTooLarge, StoreError, VersionMismatch
from fedbucket.protocol.stores.protocol import READ_LIMIT, ObjectInfo, Writer, check_key, check_prefix, is_key

_MAX_CHARACTER = chr(0x10FFFF)  # sorts after every character of a key


@cache
def open_url(url: str, bucket: str, prefix: str, identity: None) -> "MemoryStore":
    """Return this process's in-memory bucket for `url`, which is created on first use."""
    return MemoryStore(time.time, url)  # noqa: TID251 - the store's clock


@dataclass(frozen=True)
class _Object:
    data: bytes
    version: str
    created: float


class MemoryStore:
    """A bucket in this process.

    Args:
        clock: returns the store's time, in seconds since 1970.
    """

    def __init__(self, clock: Callable[[], float], url: str = "memory://") -> None:
        self.url = url
        self._clock = clock
        self._objects: dict[str, _Object] = {}
        self._keys: list[str] = []  # sorted, so that a listing visits only the keys that it returns
        self._versions = 0  # counts the writes; each new object takes the count as its version
        self._lock = Lock()

    def create(self, key: str, data: bytes) -> str:
        with self._lock:
            if check_key(key) in self._objects:
                raise AlreadyExists(key)
            return self._put(key, data)

    def replace(self, key: str, data: bytes) -> None:
        """Overwrite an object, which `Store` forbids. Tests use this to make a read of the earlier version fail."""
        with self._lock:
            self._put(key, data)

    def read(self, key: str, version: str | None = None, limit: int = READ_LIMIT) -> bytes:
        stored = self._get(key, version)
        if len(stored.data) > limit:
            raise ObjectTooLarge(f"{key}: {len(stored.data)} bytes, the limit is {limit}")
        return stored.data

    def stat(self, key: str) -> ObjectInfo:
        stored = self._get(key, None)  # None: any version
        return ObjectInfo(key, len(stored.data), stored.version, stored.created, self._clock())

    def read_into(self, key: str, offset: int, buffer: memoryview, version: str | None = None) -> None:
        data = self._get(key, version).data
        if offset + len(buffer) > len(data):
            raise StoreError(f"{key}: bytes {offset}…{offset + len(buffer)} asked for, it has {len(data)}")
        # The copy goes through NumPy, which releases the GIL.
        np.asarray(buffer)[:] = np.frombuffer(data, np.uint8, count=len(buffer), offset=offset)

    @contextmanager
    def writer(self, key: str, size: int) -> Iterator[Writer]:
        check_key(key)
        out = BytesIO(bytes(size))  # preallocated, to avoid copies as it grows
        yield out
        if out.tell() != size:
            raise StoreError(f"{key}: {size} bytes announced, {out.tell()} written")
        self.create(key, out.getvalue())

    def list_versions(self, prefix: str) -> tuple[list[str], list[str]]:
        """Return the sorted keys that start with `prefix`, and the version of each."""
        check_prefix(prefix)
        with self._lock:
            keys = self._keys[self._find_range(prefix)]
            return keys, [self._objects[key].version for key in keys]

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        check_prefix(prefix)
        with self._lock:
            objects = [(key, self._objects[key]) for key in self._keys[self._find_range(prefix)]]
        now = self._clock()
        for key, stored in objects:
            yield ObjectInfo(key, len(stored.data), stored.version, stored.created, now)

    def folders(self) -> Iterator[str]:
        names = []
        with self._lock:
            index = 0
            while index < len(self._keys):
                key = self._keys[index]
                name, slash, _ = key.partition("/")
                if slash and is_key(key):
                    names.append(name)
                    index = bisect_left(self._keys, f"{name}/{_MAX_CHARACTER}")  # skips the folder's other keys
                else:
                    index += 1
        yield from sorted(names)

    def remove(self, key: str) -> None:
        with self._lock:
            removed = self._objects.pop(check_key(key), None)
            if removed is not None:
                del self._keys[bisect_left(self._keys, key)]

    def _find_range(self, prefix: str) -> slice:
        """Return the positions of the keys that start with `prefix`. The caller holds the lock."""
        start = bisect_left(self._keys, prefix)
        end = bisect_left(self._keys, prefix + _MAX_CHARACTER)
        return slice(start, end)

    def _put(self, key: str, data: bytes) -> str:
        self._versions += 1
        version = str(self._versions)
        # `replace` does not validate its key. An object with an invalid key is stored, but never listed.
        if key not in self._objects and is_key(key):
            insort(self._keys, key)
        self._objects[key] = _Object(bytes(data), version, self._clock())
        return version

    def _get(self, key: str, version: str | None) -> _Object:
        with self._lock:
            stored = self._objects.get(check_key(key))
            if stored is None:
                raise NotFound(key)
        if version not in (None, stored.version):
            raise VersionMismatch(f"{key}: expected version {version}, found {stored.version}")
        return stored
