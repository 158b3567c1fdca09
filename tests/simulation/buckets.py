"""In-memory buckets that record their whole history, so that the simulation can check its invariants afterwards.

A *task* is one invocation of a serverless function, or one action of an outside party. A *step* is a point in the run,
measured by the number of store calls so far.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from math import floor

from fedbucket.protocol.documents import sha256
from fedbucket.protocol.stores import ObjectInfo
from fedbucket.protocol.stores.memory import MemoryStore
from tests.simulation.scheduler import Scheduler


@dataclass(frozen=True)
class Creation:
    """An attempt to create an object.

    Attributes:
        by, event_id: the name and the event id of the writing task. Both are empty during setup.
        step, at: the time of the attempt, in steps and in seconds on the scheduler's clock.
    """

    key: str
    sha256: str
    data: bytes
    by: str
    event_id: str
    step: int
    at: float


class Bucket(MemoryStore):
    """A bucket with a clock of its own.

    Args:
        offset: seconds by which its clock is wrong.
        whole_seconds: whether the current time is rounded down, as in an HTTP date.
        on_created: called with each new key, even if the writer sees its request fail.

    Attributes:
        attempts: all attempts to create an object, successful or not, in order.
        first: the first creation of each key, in order.
        known: the content of every object that the bucket has ever held, by digest.
        created_twice: keys that were created a second time, although they are not in `tampered`.
        tampered: keys that were replaced or removed, which no party has permission to do.
        seen: the task, the key and the content of each successful `stat`.
        listed: the steps at which each (task, prefix) listing was made.
    """

    def __init__(
        self, name: str, scheduler: Scheduler, offset: float, whole_seconds: bool, on_created: Callable[[str], None]
    ) -> None:
        super().__init__(lambda: scheduler.now + offset, f"memory://{name}")
        self.name = name
        self.attempts: list[Creation] = []
        self.first: dict[str, Creation] = {}
        self.known: dict[str, bytes] = {}
        self.created_twice: list[str] = []
        self.tampered: set[str] = set()
        self.seen: set[tuple[str, str, bytes]] = set()
        self.listed: dict[tuple[str, str], list[int]] = {}
        self._scheduler = scheduler
        self._whole_seconds = whole_seconds
        self._on_created = on_created

    def create(self, key: str, data: bytes) -> str:
        scheduler = self._scheduler
        digest = sha256(data)
        event_id = scheduler.current.event_id if scheduler.current else ""
        attempt = Creation(key, digest, bytes(data), self._task_name, event_id, scheduler.step, scheduler.now)
        self.attempts.append(attempt)
        version = super().create(key, data)  # raises if the key exists
        self.known[digest] = attempt.data
        if key not in self.first:
            self.first[key] = attempt
        elif key not in self.tampered:
            self.created_twice.append(key)
        self._on_created(key)
        return version

    def replace(self, key: str, data: bytes) -> None:
        self.tampered.add(key)
        self.known[sha256(data)] = data
        super().replace(key, data)

    def lose(self, key: str) -> None:
        """Remove an object, as an accident would."""
        self.tampered.add(key)
        self.remove(key)

    def stat(self, key: str) -> ObjectInfo:
        info = super().stat(key)
        self.seen.add((self._task_name, key, self.read(key)))
        return self._round_time(info)

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        self.listed.setdefault((self._task_name, prefix), []).append(self._scheduler.step)
        return map(self._round_time, super().list(prefix))

    def has(self, key: object) -> bool:
        """Return whether an object exists now."""
        return str(key) in self._objects

    def existed_at(self, key: object, step: int) -> bool:
        """Return whether an object was created at or before scheduler step `step`."""
        creation = self.first.get(str(key))
        return creation is not None and creation.step <= step

    def age(self, key: object, now: float) -> float:
        """Return an object's age in seconds by the scheduler's clock, which has no offset or rounding."""
        return now - self.first[str(key)].at

    def bytes_of(self, key: object) -> bytes:
        """Return the bytes that a key was first created with."""
        return self.first[str(key)].data

    @property
    def _task_name(self) -> str:
        if self._scheduler.current:
            return self._scheduler.current.name
        return ""

    def _round_time(self, info: ObjectInfo) -> ObjectInfo:
        if self._whole_seconds:
            return replace(info, now=float(floor(info.now)))
        return info
