"""Decide when a round closes and with which updates, as a pure function of the receipts and the round's age.

A round closes when a quorum is accepted and either every asked client has answered or the deadline has passed. It is
void when the accepted and the missing answers together can no longer reach the quorum, or when twice the deadline has
passed without a quorum, so no round stays open for ever. In a consortium's study, that limit is `study.wait`.
"""

from collections.abc import Mapping, Sequence

from fedbucket.protocol.records import Cohort, Receipt
from fedbucket.protocol.settings import FederationSettings


def close(
    settings: FederationSettings,
    round_: int,
    asked: Sequence[str],
    receipts: Mapping[str, Receipt],
    age: float,
    frozen_by: str,
) -> Cohort | None:
    """Return the cohort with which the round closes now; None while it stays open.

    Args:
        asked: the round's participants, sorted.
        receipts: the round's receipts, by client.
        age: seconds since the creation of the round's model, by the store's clock.
        frozen_by: the id of the event that triggered this call.
    """
    accepted = sorted(client for client, receipt in receipts.items() if receipt.outcome == "accepted")
    absent = [client for client in asked if client not in receipts]
    quorum = settings.round.quorum
    deadline = settings.round.deadline
    has_quorum = len(accepted) >= quorum
    void = len(accepted) + len(absent) < quorum or (not has_quorum and age >= settings.longest_wait)
    if not void and not (has_quorum and (not absent or age >= deadline)):
        return None
    members = [] if void else [receipts[client].update for client in accepted]
    return Cohort(
        federation=settings.name,
        round=round_,
        members=tuple(member for member in members if member is not None),
        void=void,
        rejected={client: receipt.code for client, receipt in sorted(receipts.items()) if receipt.code is not None},
        withdrawn=tuple(sorted(client for client, receipt in receipts.items() if receipt.outcome == "withdrawn")),
        absent=tuple(absent),
        frozen_by=frozen_by,
    )


def discard(
    settings: FederationSettings,
    round_: int,
    asked: Sequence[str],
    receipts: Mapping[str, Receipt],
    frozen_by: str,
    abandoned: bool = False,
) -> Cohort:
    """Return the void cohort that ends a stopped federation; the arguments are those of `close`."""
    closed = close(settings, round_, asked, receipts, settings.longest_wait, frozen_by)
    assert closed is not None, "every round closes after the longest wait"
    return closed.model_copy(update={"members": (), "void": True, "stopped": True, "abandoned": abandoned or None})
