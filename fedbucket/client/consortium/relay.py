"""A member's side of a study: it relays a person's decision, answers the rounds, and cleans up afterwards.

1. The member copies the parent's proposal into its private state.
2. A person reviews the copy, and approves or declines the study.
3. For an approved study, the member reserves the privacy cost and creates a masking key for secure aggregation.
4. The member signs its decision ("ready", or a reason for declining), keeps it in private state, and uploads it.
5. The parent publishes the *opening*, which lists the members that take part. `client.rounds` then answers the rounds.
6. The member *closes* the finished study: it deletes the masking key, frees the reservation and copies the result.

A member that withdraws, or whose approval expires, uploads a *departure*. `has_ended` is about this member's part in a
study: it is true once the member has declined, departed from or closed the study, even if the others continue.

Every step can be repeated, and can be interrupted anywhere.
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Literal

from fedbucket.client import rounds
from fedbucket.client.consortium import member_reads
from fedbucket.client.consortium.approvals import (
    Approval,
    check_approval,
    check_approval_is_own,
    departure_reason,
    drop_closed_studies,
    find_approval,
    has_ended,
    list_vanished_studies,
    poll_has_ended,
)
from fedbucket.client.consortium.bindings import complete_bound_table, require_bound_table
from fedbucket.client.consortium.budgets import free_reservations, reserve_cost
from fedbucket.client.consortium.copies import copy_ending, copy_proposal, copy_status, read_copied_proposal
from fedbucket.client.consortium.dictionaries import send_dictionary
from fedbucket.client.consortium.expiry import note_clock, require_unexpired
from fedbucket.client.consortium.member import Member
from fedbucket.client.consortium.offers import send_offers
from fedbucket.client.consortium.private_keys import create_masking_key, read_signing_key
from fedbucket.client.consortium.tasks import detect_installed, find_task, may_fail_to_build, record_installed
from fedbucket.client.consortium.terms import study_client, study_settings
from fedbucket.client.consortium.uncharged import compare_ledger, require_complete_ledger
from fedbucket.client.rounds import Client
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import (
    Decision,
    DeclineCode,
    Departure,
    Expiry,
    Opening,
    list_member_lists,
    list_studies,
)
from fedbucket.protocol.documents import find
from fedbucket.protocol.endings import describe_run_end
from fedbucket.protocol.errors import (
    AccessDenied,
    AlreadyExists,
    ConsentRefused,
    FedbucketError,
    NotFound,
    StoreError,
    StoreUnavailable,
    UpgradeNeeded,
)
from fedbucket.protocol.failures import collect_failures
from fedbucket.protocol.listing import list_keys
from fedbucket.protocol.outages import describe_vanished, is_folder, require_present
from fedbucket.protocol.records import Finished
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.retired import require_current_methods
from fedbucket.protocol.stores import Store, exists
from fedbucket.protocol.triggers.events import ObjectCreated
from fedbucket.protocol.versions import require_version

log = logging.getLogger(__name__)

_UNSIGNED = "0" * 128  # a placeholder with the length of an Ed25519 signature in hexadecimal


def handle(member: Member, event: ObjectCreated) -> None:
    """Run the step that a new object in the client's inbox triggers, for a study or a stand-alone federation."""
    federation = getattr(keys.parse(event.key), "federation", "")  # "" if the object belongs to no federation
    if keys.consortium_of(federation) is None:
        rounds.handle(member.client, event)
        return
    client = prepare_study(member, federation)
    if client is not None:
        rounds.handle(client, event)


def send_heartbeats(member: Member) -> None:
    """Send a heartbeat to the parent of every consortium.

    Call this before reading any data, so that a missing or late heartbeat cannot reveal anything about the rows.
    """
    for membership in member.client.settings.consortium:
        with suppress(FedbucketError, OSError):  # the sweep reports an unreachable bucket when it lists the studies
            parent = member.open_parent(membership.name)
            if is_folder(parent) and not list_member_lists(parent, membership.name):
                continue  # a heartbeat would recreate a shared folder that has dropped out
            member.heartbeats.send(parent, membership.name, member.id, member.clock())


