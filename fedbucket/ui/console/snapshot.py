"""A view of a bucket for one page, which serves many small requests from a few listings.

Every page lists the objects again. Only the content of an object's version is cached from one page to the next, because
it cannot change.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, suppress
from itertools import islice, takewhile

from fedbucket.protocol import keys
from fedbucket.protocol.errors import NotFound, Refused
from fedbucket.protocol.stores import READ_LIMIT, ObjectInfo, Store, Writer

_LARGEST_CACHED = 2**18  # bytes: a schema or a header, but no model

_Listing = list[ObjectInfo]
# A cache key: the bucket, the object's key, its version, the offset (None for the whole object) and the length.
_CacheKey = tuple[str, str, str, int | None, int]
Contents = dict[_CacheKey, bytes]


class Snapshot:
    """A `Store` that lists each prefix once. Use it in one thread, and only while one page is built.

    Args:
        earlier: the contents that the previous page has read.
        current: receives the contents that this page reads, so that unused ones drop out of the cache.
    """

    def __init__(self, store: Store, earlier: Contents, current: Contents) -> None:
        self.url = store.url
        self._store = store
        self._earlier = earlier
        self._current = current
        self._groups: list[str] = []
        self._listings: dict[str, _Listing] = {}
        self._signing_keys: Contents = {}
        self._folders: list[str] | None = None

    def group(self, prefixes: Iterable[str]) -> None:
        """Register prefixes as *groups*: the first request under a group lists all of it, if listing is permitted."""
        self._groups.extend(prefixes)

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        listing = self._find_listing(prefix)
        if listing is None:
            listing = list(self._store.list(prefix))
            self._listings[prefix] = listing
        return _select(listing, prefix)

    def stat(self, key: str) -> ObjectInfo:
        return self._find_listed(key) or self._store.stat(key)

    def folders(self) -> Iterator[str]:
        if self._folders is None:
            self._folders = list(self._store.folders())
        return iter(self._folders)

    def read(self, key: str, version: str | None = None, limit: int = READ_LIMIT) -> bytes:
        info = self._find_listed(key)
        if info is None:
            return self._store.read(key, version, limit)
        wants_other_version = version is not None and version != info.version
        is_too_large = info.size > min(limit, _LARGEST_CACHED)
        if wants_other_version or is_too_large:
            return self._store.read(key, version, limit)
        cache_key = (self.url, key, info.version, None, info.size)
        if isinstance(keys.parse(key), keys.SigningKey):
            cache = self._signing_keys  # a secret is never kept beyond this page
        else:
            cache = self._current
        if cache_key not in cache:
            cache[cache_key] = self._earlier.get(cache_key) or self._store.read(key, info.version, limit)
        return cache[cache_key]

    def read_into(self, key: str, offset: int, buffer: memoryview, version: str | None = None) -> None:
        if version is None or buffer.nbytes > _LARGEST_CACHED:
            self._store.read_into(key, offset, buffer, version)
            return
        cache_key = (self.url, key, version, offset, buffer.nbytes)
        content = self._current.get(cache_key) or self._earlier.get(cache_key)
        if content is None:
            self._store.read_into(key, offset, buffer, version)
            content = bytes(buffer)
        else:
            buffer[:] = content
        self._current[cache_key] = content

    def create(self, key: str, data: bytes) -> str:
        self._clear_listings()
        return self._store.create(key, data)

    def writer(self, key: str, size: int) -> AbstractContextManager[Writer]:
        self._clear_listings()
        return self._store.writer(key, size)

    def _clear_listings(self) -> None:
        self._listings.clear()
        self._folders = None

    def _find_listed(self, key: str) -> ObjectInfo | None:
        """Return an object's entry in a listing, or None if no listing covers its key.

        Raises:
            NotFound: a listing covers the key, and lacks the object.
        """
        listing = self._find_listing(key)
        if listing is None:
            return None
        first = next(_select(listing, key), None)
        if first is None or first.key != key:
            raise NotFound(f"{key} in {self.url}: there is no such object")
        return first

    def _find_listing(self, prefix: str) -> _Listing | None:
        """Return a listing that covers `prefix`, listing an enclosing group if needed; None if there is none."""
        for listed_prefix, listing in self._listings.items():
            if prefix.startswith(listed_prefix):
                return listing

        # A request to list exactly a group is left to `list`, which does not suppress a refusal.
        enclosing_groups = [group for group in self._groups if prefix.startswith(group) and group != prefix]
        if not enclosing_groups:
            return None
        group = enclosing_groups[0]
        with suppress(Refused, PermissionError):
            self._listings[group] = list(self._store.list(group))
            return self._listings[group]
        # The listing was refused, so do not try it again. The caller may still be allowed to read single objects.
        self._groups = [other for other in self._groups if other != group]
        return None


def _select(listing: _Listing, prefix: str) -> Iterator[ObjectInfo]:
    """Return the entries under `prefix`, from a listing that is sorted by key."""
    first = bisect_left(listing, prefix, key=lambda info: info.key)
    return takewhile(lambda info: info.key.startswith(prefix), islice(listing, first, None))
