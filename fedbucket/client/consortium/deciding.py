"""Record a person's decision on a study, for `fedbucket approve` and `fedbucket withdraw`.

An `Approval` holds either decision: the answer "ready" approves the study, and any other answer refuses it.
"""

from contextlib import suppress

from fedbucket.client.blocks import ClientBlocks
from fedbucket.client.consortium.approvals import Approval, Revocation, check_approval, find_approval, has_ended
from fedbucket.client.consortium.approved_reading import record_reading
from fedbucket.client.consortium.bindings import BoundTable, describe_remedy, has_released, observe_table, record_table
from fedbucket.client.consortium.budgets import free_reservations, reserve_cost
from fedbucket.client.consortium.member import Member
from fedbucket.client.consortium.own_codes import record_own_codes
from fedbucket.client.ledger.ledger import Ledger, read_chains
from fedbucket.protocol import keys
from fedbucket.protocol.errors import AlreadyExists, ConsentRefused
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import exists


def record_approval(
    member: Member, settings: FederationSettings, approval: Approval, table: BoundTable | None = None
) -> None:
    """Store a decision, after reserving the cost of an approved study. The client later sends it to the parent.

    Args:
        table: the table that was reviewed; None for the table that the client's settings name now.

    Raises:
        ConsentRefused: a decision exists already, the study has started or ended, or it does not match the approval.
        BudgetExceeded, LedgerError: the cost cannot be reserved. No decision was stored.
    """
    check_approval(member, settings, approval)
    if exists(member.state, str(keys.Opening(settings.name))):
        raise ConsentRefused(f"{settings.name} no longer waits for approvals: it has started or ended")
    if find_approval(member, settings.name) is not None:
        raise _already_decided(member, settings.name)

    free_reservations(member)  # only those of studies that have ended, expired or been withdrawn from
    if approval.answer == "ready":
        reserve_cost(member, settings, approval)
        reviewed = table or observe_table(member, settings, with_query=False)
        # The table is recorded first, so that no approval ever exists without it.
        record_table(member, settings.name, reviewed, approval.approver)
        record_own_codes(member.approvals, member.client.settings, settings)
        record_reading(member.approvals, settings)
    try:
        member.approvals.create(str(keys.Approval(settings.name)), approval.to_bytes())
    except AlreadyExists:
        raise _already_decided(member, settings.name) from None


def record_table_change(member: Member, settings: FederationSettings, table: BoundTable, approver: str) -> None:
    """Approve a changed table for a study, and move the study's reservation to that table's ledger.

    Raises:
        ConsentRefused: the approval is not in force, or something was released under it.
        BudgetExceeded, LedgerError: the cost cannot be reserved. Nothing was changed.
    """
    approval = find_approval(member, settings.name)
    if approval is None or has_ended(member, settings.name):
        raise ConsentRefused(f"{member.id} has no approval of {settings.name} in force, so there is nothing to confirm")
    if has_released(member, settings.name):
        remedy = describe_remedy(settings.name, is_released=True)
        raise ConsentRefused(f"{settings.name} has had a release, so its table can no longer be changed. {remedy}")

    reserve_cost(member, settings, approval)  # in the ledger that the client's settings name now
    record_own_codes(member.approvals, member.client.settings, settings)
    record_table(member, settings.name, table, approver)
    # End the study's old reservation, in whichever other ledger it is.
    for chain in read_chains(member.state, member.client.entries):
        if chain.genesis.dataset != table.ledger:
            Ledger(member.state, chain.genesis.dataset, member.client.entries).end_reservation(settings.sha256)


def record_refusal(member: Member, refusal: Approval) -> None:
    """Store a refusal, even if the study's settings are unreadable; raises ConsentRefused if a decision exists."""
    assert refusal.answer != "ready", "an approval must use record_approval, which reserves the study's cost"
    try:
        member.approvals.create(str(keys.Approval(refusal.federation)), refusal.to_bytes())
    except AlreadyExists:
        raise _already_decided(member, refusal.federation) from None


def record_withdrawal(member: Member, federation: str, approver: str) -> None:
    """Withdraw the client from a study and free its reservation. From now on it is charged for no further round.

    The client's next poll deletes its key for secure aggregation, and informs the parent.

    Raises:
        ConsentRefused: the study was not approved.
    """
    approval = find_approval(member, federation)
    if approval is None or approval.answer != "ready":
        raise ConsentRefused(
            f"{member.id} has not approved {federation}, so there is nothing to withdraw. To refuse a waiting study, "
            "run `fedbucket approve --decline`"
        )
    revocation = Revocation(federation=federation, approver=approver, decided_at=int(member.clock()))
    with suppress(AlreadyExists):
        member.approvals.create(str(keys.Revocation(federation)), revocation.to_bytes())
    free_reservations(member)
    ClientBlocks(member.client.settings).delete(federation)  # any on-disk blocks of the study's table


def _already_decided(member: Member, federation: str) -> ConsentRefused:
    return ConsentRefused(
        f"{member.id} has already decided on {federation}, and a decision cannot be changed. To leave an approved "
        "study, run `fedbucket withdraw`"
    )
