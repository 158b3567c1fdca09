"""Find and restore the charges that a member's ledger has lost, for example with a restored backup."""

import os
from collections.abc import Sequence
from contextlib import suppress

from fedbucket.client.consortium.approvals import Revocation
from fedbucket.client.consortium.bindings import find_bound_table
from fedbucket.client.consortium.budgets import free_reservations, ledger_for, plan_spending
from fedbucket.client.consortium.member import Member
from fedbucket.client.consortium.uncharged import (
    OtherPersons,
    Uncharged,
    compare_ledger,
    describe_uncharged,
    is_own_decision,
    list_uncharged,
)
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.client.table_choice import select_table
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import Opening, list_member_lists
from fedbucket.protocol.documents import find
from fedbucket.protocol.errors import AlreadyExists, LedgerError, StoreError
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import FederationSettings

_NO_CONSORTIUM = ""


def find_uncharged(member: Member, must_reach: str | None = None) -> list[Uncharged]:
    """Return the studies whose charges are missing from the member's ledgers.

    The ledgers are compared with each consortium's bucket. If only the member's cloud function can read the bucket
    (`relayed`), that function does the comparison, and its stored findings are returned.

    Args:
        must_reach: the consortium for which an unreachable bucket is an error. None means all, and "" means none.
    """
    _compare_ledgers(member, must_reach)
    return list_uncharged(member.client, member.approvals)


def _compare_ledgers(member: Member, must_reach: str | None) -> list[str]:
    """Record the studies whose charges are missing, and return the error of each bucket that cannot be read."""
    errors = []
    for membership in member.client.settings.consortium:
        try:
            if not membership.relayed:
                _require_consortium(member, membership.name)
                compare_ledger(member.client, membership)
        except (StoreError, OSError) as error:
            if must_reach in (None, membership.name):
                raise
            errors.append(str(error))
    return errors


def _require_consortium(member: Member, consortium: str) -> None:
    """Raise StoreError if the bucket lacks the consortium. A shared folder that is not mounted looks empty."""
    parent = member.open_parent(consortium)
    if not list_member_lists(parent, consortium):
        raise StoreError(f"{parent.url} has no consortium {consortium!r}: mount it, or correct `parent` in client.toml")


def describe_missing_charges(member: Member) -> str | None:
    """Return a warning if charges are known to be missing, or if an unreachable bucket leaves that unknown."""
    unreachable = _compare_ledgers(member, must_reach=_NO_CONSORTIUM)
    missing_charges = describe_uncharged(list_uncharged(member.client, member.approvals))
    if missing_charges or not unreachable:
        return missing_charges
    return (
        "the privacy ledger could not be compared with the shared bucket. If it was restored from a backup, more may "
        f"have been spent than is shown. Correct this, and try again: {'; '.join(unreachable)}"
    )


def ask_to_restore(studies: list[Uncharged]) -> str:
    """Return the question that a person answers before `restore_charges`."""
    listed = "; ".join(
        f"{study.federation} ({study.approved_rounds} rounds approved, {len(study.uploaded_rounds)} updates found)"
        for study in studies
    )
    return f"Charge the whole approved cost of {listed}, and withdraw from any that still runs? This cannot be undone."