def sweep(
    member: Member, observe: rounds.Observer = lambda *_: None, on_ready: Callable[[], None] = lambda: None
) -> None:
    """Advance every stand-alone federation and every study; raises an ExceptionGroup if some failed.

    Args:
        observe: called for each federation with the client, its agreement, and whether a round was answered.
        on_ready: called whenever this sweep sends the decision "ready" for a study.
    """
    started_at = member.client.pace.clock()
    failures: list[Exception] = []
    with collect_failures(failures):
        clean_up(member)  # first, because it works without the parent, and training may use up the time limit
    send_heartbeats(member)

    study_clients: list[Client] = []
    for membership in member.client.settings.consortium:
        with collect_failures(failures):
            record_installed(member, membership.name)  # notes the installed tasks and libraries in private state
            studies = _list_studies_if_admitted(member, membership.name)
            if studies is None:
                continue  # nothing can be sent yet
            for federation in studies:
                with collect_failures(failures):
                    client = _advance_study(member, federation, on_ready)
                    if client is not None:
                        study_clients.append(client)
        # At the admission, the permission to write may take effect after the one to read.
        with collect_failures(failures), suppress(AccessDenied):
            send_offers(member, membership.name)
        with collect_failures(failures), suppress(AccessDenied):
            send_dictionary(member, membership.name)

    for client in (member.client, *study_clients):  # `member.client` has the stand-alone federations
        for agreement in client.settings.agreement:
            with collect_failures(failures):
                answer = rounds.sweep_federation(client, agreement, started_at)
                observe(client, agreement, answer is not None)
    if failures:
        raise ExceptionGroup("sweep", failures)


def _advance_study(member: Member, federation: str, on_ready: Callable[[], None] = lambda: None) -> Client | None:
    """Close or prepare a study. A study that needs a later version is logged, and does not fail the sweep."""
    try:
        if close_if_finished(member, federation):
            return None
        return prepare_study(member, federation, on_ready=on_ready)
    except UpgradeNeeded as error:
        log.warning("%s", error, extra={"fields": {"event_type": "upgrade_needed", "federation": federation}})
        return None


def list_open_studies(member: Member, consortium: str) -> list[str]:
    """Return the studies in the parent bucket that the member has not closed."""
    studies = list_studies(member.open_parent(consortium), consortium)
    if not studies:
        require_no_vanished_study(member, consortium, studies)
    return drop_closed_studies(member, consortium, studies)


def require_no_vanished_study(member: Member, consortium: str, published: list[str]) -> None:
    """Raise StoreUnavailable if the member takes part in a study that is not among those `published`."""
    vanished = list_vanished_studies(member, consortium, published)
    if vanished:
        problem = describe_vanished(member.open_parent(consortium), vanished[0])
        raise StoreUnavailable(f"{problem}. If it is gone for good, run `fedbucket withdraw`")


def _list_studies_if_admitted(member: Member, consortium: str) -> list[str] | None:
    """Return the open studies, or None if the member has not been admitted yet.

    A denied listing counts as "not admitted yet" only if the member has never copied a study of this consortium.
    """
    try:
        return list_open_studies(member, consortium)
    except NotFound, StoreUnavailable:
        raise
    except StoreError as error:  # not only AccessDenied: across clouds, a member has no credentials until admission
        if list_studies(member.state, consortium):
            raise
        message = "%s: not admitted yet: waiting for access to the shared bucket (%s)"
        log.warning(message, consortium, error, extra={"fields": {"event_type": "admission_waiting"}})
        return None


def prepare_study(
    member: Member,
    federation: str,
    on_decided: Callable[[], None] = lambda: None,
    on_ready: Callable[[], None] = lambda: None,
) -> Client | None:
    """Copy a study, relay the decision on it, and return the client that answers its rounds.

    Return None if the study has not started, or if the member does not take part in it.

    Args:
        on_decided: called if a person has decided and the study still waits for others.
        on_ready: called if this call has sent the decision "ready".

    Raises:
        ConsentRefused: the study is not what was approved, or its task is not installed. Nothing was charged.
        BudgetExceeded, LedgerError: the study's cost could not be reserved.
        ExpiryUnconfirmed: the approval has expired, but only by the member's own clock so far.
        UpgradeNeeded: the study needs a later version, and the member has neither declined nor left it.
    """
    if federation in member.running_studies:
        with member_reads.prefetched(member, federation, member_reads.for_running_study) as reader:
            records = _relay_study(reader, federation, on_decided, on_ready)
    else:  # most of those reads would be wasted, at every poll
        records = _relay_study(member, federation, on_decided, on_ready)
    if records is None:
        member.running_studies.discard(federation)
        return None
    member.running_studies.add(federation)
    return study_client(member, *records)


