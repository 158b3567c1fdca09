"""Determine from their heartbeats whether a study's parties are running, and whether their fedbucket is new enough."""

from contextlib import suppress
from dataclasses import dataclass

from fedbucket._version import __version__
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.heartbeats import Presence, read_presence
from fedbucket.protocol.errors import AccessDenied
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store
from fedbucket.protocol.versions import is_older, read_requirement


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


def read_liveness(store: Store, settings: FederationSettings) -> Liveness:
    """Return when each party of a study was last seen, and with which version.

    Args:
        store: the parent bucket.

    Example:
        `read_liveness(store, settings).members["north"].last_seen` is the age of north's newest heartbeat in seconds.
    """
    consortium = keys.consortium_of(settings.name)
    assert consortium is not None, "only a consortium's parties send heartbeats"
    requirement = read_requirement(store, settings.name)
    needed_version = requirement.version if requirement else __version__  # which this process would publish
    now = _read_clock(store, consortium)
    members = {}
    for client in settings.roster:
        with suppress(AccessDenied, PermissionError):  # a member may lack access to other members' heartbeats
            members[client] = read_presence(store, consortium, client, now)
    parent = read_presence(store, consortium, client=None, now=now)
    return Liveness(needed_version, parent, members)


def _read_clock(store: Store, consortium: str) -> float:
    """Return the store's current time, which comes with any object's metadata. Every consortium has a member list."""
    return next(store.list(keys.Members.prefix(consortium=consortium))).now
