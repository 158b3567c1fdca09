"""The store protocol: the few operations that fedbucket needs from a bucket.

Every key is written once. A `Store` neither overwrites nor deletes, and "already exists" is a normal result. A key is
one or more names of letters, digits, `.`, `_` and `-`, joined by `/`, none of which starts with a dot. Objects with any
other name (a console's folder markers, a file manager's metadata) are not fedbucket's, and are not listed.
"""

import re
from collections.abc import Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import lru_cache
from typing import Protocol

ANY_SIZE = 2**62  # the read limit for objects whose size the parties agreed on, such as models
READ_LIMIT = 64 * 2**20  # the default limit of read(), in bytes: far above any of fedbucket's JSON objects
_NAME = r"[A-Za-z0-9_-][A-Za-z0-9._-]{0,254}"  # file systems allow no longer name
_KEY = re.compile(rf"(?:{_NAME}/)*{_NAME}", re.ASCII)
_PREFIX = re.compile(rf"(?:{_NAME}/)*(?:{_NAME})?", re.ASCII)
_MAX_KEY = 512  # characters; all stores allow this many


@dataclass(frozen=True)
class ObjectInfo:
    """An object's metadata in its store.

    Attributes:
        key: its name in the bucket.
        size: its size in bytes.
        version: an opaque, store-specific value that changes whenever the object is replaced.
        created, now: seconds since 1970, both by the *store's* clock; `now` may be in whole seconds.
        forgeable: whether a party with write access could change the object's bytes without changing its version.
    """

    key: str
    size: int
    version: str
    created: float
    now: float
    forgeable: bool = False

    @property
    def age(self) -> float:
        """Seconds since the object's creation, by the store's clock; the true age may be a second more."""
        return max(0.0, self.now - self.created)  # if `now` is in whole seconds, it can precede `created`

    def is_younger_than(self, seconds: float) -> bool:
        """Return whether the object was created within the last `seconds`.

        If the store's clock was set back, an object's creation time may lie in the future. An object that is more than
        `seconds` ahead counts as old, so that no caller waits indefinitely for it to age.
        """
        return -seconds < self.now - self.created < seconds


class Writer(Protocol):
    """Receives the bytes of one object, in order."""

    def write(self, data: bytes | bytearray | memoryview, /) -> object:
        """Append `data`."""


class Readable(Protocol):
    """The part of `Store` that is needed to read an object by byte ranges."""

    url: str

    def stat(self, key: str) -> ObjectInfo:
        """Return the object's metadata; raises NotFound."""

    def read_into(self, key: str, offset: int, buffer: memoryview, version: str | None = None) -> None:
        """Fill `buffer` (writable bytes) with the object's bytes from `offset`.

        Raises:
            NotFound, VersionMismatch: as `Store.read`.
            StoreError: the object ends before the buffer is full.
        """


class Store(Readable, Protocol):
    """A bucket. Every method may also raise StoreUnavailable, and ValueError for an invalid key."""

    def create(self, key: str, data: bytes) -> str:
        """Create an object atomically, and return its version.

        Raises:
            AlreadyExists: the key is taken. Of any number of concurrent calls for a key exactly one succeeds.
        """

    def read(self, key: str, version: str | None = None, limit: int = READ_LIMIT) -> bytes:
        """Return the object, of that version if one is given.

        Raises:
            NotFound: no such object.
            VersionMismatch: the object has another version now.
            ObjectTooLarge: it has more than `limit` bytes.
        """

    def writer(self, key: str, size: int) -> AbstractContextManager[Writer]:
        """Stream an object of `size` bytes, create-only.

        It becomes visible atomically when the context exits without an exception, and never otherwise.

        Raises:
            AlreadyExists: at the end of the context (or before): the key is taken.
            StoreError: at the end of the context: not exactly `size` bytes were written.
        """

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        """Yield the objects whose key starts with `prefix`, which may be '', sorted by key."""

    def folders(self) -> Iterator[str]:
        """Yield the sorted names of the top-level folders, which are the federations and consortiums in a bucket."""


class PrunableStore(Store, Protocol):
    """A bucket that also allows deletion, which only cleaning up and `fedbucket doctor` need."""

    def remove(self, key: str) -> None:
        """Remove the object; a missing object is no error."""


@lru_cache(maxsize=2**14)  # the same few keys are checked many times
def is_key(text: str) -> bool:
    """Return whether `text` is a valid key."""
    return len(text) <= _MAX_KEY and _KEY.fullmatch(text) is not None


def check_key(key: str) -> str:
    """Return `key`; raises ValueError if it is invalid."""
    if not is_key(key):
        raise ValueError(f"not a key: {key[:100]!r}; expected names of letters, digits, '.', '_', '-', joined by '/'")
    return key


def check_prefix(prefix: str) -> str:
    """Return `prefix`; raises ValueError if no valid key starts with it."""
    if len(prefix) > _MAX_KEY or not _PREFIX.fullmatch(prefix):
        raise ValueError(f"not a key prefix: {prefix[:100]!r}")
    return prefix