def _relay_study(
    member: Member, federation: str, on_decided: Callable[[], None], on_ready: Callable[[], None]
) -> tuple[FederationSettings, Approval, Opening] | None:
    """Copy a study and relay the decision on it. Return its records if it has started and the member takes part."""
    try:
        settings = _read_or_copy_proposal(member, federation)
    except UpgradeNeeded as error:
        if error.concerns(member.id):  # the member is on the roster, or the roster is unknown
            is_out_of_study = _relay_refusal(member, federation)
            if not is_out_of_study:
                raise
        return None
    is_on_roster = settings.entry(member.id) is not None
    if not is_on_roster or exists(member.state, str(keys.Closed(federation))):
        return None

    copy_status(member, federation)  # brings the opening, if any, from the parent bucket into private state
    opening = find(member.state, str(keys.Opening(federation)), Opening)
    approval = find_approval(member, federation)
    is_in_opening = opening is not None and member.id in opening.ready
    # A member that has restored an old backup can be in the opening although its approval is lost. It can still
    # withdraw, so continue in that case to send its departure.
    if approval is None and not is_in_opening:
        return None

    _check_clock(member, federation, approval)
    if approval is not None and opening is None and not _has_lapsed(member, approval):
        _relay_decision(member, settings, approval, on_ready)
        on_decided()
    has_left = _send_departure_if_left(member, federation, approval)
    if has_left:
        return None
    if approval is None or approval.answer != "ready":
        return None
    if opening is None or not is_in_opening:  # the study has not started, or has started without this member
        return None
    return settings, approval, opening


def _has_lapsed(member: Member, approval: Approval) -> bool:
    """Return whether an approval has expired or been withdrawn. The parent then gets only the departure."""
    return approval.answer == "ready" and departure_reason(member, approval.federation, approval) is not None


def _check_clock(member: Member, federation: str, approval: Approval | None) -> None:
    """Note the time, and raise ExpiryUnconfirmed while only the member's clock shows that the approval has expired."""
    if approval is None or approval.answer != "ready":
        return
    note_clock(member, federation, approval.expires_at)
    if member.clock() < approval.expires_at or has_ended(member, federation):
        return
    # The model of a finished study is still saved. The study's client checks the clock again before it sends anything.
    has_started = exists(member.state, str(keys.Opening(federation)))
    if not has_started or not exists(member.open_parent(federation), str(keys.Finished(federation))):
        require_unexpired(member, federation, approval.expires_at)


def _relay_decision(
    member: Member, settings: FederationSettings, approval: Approval, on_ready: Callable[[], None]
) -> None:
    """Send a person's decision on a waiting study, and record the table that the approval holds for."""
    decision = _send_decision(member, approval, partial(_decide, member, settings, approval))
    if decision is not None and decision.answer == "ready":
        on_ready()
    if not has_ended(member, settings.name):
        complete_bound_table(member, settings)


def _read_or_copy_proposal(member: Member, federation: str) -> FederationSettings:
    try:
        return read_copied_proposal(member, federation)
    except NotFound:
        # Approvers see the study as soon as it is copied. Look for lost charges first (after a restored backup, for
        # example), because they would make the remaining budget look too large.
        compare_ledger(member.client, member.membership(federation))
        return copy_proposal(member, federation)


def _relay_refusal(member: Member, federation: str) -> bool:
    """Relay a refusal or a withdrawal for a study whose settings need a later version of fedbucket.

    Returns:
        Whether the member is out of the study, and so needs no upgrade.
    """
    copy_status(member, federation)
    opening = find(member.state, str(keys.Opening(federation)), Opening)
    if opening is not None and member.id not in opening.ready:
        return True
    approval = find_approval(member, federation)
    if approval is None:
        return False
    if opening is None and approval.answer != "ready":
        check_approval_is_own(member, federation, approval)
        _send_decision(member, approval, partial(_sign_decision, member, approval, approval.answer))
        return True
    return _send_departure_if_left(member, federation, approval)


def _send_departure_if_left(member: Member, federation: str, approval: Approval | None) -> bool:
    """Return whether the member has withdrawn or its approval has expired. If so, inform the parent."""
    reason = departure_reason(member, federation, approval)
    if reason is None:
        return False
    departure = Departure(federation=federation, client=member.id, reason=reason)
    parent = member.open_parent(federation)
    key = str(keys.Departure(federation, member.id))
    if not exists(parent, key):
        require_present(parent, federation)  # nobody would read a departure from a study that has vanished
        _create_once(parent, key, departure.to_bytes())
    return True


def _is_on_roster(member: Member, federation: str) -> bool:
    try:
        return copy_proposal(member, federation).entry(member.id) is not None
    except UpgradeNeeded as error:
        return error.concerns(member.id)


