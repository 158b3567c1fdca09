"""The object keys of heartbeats. `keys.parse` does not recognise them, so a heartbeat triggers no step of a round."""

import re

from fedbucket.protocol.keys.patterns import FEDERATION, IDENTIFIER

_HEARTBEAT = re.compile(rf"{FEDERATION}/(public|updates/{IDENTIFIER})/_heartbeats/[^/]+", re.ASCII)


def heartbeats(consortium: str, client: str | None) -> str:
    """Return the prefix of a member's heartbeats or, if `client` is None, of the parent's heartbeats.

    The folder cannot clash with a study's folder, because a study's name has no underscore.
    """
    folder = "public" if client is None else f"updates/{client}"
    return f"{consortium}/{folder}/_heartbeats/"


def heartbeats_of_day(prefix: str, day: int) -> str:
    """Return the prefix of a party's heartbeats on one day, counted from 1970."""
    return f"{prefix}{day:06d}."


def heartbeat(prefix: str, day: int, number: int) -> str:
    """Return the key of a day's `number`-th heartbeat, from 0.

    The key ends in ".unmask.json" only because the IAM conditions of existing deployments allow that suffix.
    """
    return f"{heartbeats_of_day(prefix, day)}{number:04d}.unmask.json"


def is_heartbeat(key: str) -> bool:
    """Return whether a key belongs to a heartbeat."""
    return _HEARTBEAT.fullmatch(key) is not None
