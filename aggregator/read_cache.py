"""A read cache that one instance of the parent's functions keeps between events."""

from collections.abc import Callable
from typing import Any, TypeVar

from fedbucket.protocol.weights.file import WeightFile, digest

_MAX_ENTRIES = 10_000  # cached objects; most are receipts, and this many take about 10 MB
_T = TypeVar("_T")


class ReadCache:
    """Results of reads, by bucket, key and version. The content of a version never changes.

    Eviction only costs another read: no result depends on the cache.
    """

    def __init__(self) -> None:
        self._found: dict[tuple[str, str, str], tuple[Any]] = {}

    def find(self, url: str, key: str, version: str, read: Callable[[], _T]) -> _T:
        """Return the cached result of `read` for this version. For one key, `read` must always return the same type."""
        place = (url, key, version)
        if (known := self._found.get(place)) is None:  # one lookup: another thread may clear the cache
            known = (read(),)
            if len(self._found) >= _MAX_ENTRIES:
                self._found.clear()
            self._found[place] = known
        found: _T = known[0]
        return found

    def digest(self, file: WeightFile) -> str:
        """Return the SHA-256 of the whole file."""
        return self.find(file.store.url, file.key, file.version, lambda: digest(file))
