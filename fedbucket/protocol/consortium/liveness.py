"""Determine from their heartbeats whether a study's parties are running, and whether their fedbucket is new enough.

`FIRST_VERSION` (0.2.0) sends no heartbeats, so a party without any heartbeat may be running that version.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from fedbucket.protocol import keys
from fedbucket.protocol.consortium.heartbeats import Presence, read_presence
from fedbucket.protocol.consortium.records import MemberEntry, list_studies, read_members
from fedbucket.protocol.errors import AccessDenied
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store
from fedbucket.protocol.versions import FIRST_VERSION, is_older, read_requirement


@dataclass(frozen=True)
class Liveness:
    """The parties of a study, as their heartbeats show them.

    Attributes:
        required_version: the oldest version of fedbucket that can take part.
        members: each member's presence by id, for the members on the roster whose heartbeats the caller may read.
    """

    required_version: str
    parent: Presence
    members: dict[str, Presence]

    def is_too_old(self, party: Presence) -> bool:
        """Return whether a party is known to run an older version than the study needs."""
        return party.version is not None and is_older(party.version, self.required_version)

    def may_be_too_old(self, party: Presence) -> bool:
        """Return whether a party's version is unknown, and could be older than the study needs."""
        return party.version is None and is_older(FIRST_VERSION, self.required_version)

    def select_members(self, has_property: Callable[[Presence], bool]) -> list[str]:
        """Return the ids of the members with a property, such as `is_too_old`."""
        return [client for client, presence in self.members.items() if has_property(presence)]


def read_liveness(store: Store, settings: FederationSettings, required_version: str | None = None) -> Liveness:
    """Return when each party of a study was last seen, and with which version.

    Args:
        store: the parent bucket.
        required_version: the version that a study needs if it is not published yet; None reads it from the bucket.

    Example:
        `read_liveness(store, settings).members["north"].last_seen` is the age of north's newest heartbeat in seconds.
    """
    consortium = keys.consortium_of(settings.name)
    assert consortium is not None, "only a consortium's parties send heartbeats"
    if required_version is None:
        requirement = read_requirement(store, settings.name)
        required_version = requirement.version if requirement else FIRST_VERSION
    now = _read_clock(store, consortium)
    members = {}
    for client in settings.roster:
        with suppress(AccessDenied, PermissionError):  # a member may lack access to other members' heartbeats
            members[client] = read_presence(store, consortium, client, now)
    parent = read_presence(store, consortium, client=None, now=now)
    return Liveness(required_version, parent, members)


def list_unseen_left_out(store: Store, settings: FederationSettings) -> list[MemberEntry]:
    """Return the consortium's members that are not on the study's roster, and whose version is unknown.

    These members may run version 0.2.0. A study that this version cannot read then affects them although they take no
    part in it: they can no longer approve any study of the consortium.
    """
    consortium = keys.consortium_of(settings.name) or ""
    member_list = read_members(store, consortium)
    now = _read_clock(store, consortium)
    if member_list is None:
        return []
    left_out = [member for member in member_list.members if member.id not in settings.roster]
    return [member for member in left_out if read_presence(store, consortium, member.id, now).version is None]


def find_newer_study(store: Store, consortium: str) -> str | None:
    """Return a study of the consortium that version 0.2.0 cannot read; None if there is none."""
    for name in list_studies(store, consortium):
        requirement = read_requirement(store, name)
        if requirement is not None and is_older(FIRST_VERSION, requirement.version):
            return name
    return None


def _read_clock(store: Store, consortium: str) -> float:
    """Return the store's current time, which comes with any object's metadata. Every consortium has a member list."""
    return next(store.list(keys.Members.prefix(consortium=consortium))).now