def close_if_finished(member: Member, federation: str) -> bool:
    """Return whether a study has ended. If so, delete its masking key, free its reservation and copy its result."""
    finished = find(member.open_parent(federation), str(keys.Finished(federation)), Finished)
    if finished is None:
        return False
    member.masking_keys.remove(str(keys.MaskingKey(federation)))  # first, so that no error below can preserve the key
    if _is_on_roster(member, federation):
        compare_ledger(member.client, member.membership(federation))  # notes the studies whose charges are missing
        copy_status(member, federation)
        copy_ending(member, finished, federation)
        fields = {"event_type": "study_closed", "federation": federation, "reason": finished.reason}
        log.info(
            "%s: study closed: %s",
            federation,
            describe_run_end(finished.round, finished.reason),
            extra={"fields": fields},
        )
    _create_once(member.state, str(keys.Closed(federation)), finished.to_bytes())
    clean_up(member)
    return True


def clean_up(member: Member) -> bool:
    """Delete the masking key and free the reservation of every study in which the client releases nothing more.

    Returns:
        Whether a key or a reservation is left.
    """
    has_key = False
    for key, info in list_keys(member.masking_keys, "", keys.MaskingKey).items():  # "": the whole bucket
        if poll_has_ended(member, key.federation):
            member.masking_keys.remove(info.key)
        else:
            has_key = True
    has_reservation = free_reservations(member)
    return has_key or has_reservation


def _send_decision(member: Member, approval: Approval, decide: Callable[[], Decision]) -> Decision | None:
    """Upload and return the client's signed decision; None if the parent already has it.

    The decision is first stored in private state, so that every attempt uploads the same decision.
    """
    federation = approval.federation
    parent = member.open_parent(federation)
    upload_key = str(keys.Decision(federation, member.id))
    if exists(parent, upload_key):
        return None
    state_key = str(keys.KeptDecision(federation))
    if not exists(member.state, state_key):
        _create_once(member.state, state_key, decide().to_bytes())
    decision = Decision.from_bytes(member.state.read(state_key), state_key)
    if decision.client != member.id:
        raise ConsentRefused(f"{member.state.url} is the private state of {decision.client}: give each site its own")
    if decision.answer == "ready":  # first, so that the parent never sees an approval without its end
        _create_once(parent, str(keys.Expiry(federation, member.id)), Expiry(expires_at=approval.expires_at).to_bytes())
    _create_once(parent, upload_key, decision.to_bytes())
    log.info("%s: sent the decision: %s", federation, decision.answer)
    return decision


def _decide(member: Member, settings: FederationSettings, approval: Approval) -> Decision:
    """Return the signed decision for an approval.

    Before answering "ready", check the table, task and model, reserve the privacy cost, and create the masking key.
    """
    check_approval(member, settings, approval)
    if approval.answer != "ready":
        return _sign_decision(member, approval, approval.answer)

    require_version(member.state, settings.name)
    require_current_methods(settings)
    # An approval is bound to its table, including the SQL query that made the table, if any. Check first that the table
    # exists, because a missing table would be recorded as having no query.
    member.check_header(settings)
    require_bound_table(member, settings)
    task = find_task(detect_installed(member), settings)
    study_settings(member, settings, task, approval.other_budget)  # runs the consent checks
    if settings.uses_dp:  # only a study with DP is charged to the ledger
        require_complete_ledger(member.client, settings.name, approvals=member.approvals)
    if may_fail_to_build(settings):
        member.build_model(settings, task, member.open_parent(settings.name))

    reserve_cost(member, settings, approval)
    masking_key = None
    if settings.secure_aggregation is not None:
        masking_key = create_masking_key(member.masking_keys, settings.name, member.client.random_bytes)
    return _sign_decision(member, approval, "ready", masking_key)


def _sign_decision(
    member: Member, approval: Approval, answer: Literal["ready"] | DeclineCode, masking_key: str | None = None
) -> Decision:
    """Return the member's signed decision. `masking_key` is the public half of its key for secure aggregation."""
    decision = Decision(
        federation=approval.federation,
        client=member.id,
        settings_sha256=approval.settings_sha256,
        answer=answer,
        masking_key=masking_key,
        rounds=approval.rounds if answer == "ready" else None,
        signature=_UNSIGNED,
    )
    signing_key = read_signing_key(member.state, member.membership(approval.federation).name)
    signature = signing_key.sign(decision.signed_text).hex()
    return decision.model_copy(update={"signature": signature})


def _create_once(store: Store, key: str, data: bytes) -> None:
    if not exists(store, key):
        with suppress(AlreadyExists):
            store.create(key, data)
