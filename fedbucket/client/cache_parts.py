"""Storage for a client's caches of embeddings and image digests.

An object in private state is never overwritten, so a cache grows by adding numbered objects, called parts. A bucket's
lifecycle rule may delete old parts, which have then *expired*.
"""

import logging
from collections.abc import Callable
from contextlib import suppress

from fedbucket.protocol import keys
from fedbucket.protocol.errors import AlreadyExists, InvalidTensorFile, NotFound
from fedbucket.protocol.stores import ANY_SIZE, Store

log = logging.getLogger(__name__)


class CacheParts:
    """The parts of one federation's cache, whose keys are of the class `kind`."""

    def __init__(self, state: Store, kind: type[keys.Embeddings | keys.ImageDigests], federation: str) -> None:
        self._state = state
        self._kind = kind
        self._federation = federation
        self._seen_parts: set[tuple[str, str]] = set()  # the key and version of each part that was read or written

    def read_new(self, parse: Callable[[bytes], None]) -> None:
        """Call `parse` with each part that this instance has not seen yet. Damaged or expired parts are skipped."""
        for info in self._state.list(self._kind.prefix(federation=self._federation)):
            if (info.key, info.version) in self._seen_parts:
                continue
            try:
                parse(self._state.read(info.key, limit=ANY_SIZE))
            except (InvalidTensorFile, NotFound, LookupError, ValueError) as error:
                log.warning("%s in %s is not valid and is ignored: %s", info.key, self._state.url, error)
            self._seen_parts.add((info.key, info.version))

    def append(self, data: bytes) -> None:
        """Store one more part."""
        prefix = self._kind.prefix(federation=self._federation)
        while True:
            part_keys = [keys.parse(info.key) for info in self._state.list(prefix)]
            numbers = [key.number for key in part_keys if isinstance(key, self._kind)]
            next_number = max(numbers, default=-1) + 1
            key = str(self._kind(self._federation, next_number))
            with suppress(AlreadyExists):  # another process took this number
                version = self._state.create(key, data)
                self._seen_parts.add((key, version))
                return
