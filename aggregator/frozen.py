"""Store a round's cohort (the updates to average) or the outcome of its unmasking exactly once.

Concurrent calls of the parent's function may compute different records. The first write wins, which is called freezing
the record, and every call continues with the stored record.
"""

from dataclasses import dataclass
from typing import Generic, TypeVar

from fedbucket.protocol.errors import AlreadyExists, NotFound
from fedbucket.protocol.records import Cohort, Outcome
from fedbucket.protocol.stores import ObjectInfo, Store

_Record = TypeVar("_Record", Cohort, Outcome)


@dataclass(frozen=True)
class Frozen(Generic[_Record]):
    """A stored record.

    Attributes:
        info: the object's metadata, with its age by the store's clock; None if this call has just created it.
    """

    record: _Record
    info: ObjectInfo | None = None

    @property
    def is_new(self) -> bool:
        """Whether this call has created the record."""
        return self.info is None

    def is_younger_than(self, seconds: float) -> bool:
        """Return whether the record was created within the last `seconds`."""
        return self.info is None or self.info.is_younger_than(seconds)

    def is_responsibility_of(self, event_id: str, time_limit: float) -> bool:
        """Return whether the call that handles `event_id` is responsible for acting on the record.

        It is responsible if the same event froze the record. No call may run for more than `time_limit` seconds. Once
        the record is that old, the call that froze it has finished or crashed, so any call may take over.
        """
        return self.record.frozen_by == event_id or not self.is_younger_than(time_limit)


def find_frozen(store: Store, key: str, kind: type[_Record]) -> Frozen[_Record] | None:
    """Return the record at `key`; None if there is none."""
    try:
        return _read_frozen(store, key, kind)
    except NotFound:
        return None


def freeze_record(store: Store, key: str, record: _Record) -> Frozen[_Record]:
    """Store `record` unless another call was first, and return the stored record."""
    try:
        store.create(key, record.to_bytes())
    except AlreadyExists:
        return _read_frozen(store, key, type(record))
    return Frozen(record)


def _read_frozen(store: Store, key: str, kind: type[_Record]) -> Frozen[_Record]:
    info = store.stat(key)
    return Frozen(kind.from_bytes(store.read(key), key), info)
