"""List only the keys and versions of objects, without their other metadata.

A site's ledger uses this listing, because its folders grow with every round and must be listed in full.
"""

from bisect import bisect_left
from collections.abc import Callable, Iterator
from typing import NamedTuple

from fedbucket.protocol.stores.cached import StepView
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.protocol.stores.protocol import Store

_MAX_CHARACTER = chr(0x10FFFF)  # sorts after every character of a key


class Listing(NamedTuple):
    """Sorted keys, and the version of each."""

    keys: list[str]
    versions: list[str]

    def starts_with(self, earlier: "Listing") -> bool:
        """Return whether this listing only adds objects to the end of an earlier one."""
        count = len(earlier.keys)
        return self.keys[:count] == earlier.keys and self.versions[:count] == earlier.versions

    def split(self, prefix_of: Callable[[str], str]) -> Iterator[tuple[str, "Listing"]]:
        """Split the listing into runs of keys with a common prefix, and yield each (prefix, listing).

        `prefix_of` is called only with the first key of each run.
        """
        start = 0
        while start < len(self.keys):
            prefix = prefix_of(self.keys[start])
            end = bisect_left(self.keys, prefix + _MAX_CHARACTER, lo=start + 1)
            yield prefix, Listing(self.keys[start:end], self.versions[start:end])
            start = end


def list_versions(store: Store, prefix: str) -> Listing:
    """Return the current keys and versions under `prefix`."""
    backend = store.inner if isinstance(store, StepView) else store  # a `StepView` wraps a store with a cache
    if isinstance(backend, MemoryStore):  # a long simulation would spend most of its time on building `ObjectInfo`s
        return Listing(*backend.list_versions(prefix))
    listing = Listing([], [])
    for info in store.list(prefix):
        listing.keys.append(info.key)
        listing.versions.append(info.version)
    return listing
