"""In-memory buckets with a manual clock, creation events and a log of attempted writes."""

from collections.abc import Callable
from dataclasses import dataclass

from fedbucket.protocol import keys
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import Refused
from fedbucket.protocol.stores import Store
from fedbucket.protocol.stores.memory import MemoryStore, _Object


@dataclass
class Clock:
    """Seconds since 1970, moved by hand."""

    now: float = 1_700_000_000.0

    def __call__(self) -> float:
        return self.now

    def advance(self, seconds: float) -> None:
        self.now += seconds


class Bucket(MemoryStore):
    """A bucket that calls `created` with each new key, even if the writer sees its request fail.

    Attributes:
        attempts: (key, SHA-256) of every attempt to create an object, in order.
        closed: keys that are listed, but for which `read` and `stat` fail. In a cloud, this happens when a writer
            encrypts an object with its own key.
    """

    def __init__(self, clock: Clock, url: str = "memory://", created: Callable[[str], None] | None = None) -> None:
        super().__init__(clock, url)
        self._notify = created
        self.attempts: list[tuple[str, str]] = []
        self.closed: set[str] = set()

    def create(self, key: str, data: bytes) -> str:
        self.attempts.append((key, sha256(data)))
        version = super().create(key, data)
        if self._notify is not None:
            self._notify(key)
        return version

    def _get(self, key: str, version: str | None) -> _Object:
        if key in self.closed:
            raise Refused(f"{key}: refused with 400 ResourceIsEncryptedWithCustomerEncryptionKey")
        return super()._get(key, version)


def contents(store: Store) -> dict[str, bytes]:
    """Return everything in a bucket, by key."""
    return {info.key: store.read(info.key) for info in store.list("")}


def state_without_agreement(state: Store) -> dict[str, bytes]:
    """Return a client's private state without its record of the agreed settings."""
    kept = {}
    for key, data in contents(state).items():
        is_agreement = isinstance(keys.parse(key), keys.Agreed)
        if not is_agreement:
            kept[key] = data
    return kept


def foreign_keys(store: Store) -> list[str]:
    """Return the keys in a bucket that are not part of the protocol."""
    unrecognized = [info.key for info in store.list("") if keys.parse(info.key) is None]
    return [key for key in unrecognized if not keys.is_heartbeat(key)]
