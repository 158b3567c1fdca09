"""Identify a round's cohort, the clients whose masked updates are summed, and list the clients that are absent from it.

The parent and the clients must agree on both, because the masks between members and absent clients do not cancel.
"""

import hashlib
from collections.abc import Iterable, Sequence

from fedbucket.protocol.records import Dealt


def cohort_sha256(model_sha256: str, members: Iterable[Dealt]) -> str:
    """Return the digest that identifies a cohort. It covers the round's model, the members and their uploads.

    Args:
        members: for each member, a record of the secret shares that it has sent, with the digest of its upload.
    """
    lines = [model_sha256, *(f"{member.client} {member.body_sha256}" for member in members)]
    return hashlib.sha256("\n".join(lines).encode()).hexdigest()


def list_absent(roster: Sequence[str], members: Iterable[str]) -> list[str]:
    """Return the clients of the roster that are not members of the cohort, sorted."""
    return sorted(set(roster) - set(members))
