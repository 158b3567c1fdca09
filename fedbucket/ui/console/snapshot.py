"""A view of a bucket for one page, which answers many small questions from a few listings.

Which objects exist is asked again for every page. Only the content of an object's version is kept from one page to the
next, because that cannot change.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, suppress
from itertools import islice, takewhile

from fedbucket.protocol import keys
from fedbucket.protocol.errors import NotFound, Refused
from fedbucket.protocol.stores import READ_LIMIT, ObjectInfo, Store, Writer

_LARGEST_KEPT = 2**18  # bytes: a schema or a header, but no model

_Listing = list[ObjectInfo]
_Part = tuple[str, str, str, int | None, int]  # bucket, key, version, offset (None for the whole object) and length
Contents = dict[_Part, bytes]


class Snapshot:
    """A `Store` that lists each prefix once. It is for one thread, and for the moment that one page takes.

    Args:
        earlier: what the previous page has read.
        current: receives what this page reads, so that whatever is no longer needed is dropped.
    """

    def __init__(self, store: Store, earlier: Contents, current: Contents) -> None:
        self.url = store.url
        self._store = store
        self._earlier = earlier
        self._current = current
        self._groups: list[str] = []
        self._listings: dict[str, _Listing] = {}
        self._private_keys: Contents = {}
        self._folders: list[str] | None = None

    def group(self, prefixes: Iterable[str]) -> None:
        """List each of these prefixes as a whole when anything under it is first needed, if that is permitted."""
        self._groups.extend(prefixes)

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        listing = self._find_listing(prefix)
        if listing is None:
            listing = self._listings[prefix] = [*self._store.list(prefix)]
        return _select(listing, prefix)

    def stat(self, key: str) -> ObjectInfo:
        return self._find_listed(key) or self._store.stat(key)

    def folders(self) -> Iterator[str]:
        if self._folders is None:
            self._folders = [*self._store.folders()]
        return iter(self._folders)

    def read(self, key: str, version: str | None = None, limit: int = READ_LIMIT) -> bytes:
        info = self._find_listed(key)
        if info is None or version not in (None, info.version) or info.size > min(limit, _LARGEST_KEPT):
            return self._store.read(key, version, limit)
        part = (self.url, key, info.version, None, info.size)
        if isinstance(keys.parse(key), keys.SigningKey):
            kept = self._private_keys
        else:
            kept = self._current
        if part not in kept:
            kept[part] = self._earlier.get(part) or self._store.read(key, info.version, limit)
        return kept[part]

    def read_into(self, key: str, offset: int, buffer: memoryview, version: str | None = None) -> None:
        if version is None or buffer.nbytes > _LARGEST_KEPT:
            self._store.read_into(key, offset, buffer, version)
            return
        part = (self.url, key, version, offset, buffer.nbytes)
        content = self._current.get(part) or self._earlier.get(part)
        if content is None:
            self._store.read_into(key, offset, buffer, version)
        else:
            buffer[:] = content
        self._current[part] = content or bytes(buffer)

    def create(self, key: str, data: bytes) -> str:
        self._forget()
        return self._store.create(key, data)

    def writer(self, key: str, size: int) -> AbstractContextManager[Writer]:
        self._forget()
        return self._store.writer(key, size)

    def _forget(self) -> None:
        self._listings.clear()
        self._folders = None

    def _find_listed(self, key: str) -> ObjectInfo | None:
        """Return an object as a listing shows it; None if none covers it. Raises NotFound if one does, and lacks it."""
        listing = self._find_listing(key)
        if listing is None:
            return None
        first = next(_select(listing, key), None)
        if first is None or first.key != key:
            raise NotFound(f"{key} in {self.url}: there is no such object")
        return first

    def _find_listing(self, prefix: str) -> _Listing | None:
        for listed, listing in self._listings.items():
            if prefix.startswith(listed):
                return listing
        group = next((each for each in self._groups if prefix.startswith(each) and each != prefix), None)
        if group is None:
            return None
        with suppress(Refused, PermissionError):
            self._listings[group] = [*self._store.list(group)]
            return self._listings[group]
        self._groups = [each for each in self._groups if each != group]  # the caller may still read single objects
        return None


def _select(listing: _Listing, prefix: str) -> Iterator[ObjectInfo]:
    first = bisect_left(listing, prefix, key=lambda info: info.key)
    return takewhile(lambda info: info.key.startswith(prefix), islice(listing, first, None))
