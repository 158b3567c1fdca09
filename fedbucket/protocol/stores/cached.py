"""A caching view of a store, which avoids repeated requests for the same object.

A *step* is one unit of a party's work on a round, such as handling one event. Objects are created once, so an object
that a step has seen keeps its content for the rest of that step. Content from an earlier step is used only after the
store has reported the same version again. Content with a *forgeable* version is never reused in this way, because it
could have changed while its version stayed the same.

Absence, listings and the store's clock are never cached: each `stat`, `list` and `folders` gets a reply of its own,
which `prefetch` may request a moment early. Private keys and checkpoints are never kept.
"""

from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterator
from contextlib import AbstractContextManager
from copy import copy
from threading import Lock
from typing import NamedTuple, TypeVar, cast

from fedbucket.protocol.errors import NotFound
from fedbucket.protocol.stores.protocol import READ_LIMIT, ObjectInfo, Readable, Store, Writer

SMALL_OBJECT = 2**20  # bytes; downloading this much takes about as long as one extra request
_HEAD_BYTES = 2**14  # bytes cached from the start of a larger object: enough for the header of about 150 tensors
_CAPACITY_BYTES = 16 * 2**20  # a small share of the memory of the smallest cloud function
_ENTRY_OVERHEAD = 512  # bytes for an entry's key and bookkeeping

_Reply = TypeVar("_Reply")


class ContentCache:
    """The contents that one process keeps between steps. The least recently used ones are evicted first."""

    def __init__(self, capacity: int = _CAPACITY_BYTES) -> None:
        self._free_bytes = capacity
        self._contents: OrderedDict[Hashable, bytes] = OrderedDict()
        self._lock = Lock()

    def get(self, address: Hashable) -> bytes | None:
        """Return the content at `address`; None if it is unknown or was evicted."""
        with self._lock:
            content = self._contents.get(address)
            if content is not None:
                self._contents.move_to_end(address)
            return content

    def add(self, address: Hashable, content: bytes) -> None:
        """Keep `content`, and evict others until the capacity is met."""
        with self._lock:
            if address in self._contents:
                return
            self._contents[address] = content
            self._free_bytes -= len(content) + _ENTRY_OVERHEAD
            while self._free_bytes < 0:
                _, evicted = self._contents.popitem(last=False)
                self._free_bytes += len(evicted) + _ENTRY_OVERHEAD


class Located(NamedTuple):
    """The fields of `ObjectInfo` that do not depend on the store's clock."""

    size: int
    version: str
    forgeable: bool


def locate(store: Readable, key: str) -> Located:
    """Return an object's size and version, without a request if the current step has seen it; raises NotFound."""
    if isinstance(store, StepView):
        return store.locate(key)
    info = store.stat(key)
    return Located(info.size, info.version, info.forgeable)


