"""Decide which clients a round does not wait for, because they have missed their last deadlines.

A skipped client is still asked, and its update counts if it arrives before the round closes. Skipping changes only when
a round closes, and never its quorum. A client is awaited again once it shows that it has returned. If it then misses
that deadline too, such signs are ignored for a pause, which doubles each time.

A client that has missed a deadline may start the next round late, because it was still training. If it is awaited, it
gets a whole deadline from its announcement, so that one miss does not cause the next.
"""

import logging
from collections.abc import Collection, Mapping
from contextlib import suppress
from math import ceil

from fedbucket.protocol import keys
from fedbucket.protocol.attendance import (
    TOLERATED_MISSES,
    Attendance,
    MissedDeadlines,
    allows_absences,
    read_missed_deadlines,
)
from fedbucket.protocol.errors import AlreadyExists, NotFound, Refused
from fedbucket.protocol.public import participants
from fedbucket.protocol.records import Cohort, Receipt
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store

log = logging.getLogger(__name__)

_FIRST_PAUSE = 4  # rounds
# After this many rounds, one round waits for a client without any sign of its return, in case its signs were lost.
_FIRST_BLIND_RETRY = 100


def list_skipped(store: Store, settings: FederationSettings, round_: int, clients: Collection[str]) -> list[str]:
    """Return those of `clients` that a round with a quorum does not wait for."""
    missed = read_missed_deadlines(store, settings, round_)
    return [client for client in clients if not _is_awaited(store, settings, round_, client, missed.get(client))]


def lacks_only_skipped(
    store: Store, settings: FederationSettings, round_: int, asked: Collection[str], receipts: Mapping[str, Receipt]
) -> bool:
    """Return whether a round has its quorum, and the answer of every client that it waits for."""
    num_accepted = sum(receipt.outcome == "accepted" for receipt in receipts.values())
    if num_accepted < settings.round.quorum:
        return False
    missed = read_missed_deadlines(store, settings, round_)
    unanswered = [client for client in asked if client not in receipts]
    if any(client not in missed for client in unanswered):  # the usual case, which needs no further request
        return False
    return not any(_is_awaited(store, settings, round_, client, missed[client]) for client in unanswered)


def extend_deadline(store: Store, settings: FederationSettings, round_: int, unanswered: Collection[str]) -> int:
    """Return the age in seconds until which a round with a quorum waits for these clients: one to two deadlines."""
    starts = []
    for client, missed in read_missed_deadlines(store, settings, round_).items():
        if client not in unanswered:
            continue
        try:
            announcement = store.stat(str(keys.Announcement(settings.name, client, round_)))
        except NotFound, Refused:  # a client can create an object that the parent may not read
            continue
        if _is_awaited(store, settings, round_, client, missed):
            starts.append(announcement.created)

    deadline = settings.round.deadline
    if not starts:
        return deadline
    opened_at = store.stat(str(keys.Model(settings.name, round_))).created
    delay = max(0, ceil(max(starts) - opened_at))
    return deadline + min(delay, deadline)


def record_attendance(store: Store, settings: FederationSettings, cohort: Cohort) -> None:
    """Publish the missed deadlines for the round after the cohort's, if there are any. The first record wins."""
    next_round = cohort.round + 1
    has_everyone_answered = not cohort.absent and settings.round.sample is None
    is_last_round = cohort.stopped or next_round >= settings.total_rounds
    if has_everyone_answered or is_last_round or not allows_absences(settings):
        return
    missed = _count_missed_deadlines(store, settings, cohort)
    if not missed:
        return
    attendance = Attendance(federation=settings.name, round=next_round, missed=missed)
    with suppress(AlreadyExists):
        store.create(str(keys.Attendance(settings.name, next_round)), attendance.to_bytes())
        for client, deadlines in missed.items():
            if deadlines.last_round == cohort.round and deadlines.count >= TOLERATED_MISSES:
                message = "%s: %s has missed %d deadlines in a row, and is skipped until it returns"
                log.warning(message, settings.name, client, deadlines.count)


def _count_missed_deadlines(store: Store, settings: FederationSettings, cohort: Cohort) -> dict[str, MissedDeadlines]:
    earlier = read_missed_deadlines(store, settings, cohort.round)
    answered = set(participants(store, settings, cohort.round)).difference(cohort.absent)
    missed = {client: deadlines for client, deadlines in earlier.items() if client not in answered}
    if not cohort.absent:
        return missed
    closed_at = store.stat(str(keys.Cohort(settings.name, cohort.round))).created
    if _is_before_deadline(store, settings, cohort.round, closed_at):
        return missed
    for client in cohort.absent:
        if _is_awaited(store, settings, cohort.round, client, earlier.get(client)):
            earlier_count = earlier[client].count if client in earlier else 0
            missed[client] = MissedDeadlines(count=earlier_count + 1, last_round=cohort.round)
    return missed


def _is_awaited(
    store: Store, settings: FederationSettings, round_: int, client: str, missed: MissedDeadlines | None
) -> bool:
    if missed is None or missed.count < TOLERATED_MISSES:
        return True
    failed_returns = missed.count - TOLERATED_MISSES
    if round_ - missed.last_round > _FIRST_BLIND_RETRY * 2**failed_returns:
        return True
    pause = _FIRST_PAUSE * 2 ** (failed_returns - 1) if failed_returns else 0
    first_round_after_pause = missed.last_round + 1 + pause

    has_returned = False
    for info in store.list(keys.updates(settings.name, client)):
        key = keys.parse(info.key)
        if isinstance(key, keys.Answer) and missed.last_round <= key.round <= round_:
            # A punctual update that its round did not wait for ends any pause: the client has paid for it in vain.
            if key.round > missed.last_round and _is_before_deadline(store, settings, key.round, info.created):
                return True
            has_returned = True
        elif isinstance(key, keys.Announcement | keys.UnmaskAnswer) and first_round_after_pause <= key.round <= round_:
            has_returned = True
    return has_returned and round_ >= first_round_after_pause


def _is_before_deadline(store: Store, settings: FederationSettings, round_: int, time: float) -> bool:
    try:
        opened_at = store.stat(str(keys.Model(settings.name, round_))).created
    except NotFound:  # the model of a closed round may have expired
        return False
    return time - opened_at < settings.round.deadline
