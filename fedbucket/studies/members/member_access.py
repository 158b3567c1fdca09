"""Open a consortium member's buckets for interactive commands, such as `approve`, and read its studies' status.

The user of a command may have fewer permissions than the member's cloud functions. For a *relayed* member, only those
functions can read the parent bucket, and commands read the copies that the functions keep in private state.
"""

import logging
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path

from fedbucket.client.consortium import copies
from fedbucket.client.consortium.approvals import departure_reason, find_approval, find_departure, has_ended
from fedbucket.client.consortium.member import Member
from fedbucket.client.consortium.tasks import list_approvable_files, may_fail_to_build, read_installed
from fedbucket.client.rounds import Client
from fedbucket.deployment.runtime.client_side import deployed, member_of
from fedbucket.deployment.runtime.sites import has_encoder_libraries
from fedbucket.deployment.self_hosted.retention import erase_working_files
from fedbucket.learners.kinds import task_needs_torch
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import read_members
from fedbucket.protocol.errors import FedbucketError, SettingsError, UpgradeNeeded
from fedbucket.protocol.public import is_stopped
from fedbucket.protocol.settings import FederationSettings, read_client
from fedbucket.protocol.stores import Store, exists, open_store
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.wording import series


def open_member(path: Path) -> Member:
    """Return the member of a client.toml. Its store of masking keys is an empty stand-in, so never train with it."""
    client = _open_client(path)
    if not client.settings.consortium:
        raise SettingsError(
            str(path),
            [f"consortium: is missing: run `fedbucket join INVITATION --client {path}`, which keeps any ledger"],
        )
    if client.settings.approvals is None:
        raise SettingsError(str(path), ["approvals: is missing: a member of a consortium needs a bucket for it"])
    folder = path.resolve().parent
    return Member(
        client=client,
        approvals=open_store(client.settings.approvals, client.settings.identity),
        masking_keys=MemoryStore(time.time),
        clock=time.time,
        folder=folder,
        list_tasks=partial(list_approvable_files, folder),
        has_torch=find_spec("torch") is not None,
        has_encoders=has_encoder_libraries(),
        is_array_task=lambda task: not task_needs_torch(folder / task),
    )


def study_store(member: Member, study: str) -> Store:
    """Return the bucket from which to read a study: the parent bucket, or a relayed member's private state.

    `study` may also be the name of a consortium.
    """
    if member.membership(study).relayed:
        return member.state
    return member.open_parent(study)


def describe_fingerprints(member: Member) -> Iterator[str]:
    """Yield the fingerprint of each consortium's newest member list, as this member sees it."""
    for membership in member.client.settings.consortium:
        members = read_members(study_store(member, membership.name), membership.name)
        if members is not None:
            yield f"Member list of {membership.name}: {members.fingerprint} ({series(list(members.signing_keys))})."
        elif membership.relayed:
            yield f"The member list of {membership.name} arrives with its first study."
        else:
            yield f"{membership.name} has no member list yet."


def is_waiting(store: Store, study: str) -> bool:
    """Return whether a study is still waiting for members to approve or decline it."""
    return not exists(store, str(keys.Opening(study))) and not is_stopped(store, study)


def has_finished(member: Member, study: str) -> bool:
    """Return whether a study has ended for all clients."""
    if exists(member.state, str(keys.Closed(study))):  # the member's own record of the end
        return True
    return exists(study_store(member, study), str(keys.Finished(study)))


def refresh_study(member: Member, study: str) -> FederationSettings:
    """Return the copy of a study's settings in private state. The client acts on this copy.

    The settings are first copied from the parent bucket. For a relayed member, its cloud function copies them instead.

    Raises:
        UpgradeNeeded: this version of fedbucket cannot read the settings.
    """
    if member.membership(study).relayed:
        return copies.read_copied_proposal(member, study)
    # Copying a proposal for the first time logs a reminder to run `fedbucket approve`. The user is already doing that.
    logging.disable(logging.WARNING)
    try:
        settings = copies.copy_proposal(member, study)
    except UpgradeNeeded:
        copies.copy_status(member, study)  # the records of the study's start and stop do not need its settings
        raise
    finally:
        logging.disable(logging.NOTSET)
    copies.copy_status(member, study)
    return settings


