"""`fedbucket run --simulate`: the same federation with its buckets in this process's memory, for experiments.

A simulation cannot be resumed or verified. Only the final model, the summary, the rounds and the report are kept.
"""

import time
from collections.abc import Callable
from functools import cache, cached_property

from fedbucket.client.memory import memory_bytes
from fedbucket.protocol.errors import RunStopped
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.reports.runs.folder import RunFolder
from fedbucket.wording import size as format_size


class _Bucket(MemoryStore):
    """A bucket that appends its own name and the key of each new object to `created`."""

    def __init__(self, name: str, created: list[tuple[str, str]]) -> None:
        super().__init__(time.time, f"memory://{name}")
        self._name = name
        self._created = created

    def create(self, key: str, data: bytes) -> str:
        version = super().create(key, data)
        self._created.append((self._name, key))
        return version


class MemoryRun(RunFolder):
    """A run's folder whose buckets and private state are in memory, for the lifetime of this object."""

    is_lasting = False  # the buckets do not persist after the run

    @cached_property
    def created(self) -> list[tuple[str, str]]:
        """The bucket's name and the key of each new object, which a forked worker must send to the main process."""
        return []

    @cached_property
    def bucket(self) -> Callable[[str], MemoryStore]:
        """A function that returns the bucket with a given name, and creates it on first use."""
        return cache(lambda name: _Bucket(name, self.created))

    def check_capacity(self, size: int) -> None:
        """Raise RunStopped if `size` bytes exceed this machine's memory, rather than fail hours later."""
        available = memory_bytes()
        if size > available:
            raise RunStopped(
                f"models and updates would take {format_size(size)} of memory, and this machine has "
                f"{format_size(available)}: run without --simulate, or ask fewer sites per round (round.sample)"
            )

    @property
    def parent(self) -> MemoryStore:
        return self.bucket("parent")

    def inbox(self, client: str) -> MemoryStore:
        return self.bucket(f"inbox-{client}")

    def state(self, client: str) -> MemoryStore:
        return self.bucket(f"private-{client}")
