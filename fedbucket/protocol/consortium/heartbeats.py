"""Heartbeats: the signs of life that a consortium's members and its parent leave in the parent bucket.

A heartbeat holds only the sender's version of fedbucket, and how it is triggered. All ages are measured by the store's
clock. The sender's own clock only determines the day in the key. Because keys contain the day, a reader finds a running
party's newest heartbeat by listing only today's and yesterday's keys.
"""

import logging
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal

from pydantic import Field

from fedbucket._version import __version__
from fedbucket.protocol import keys
from fedbucket.protocol.errors import (
    AlreadyExists,
    InvalidDocument,
    NotFound,
    ObjectTooLarge,
    Refused,
    StoreError,
    StoreUnavailable,
)
from fedbucket.protocol.settings.fields import absent_unless_used
from fedbucket.protocol.stores import ObjectInfo, Store
from fedbucket.protocol.versions import Extensible, Version, is_older

log = logging.getLogger(__name__)

INTERVAL = 3600  # the time between two heartbeats of a party whose version stays the same, in seconds
DAY = 86400  # seconds
_PAUSE_AFTER_OUTAGE = 300  # seconds
_MAX_HEARTBEAT_SIZE = 4096  # bytes
_MAX_PER_INTERVAL = 3  # enough for the usual heartbeat, an upgrade and its rollback

Trigger = Literal["event", "timer", "job", "process", "cron"]
"""What makes a member answer a step: a ticket's event, the polls of a function's timer call, of a scheduled job or of a
lasting process, or one poll per start on the member's own schedule."""


class Heartbeat(Extensible):
    """`_heartbeats/DAY.N.unmask.json`: a party has started a sweep or a poll, with this version of fedbucket.

    It is unrelated to unmasking. `keys.heartbeat` explains the suffix.

    Attributes:
        trigger: a member's `Trigger`. A later version may add values.
        poll_seconds: the fixed pause between a member's polls, if it has set one.
    """

    version: Version
    trigger: str | None = Field(None, exclude_if=absent_unless_used)
    poll_seconds: int | None = Field(None, ge=0, lt=2**63, exclude_if=absent_unless_used)


@dataclass(frozen=True)
class Presence:
    """When a party was last seen, and with which version of fedbucket.

    Attributes:
        last_seen: the age of its newest heartbeat in seconds; None if the party has never sent one.
        version: the version in that heartbeat; None if there is none, or it is damaged.
        trigger, poll_seconds: as in that heartbeat. Versions before 0.6.0 report neither.
    """

    last_seen: float | None = None
    version: str | None = None
    trigger: str | None = None
    poll_seconds: int | None = None

    @property
    def is_silent(self) -> bool:
        """Whether the party used to send heartbeats, but has not sent any for a day."""
        return self.last_seen is not None and self.last_seen >= DAY


class HeartbeatSender:
    """Sends one party's heartbeats. It remembers when it sent the last one, so that most calls make no request."""

    def __init__(self, trigger: Trigger | None = None, poll_seconds: int | None = None) -> None:
        self._trigger = trigger
        self._poll_seconds = poll_seconds
        self._last_sent: dict[str, float] = {}

    def send(self, store: Store, consortium: str, client: str | None, now: float) -> None:
        """Write a heartbeat every hour, and at once if the version has changed. A failure of the store is only logged.

        Args:
            client: the member's id; None for the parent.
            now: seconds since 1970.
        """
        # The elapsed time is negative if the clock was set back, which must not suspend the heartbeats.
        if consortium in self._last_sent and 0 <= now - self._last_sent[consortium] < INTERVAL:
            return
        heartbeat = Heartbeat(version=__version__, trigger=self._trigger, poll_seconds=self._poll_seconds)
        try:
            newest_age = _send_if_due(store, keys.heartbeats(consortium, client), now, heartbeat)
            self._last_sent[consortium] = now - newest_age
        except (StoreError, OSError) as error:
            # A member cannot write until it is admitted, so failures can be normal. The sweep reports their cause.
            # Pause heartbeats during an outage, because retrying each one would use up a minute of the sweep's time.
            if isinstance(error, StoreUnavailable):
                # Backdate the last heartbeat, so that the next one is due after `_PAUSE_AFTER_OUTAGE`.
                self._last_sent[consortium] = now - INTERVAL + _PAUSE_AFTER_OUTAGE
            log.debug("%s: could not leave a heartbeat: %s", consortium, error)


