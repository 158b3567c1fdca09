"""Decide what follows when a member's clock is past the end of an approval.

The member's own clock alone stops all sending, so no outside time can extend an approval. Leaving the study and
deleting its masking key cannot be undone. They wait until one of the member's own cloud stores shows the expiry too, or
until it has lasted through a day of polls. The time of the parent bucket is never used.
"""

from contextlib import suppress
from functools import partial

from fedbucket.client.consortium.member import Member
from fedbucket.protocol import keys
from fedbucket.protocol.clock_readings import DAY, ClockLog
from fedbucket.protocol.errors import ExpiryUnconfirmed, NotFound
from fedbucket.protocol.outages import is_folder
from fedbucket.wording import format_time


def is_expiry_confirmed(member: Member, federation: str, expires_at: int) -> bool:
    """Return whether an approval has expired by more than one reading of the member's clock."""
    if member.clock() < expires_at:
        return False
    return _has_expired_in_cloud(member, federation, expires_at) or _open_log(member, federation).read_duration() >= DAY


def note_clock(member: Member, federation: str, expires_at: int) -> None:
    """Count this poll towards the day that confirms an expiry, or restart that day if the approval is in force."""
    now = member.clock()
    if now < expires_at:
        _open_log(member, federation).note(None, now, DAY)
    elif not _has_expired_in_cloud(member, federation, expires_at):
        _open_log(member, federation).note("expired", now, DAY)


def require_unexpired(member: Member, federation: str, expires_at: int) -> None:
    """Raise ExpiryUnconfirmed if the member's clock is past the end of an approval."""
    now = member.clock()
    if now >= expires_at:
        raise ExpiryUnconfirmed(
            f"the approval of {federation} expired on {format_time(expires_at)}, so nothing is sent. {member.id} "
            "leaves the study, and frees any reserved budget, after a day of polls, or at once with `fedbucket "
            f"withdraw`. The coordinator can ask again by `fedbucket start --from {federation}`. If it is not "
            f"{format_time(now)} now, correct this machine's clock and the study continues"
        )


def _has_expired_in_cloud(member: Member, federation: str, expires_at: int) -> bool:
    for store, key in ((member.approvals, keys.Approval(federation)), (member.state, keys.Settings(federation))):
        with suppress(NotFound):
            if not is_folder(store) and store.stat(str(key)).now >= expires_at:
                return True
    return False


def _open_log(member: Member, federation: str) -> ClockLog:
    prefix = keys.ExpiryReading.prefix(federation=federation)
    return ClockLog(member.state, prefix, partial(keys.ExpiryReading, federation))