class StepView:
    """A store for the duration of one step. Create a new view for each step, with the same `cache`.

    Attributes:
        inner: the store that gets the requests.
        early_replies: the unused results and errors of `prefetch`, by method and key. A write discards them.
    """

    def __init__(self, store: Store, cache: ContentCache) -> None:
        self.url = store.url
        self.inner: Store = store.inner if isinstance(store, StepView) else store
        self.early_replies: dict[tuple[str, str], object] = {}
        self._cache = cache
        self._confirmed: dict[str, ObjectInfo] = {}  # the unforgeable versions that the store reported in this step
        self._downloaded: set[str] = set()  # the keys that `_find_head` has downloaded in this step
        # An object that was read without a version is cached under this token, so that only this step can reuse it.
        self._this_step = object()

    def locate(self, key: str) -> Located:
        """Return an object's size and version, without a request if this step has seen it; raises NotFound."""
        info = self._confirmed.get(key) or self.stat(key)
        return Located(info.size, info.version, info.forgeable)

    def stat(self, key: str) -> ObjectInfo:
        try:
            info = self._request("stat", key, lambda: self.inner.stat(key))
        except NotFound:
            self._confirmed.pop(key, None)
            raise
        if not info.forgeable:
            self._confirmed[key] = info
        return info

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        for info in self._request("list", prefix, lambda: self.inner.list(prefix)):
            if not info.forgeable:
                self._confirmed[info.key] = info
            yield info

    def folders(self) -> Iterator[str]:
        return self._request("folders", "", self.inner.folders)

    def create(self, key: str, data: bytes) -> str:
        self.early_replies.clear()
        version = self.inner.create(key, data)
        self._cache_if_small(key, version, data)
        return version

    def writer(self, key: str, size: int) -> AbstractContextManager[Writer]:
        self.early_replies.clear()
        return self.inner.writer(key, size)

    def read(self, key: str, version: str | None = None, limit: int = READ_LIMIT) -> bytes:
        """Return an object, from the cache if this step has confirmed its version or has already read it."""
        info = self._confirmed.get(key)
        if info is not None and version in (None, info.version):
            cached_as: Hashable = info.version
            version = info.version  # so that a download gets exactly the version under which it is cached
        elif version is None:
            cached_as = self._this_step
        else:  # this step has not confirmed the requested version, so the cache cannot be trusted
            return self.inner.read(key, version, limit)

        content = self._cache.get((self.url, key, cached_as))
        if content is None or len(content) > limit:  # over the limit, let the store raise ObjectTooLarge
            content = self._download(key, version, limit)
            self._cache_if_small(key, cached_as, content)
        return content

    def read_into(self, key: str, offset: int, buffer: memoryview, version: str | None = None) -> None:
        end = offset + len(buffer)
        head = self._find_head(key, version, end)
        if head is None:
            self.inner.read_into(key, offset, buffer, version)
        else:
            buffer[:] = memoryview(head)[offset:end]

    def _request(self, method: str, key: str, send: Callable[[], _Reply]) -> _Reply:
        """Use up the early reply to a request, or else send the request."""
        reply = self.early_replies.pop((method, key), None)  # atomic, so only one thread gets the reply
        if reply is None:
            return send()
        if isinstance(reply, Exception):
            # Raising `reply` itself would form a reference cycle, which keeps the callers' models and uploads alive.
            raise copy(reply)
        return cast(_Reply, reply)

    def _download(self, key: str, version: str | None, limit: int) -> bytes:
        if version is None and limit == READ_LIMIT:  # `prefetch` reads only with these arguments
            return self._request("read", key, lambda: self.inner.read(key, version, limit))
        return self.inner.read(key, version, limit)

    def _find_head(self, key: str, version: str | None, end: int) -> bytes | None:
        """Return all of a small object, or the start of a large one, from the cache or by one download.

        None means that the caller must read from the store, for example because the cached part stops before `end`.
        """
        info = self._confirmed.get(key)
        if info is None or info.version != version or _is_secret(key):
            return None
        is_small = info.size <= SMALL_OBJECT
        length = info.size if is_small else _HEAD_BYTES
        if end > length:
            return None

        address: Hashable
        if is_small:
            address = (self.url, key, version)
        else:
            address = (self.url, key, version, "head")
        head = self._cache.get(address)
        # Download at most once per step. If a round's updates exceed the cache, each ranged read would otherwise
        # download the evicted object again.
        if head is None and key not in self._downloaded:
            self._downloaded.add(key)
            head = self._download_head(info, length)
            self._cache.add(address, head)
        return head

    def _download_head(self, info: ObjectInfo, length: int) -> bytes:
        head = bytearray(length)
        self.inner.read_into(info.key, 0, memoryview(head), info.version)
        return bytes(head)

    def _cache_if_small(self, key: str, cached_as: Hashable, content: bytes) -> None:
        """Cache a small object unless it is secret. `cached_as` is its version, or the token `_this_step`."""
        if len(content) <= SMALL_OBJECT and not _is_secret(key):
            self._cache.add((self.url, key, cached_as), bytes(content))


def _is_secret(key: str) -> bool:
    """Return whether an object is a private key, or a checkpoint, which derives from the client's data without noise.

    Such an object is never cached, so that no copy survives its deletion.
    """
    return key.endswith(".key") or "/checkpoints/" in key