def restore_charges(member: Member, study: Uncharged, approver: str) -> None:
    """Withdraw from a study, and charge all its approved rounds, even beyond the budget. It can be repeated.

    Raises:
        LedgerError: the study's settings are not those that were signed, so its cost is unknown.
        ConsentRefused: the restored client.toml does not offer the study's table, so the paying ledger is unknown.
    """
    settings = read_settings(member.state, study.federation)
    guarantee = settings.guarantee
    has_signed_settings = settings.sha256 == study.settings_sha256
    # The cost can be computed only from the signed settings, which must use DP and list this member.
    if not has_signed_settings or guarantee is None or settings.entry(member.id) is None:
        raise LedgerError(
            f"the coordinator published other settings for {study.federation} than those that {member.id} signed "
            f"({study.settings_sha256}), so its cost is unknown. Restore a newer backup, or treat the budget as spent"
        )
    dataset = _find_paying_ledger(member, settings)

    # Withdraw first: a lost round may already have been released, and must not be answered again.
    _withdraw(member, settings.name, approver)

    ledger = Ledger(member.state, dataset, member.client.entries)
    is_default_ledger = dataset == member.client.settings.dataset
    if not is_default_ledger and not any(member.state.list(keys.ledger(dataset))):
        # This ledger was first opened after the backup was taken, so it is missing entirely.
        ledger.open(guarantee.unit, guarantee.adjacency, nonce=os.urandom(32))
    spending_by_round = plan_spending(member.id, settings, ledger.chain())
    spendings = spending_by_round[: study.approved_rounds]
    # A study stops being reported as uncharged once every round with an upload has a charge (without uploads, once
    # round 0 has one). Charge those rounds last, so that the study is still reported if this loop is interrupted.
    evidence_rounds = study.uploaded_rounds or (0,)
    first = [spending for spending in spendings if spending.round not in evidence_rounds]
    last = [spending for spending in spendings if spending.round in evidence_rounds]
    for spending in first + last:
        ledger.restore(spending)
    free_reservations(member)  # the withdrawn study no longer needs budget set aside


def select_other_persons(member: Member, uncharged: list[Uncharged], names: Sequence[str]) -> list[str]:
    """Return the full names of the uncharged studies that are said to have used other persons' data.

    Raises:
        LedgerError: a name does not identify one such study, or the member's current signing key approved it.
    """
    candidates = [study.federation for study in uncharged]
    selected = set()
    for name in names:
        matches = [study for study in candidates if study == name or study.endswith(f".{name}")]
        if len(matches) != 1:
            raise LedgerError(
                f"--other-persons: expected one of the studies with missing charges ({', '.join(candidates) or 'none'}"
                f"), got {name!r}. Nothing was changed"
            )
        _require_earlier_key(member, matches[0])
        selected.add(matches[0])
    return sorted(selected)


def _require_earlier_key(member: Member, study: str) -> None:
    """Raise LedgerError if this private state took part in the study, and so must have lost its own charges."""
    store = member.state if member.membership(study).relayed else member.open_parent(study)
    opening = find(store, str(keys.Opening(study)), Opening)
    if opening is not None and is_own_decision(member.client, study, opening.ready.get(member.id)):
        raise LedgerError(
            f"{member.id} approved {study} with its current signing key, so these charges belong to its ledger: run "
            "`fedbucket privacy restore` without --other-persons. Nothing was changed"
        )


def ask_about_persons(studies: Sequence[str]) -> str:
    """Return the question that a person answers before `record_other_persons`."""
    return (
        f"Confirm that no person whose data were used in {', '.join(studies)} is in any table of this site? "
        "Such a person would get a second privacy budget. This cannot be undone."
    )


def record_other_persons(member: Member, study: str, approver: str) -> None:
    """Withdraw from an uncharged study, and record that it needs no charge. The ledger stays as it is."""
    _withdraw(member, study, approver)
    confirmation = OtherPersons(federation=study, approver=approver, decided_at=int(member.clock()))
    with suppress(AlreadyExists):
        member.approvals.create(str(keys.OtherPersons(study)), confirmation.to_bytes())


def _withdraw(member: Member, study: str, approver: str) -> None:
    revocation = Revocation(federation=study, approver=approver, decided_at=int(member.clock()))
    with suppress(AlreadyExists):
        member.approvals.create(str(keys.Revocation(study)), revocation.to_bytes())


def _find_paying_ledger(member: Member, settings: FederationSettings) -> str:
    """Return the ledger that was recorded at approval. If that record is lost too, use the current table's ledger."""
    approved_table = find_bound_table(member, settings.name)
    if approved_table:
        return approved_table.ledger
    return ledger_for(select_table(member.client.settings, settings), settings)