def read_presence(store: Store, consortium: str, client: str | None, now: float) -> Presence:
    """Return when a party was last seen, and with which version. `client` is a member's id, or None for the parent."""
    prefix = keys.heartbeats(consortium, client)
    heartbeats = _list_recent(store, prefix, now)
    if not heartbeats:  # none today or yesterday, so search all days
        heartbeats = list(store.list(prefix))
    newest = _find_newest(heartbeats)
    if newest is None:
        return Presence()
    return _read_heartbeat(store, newest)


def _read_heartbeat(store: Store, newest: ObjectInfo) -> Presence:
    try:
        heartbeat = Heartbeat.from_bytes(store.read(newest.key, limit=_MAX_HEARTBEAT_SIZE), newest.key)
    except InvalidDocument, NotFound, ObjectTooLarge, Refused:
        return Presence(newest.age)
    return Presence(newest.age, heartbeat.version, heartbeat.trigger, heartbeat.poll_seconds)


def list_old_heartbeats(store: Store, consortium: str) -> list[ObjectInfo]:
    """Return the heartbeats that can be deleted: all except each party's newest.

    Without any heartbeat, a silent party would be mistaken for one that has not started yet.
    """
    by_party: defaultdict[str, list[ObjectInfo]] = defaultdict(list)
    parent_heartbeats = list(store.list(keys.heartbeats(consortium, client=None)))
    member_uploads = list(store.list(f"{consortium}/updates/"))
    for info in parent_heartbeats + member_uploads:
        if keys.is_heartbeat(info.key):
            folder, _, _ = info.key.rpartition("/")
            by_party[folder].append(info)

    old_heartbeats = []
    for heartbeats in by_party.values():
        heartbeats.sort(key=_by_creation)
        old_heartbeats += heartbeats[:-1]
    return old_heartbeats


def _send_if_due(store: Store, prefix: str, now: float, heartbeat: Heartbeat) -> float:
    """Return the age of the newest heartbeat, after creating one if it is due."""
    recent = _list_recent(store, prefix, now)
    newest = _find_newest(recent)
    if newest is not None and newest.is_younger_than(INTERVAL):
        reported = _read_heartbeat(store, newest).version
        if not _must_report_change(reported, heartbeat.version, recent):
            return newest.age
    # Keys sort by day and then by number. Take today's first key that sorts after all recent keys: that is number 0 if
    # there is no heartbeat today yet.
    day = int(now // DAY)
    highest_key = max((info.key for info in recent), default="")
    for number in range(keys.MAX_NUMBER):
        key = keys.heartbeat(prefix, day, number)
        if key > highest_key:
            with suppress(AlreadyExists):  # another instance was first
                store.create(key, heartbeat.to_bytes())
            break
    return 0.0


def _must_report_change(reported: str | None, version: str, recent: list[ObjectInfo]) -> bool:
    """Return whether to report `version` before the next heartbeat is due."""
    if reported in (None, version):
        return False
    if is_older(reported, version):
        return True
    # This is a rollback, or the party runs two versions side by side, which must not write in turn at every poll.
    return sum(info.is_younger_than(INTERVAL) for info in recent) < _MAX_PER_INTERVAL


def _list_recent(store: Store, prefix: str, now: float) -> list[ObjectInfo]:
    """Return today's heartbeats or, if there are none, yesterday's."""
    day = int(now // DAY)
    heartbeats = list(store.list(keys.heartbeats_of_day(prefix, day)))
    if heartbeats:
        return heartbeats
    return list(store.list(keys.heartbeats_of_day(prefix, day - 1)))


def _find_newest(heartbeats: list[ObjectInfo]) -> ObjectInfo | None:
    return max(heartbeats, key=_by_creation, default=None)


def _by_creation(info: ObjectInfo) -> tuple[float, str]:
    return info.created, info.key
