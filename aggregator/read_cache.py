"""A read cache that one instance of the parent's functions keeps between events."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar, cast

from fedbucket.protocol.weights.file import WeightFile, digest

_MAX_ENTRIES = 10_000  # about 10 MB, because most entries are receipts
_T = TypeVar("_T")


class ReadCache:
    """Caches the results of reads by bucket, key and version. The content of a version never changes.

    Eviction only costs another read: no result depends on the cache.
    """

    def __init__(self) -> None:
        self._entries: dict[tuple[str, str, str], Any] = {}

    def find(self, url: str, key: str, version: str, read: Callable[[], _T]) -> _T:
        """Return the cached result of `read` for this version. For one key, `read` must always return the same type."""
        cache_key = (url, key, version)
        with suppress(KeyError):  # a single lookup, because another thread may clear the cache
            return cast(_T, self._entries[cache_key])
        value = read()
        if len(self._entries) >= _MAX_ENTRIES:
            self._entries.clear()
        self._entries[cache_key] = value
        return value

    def digest(self, file: WeightFile) -> str:
        """Return the SHA-256 of the whole file."""
        return self.find(file.store.url, file.key, file.version, lambda: digest(file))