def read_own_decision(member: Member, study: str) -> str:
    """Return "undecided", "approved", "withdrawn", "expired", "declined" or "declined (CODE)"."""
    approval = find_approval(member, study)
    if approval is not None and approval.answer != "ready":  # the record holds a refusal, and `answer` is its code
        if approval.answer == "declined":
            return "declined"
        return f"declined ({approval.answer})"
    reason = departure_reason(member, study, approval)
    if reason is None and not member.membership(study).relayed:
        with suppress(FedbucketError, OSError):  # after a restored backup, only the parent knows that the member left
            reason = find_departure(member.open_parent(study), study, member.id)
    if approval is None:
        return reason or "undecided"
    if member.clock() >= approval.expires_at:  # nothing is sent, even before the expiry is confirmed
        reason = reason or "expired"
    if reason == "expired" and has_finished(member, study):  # an expiry no longer matters once the study has ended
        return "approved"
    return reason or "approved"


def can_withdraw(member: Member, study: str) -> bool:
    """Return whether the member has approved a study and not left it, as also holds until an expiry is confirmed."""
    return find_approval(member, study) is not None and not has_ended(member, study)


def is_deployed(member: Member, study: str) -> bool:
    """Return whether cloud functions or a job act for the member in a study, and not `fedbucket client run`."""
    membership = member.membership(study)
    # A deployment records its installed tasks and libraries in private state.
    return membership.relayed or read_installed(member.state, membership.name) is not None


def erase_ended_studies(member: Member) -> None:
    """Delete the checkpoints and embeddings of every study in which the member releases nothing more."""
    for membership in member.client.settings.consortium:
        erase_working_files(member.client, membership.name, partial(has_ended, member))


def relay_decision(path: Path, member: Member, study: str) -> str | None:
    """Send a stored decision or withdrawal to the parent.

    If the member has deployed functions, sending is left to them, because only they may use the member's key store.

    Returns:
        None if the decision was sent. Otherwise a clause for the user that says who will send it, and when.
    """
    from fedbucket.client.consortium import relay  # needs the extra "secure"

    if is_deployed(member, study):
        return "the function does that at its next sweep"
    try:
        member_with_keys = member_of(member.client, path.resolve().parent, str(path))
        relay.clean_up(member_with_keys)
        erase_ended_studies(member_with_keys)
        if _awaits_model(member, study):
            return "`fedbucket client run` does that at its next poll, once it has built the model"
        relay.prepare_study(member_with_keys, study)  # this sends the decision
    except (FedbucketError, OSError) as error:
        return f"`fedbucket client run` retries at its next poll ({error})"
    return None


def _awaits_model(member: Member, study: str) -> bool:
    """Return whether an approved study has a model that only the process that trains can try to build."""
    return not has_ended(member, study) and may_fail_to_build(copies.read_copied_proposal(member, study))


def describe_relay(not_sent: str | None) -> str:
    """Return a sentence for the result of `relay_decision`."""
    if not_sent:
        return f"The coordinator has not been informed yet: {not_sent}."
    return "The coordinator has been informed."


def describe_confirmation(not_sent: str | None) -> str:
    """Return the outcome of confirming a changed table, given the result of `relay_decision`."""
    outcome = "The approval now covers this table."
    if not_sent:  # the approval may have been sent before the table changed
        outcome += f" If the coordinator must still be informed, {not_sent}."
    return outcome


def _open_client(path: Path) -> Client:
    # These commands neither train nor read tickets, so they need no GPU and no access to the inbox.
    settings = read_client(path).model_copy(update={"device": "cpu", "inbox": None})
    folder = path.resolve().parent
    return deployed(settings, folder, data=folder, source=str(path), is_function=False)
