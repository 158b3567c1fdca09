"""Run a deployed client's self-checks for `fedbucket doctor`: permissions, privacy ledger, data and keys.

The doctor asks for the checks by creating a small object, the *probe*. The client answers with one `Finding` per check,
in which `sound` says whether the check passed, `came` is the observation, and `todo` is the remedy.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import get_args

from fedbucket.client.consortium.uncharged import compare_ledger, describe_uncharged, list_uncharged
from fedbucket.client.input_checks import check_data, check_keys
from fedbucket.client.ledger.ledger import Ledger
from fedbucket.client.private_state import open_state
from fedbucket.client.rounds import Client
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import list_studies, read_members
from fedbucket.protocol.errors import AlreadyExists, FedbucketError, SettingsError, StoreError, StoreUnavailable
from fedbucket.protocol.probing import Finding, Permission, ProbeResponder, describe_failure, read_alerts_flag
from fedbucket.protocol.settings import Agreement, Membership
from fedbucket.protocol.stores import Store, exists, open_store
from fedbucket.protocol.stores.cloud import CloudStore
from fedbucket.protocol.stores.permissions import Action

# Stands for any other client in permission tests. The id need not exist: a client that can access this folder can
# access every client's folder.
_OTHER_CLIENT = "somebody-else"


def make_responder(
    client: Client, clock: Callable[[], float], environment: Mapping[str, str], folder: Path = Path()
) -> ProbeResponder:
    """Return the responder that answers probes in private state. A relative `data` path starts from `folder`."""

    def checks() -> Iterator[Finding]:
        tables = [client.settings.with_table(name) for name in client.settings.list_tables()]
        one_table_per_ledger = {table.dataset: table for table in tables}
        for settings in one_table_per_ledger.values():
            yield from _check_ledger(replace(client, settings=settings))
        yield from (check_data(table, folder) for table in tables)
        yield from check_keys(client)
        for membership in client.settings.consortium:
            yield _check_membership(client, membership)
            yield from _check_discovery(client, membership)
        if client.settings.masking_keys is not None:
            yield from check_final_deletion(open_store(client.settings.masking_keys, client.settings.identity))

    source_folder = Path(__file__).parent  # the responder hashes this code to identify the deployed version
    return ProbeResponder(
        home=client.state,
        permissions=lambda: _list_permissions(client),
        checks=checks,
        side=source_folder,
        clock=clock,
        alerts=read_alerts_flag(environment),
    )


def _list_permissions(client: Client) -> Iterator[Permission]:
    """Yield the permissions that the client needs and, with `granted=False`, the permissions that it must lack."""
    for agreement in client.settings.agreement:
        if client.inbox is not None:
            yield Permission(client.inbox, "list", keys.tickets(agreement.federation))
            yield Permission(client.inbox, "create in", keys.tickets(agreement.federation), granted=False)
        yield from _list_parent_permissions(client.settings.id, agreement.federation, client.open_parent(agreement))

    for membership in client.settings.consortium:
        study = keys.study_name(membership.name, "probe")  # stands for any study, and need not exist
        parent = _open_consortium_parent(client, membership, study)
        if client.inbox is not None:
            yield Permission(client.inbox, "list", keys.tickets(study))
            yield Permission(client.inbox, "create in", keys.tickets(study), granted=False)
        yield Permission(parent, "list", keys.public(membership.name))
        yield from _list_parent_permissions(client.settings.id, study, parent)

    if client.settings.approvals is not None:
        approvals = open_store(client.settings.approvals, client.settings.identity)
        yield Permission(approvals, "list", "")  # "": the bucket's top level
        yield Permission(approvals, "create in", "", granted=False)
    if client.settings.masking_keys is not None:
        masking_keys = open_state(client.settings.masking_keys, client.settings.identity)
        for action in get_args(Action):
            yield Permission(masking_keys, action, "")


def _open_consortium_parent(client: Client, membership: Membership, federation: str) -> Store:
    """Open a consortium's parent bucket. `open_parent` takes an agreement, so this passes a placeholder."""
    return client.open_parent(Agreement(federation=federation, task="", parent=membership.parent))


def _check_membership(client: Client, membership: Membership) -> Finding:
    """Check that the newest member list has the client's own signing key."""
    # Imported here, because both modules need the extra "secure".
    from fedbucket.client.consortium.private_keys import read_signing_key
    from fedbucket.protocol.consortium.signatures import verifying_key

    check = f"membership of {membership.name}"
    name = membership.name
    todo = (
        "if this site was admitted and has not been removed, correct `state` or restore it; otherwise send the card "
        "from `fedbucket join` to the coordinator for `fedbucket admit`"
    )
    try:
        own_key = verifying_key(read_signing_key(client.state, name))
        parent = _open_consortium_parent(client, membership, name)
        members = read_members(parent, name)
    except FedbucketError as error:
        return describe_failure(check, error, todo)
    not_admitted = Finding(check=check, sound=False, came="the member list lacks this site's signing key", todo=todo)
    if members is None or members.id != membership.id:  # another id means another consortium of the same name
        return not_admitted
    if members.signing_keys.get(client.settings.id) != own_key:
        return not_admitted
    return Finding(check=check, sound=True, came=f"admitted; fingerprint {members.fingerprint}")


def _check_discovery(client: Client, membership: Membership) -> Iterator[Finding]:
    """Check that the client can list a prefix that ends within a name, and gets "not found" for a missing object.

    Finding studies needs both requests. In Google Cloud Storage, the client's permissions are on managed folders, and
    Google does not document whether such permissions allow these requests.
    """
    name = membership.name
    absent_study = keys.study_name(name, "probe-absent")

    def request_missing_objects(parent: Store) -> None:
        exists(parent, str(keys.Finished(absent_study)))
        exists(parent, str(keys.Decision(absent_study, client.settings.id)))

    attempts: dict[str, Callable[[Store], object]] = {
        f"listing of the studies of {name} by a partial name": lambda parent: list_studies(parent, name),
        f"a missing object of {name} is reported as missing": request_missing_objects,
    }
    todo = "once admitted, report this as a fault of fedbucket: studies cannot run with these permissions"
    for check, attempt in attempts.items():
        try:
            attempt(_open_consortium_parent(client, membership, name))
        except FedbucketError as error:
            yield describe_failure(check, error, todo)
        else:
            yield Finding(check=check, sound=True, came="answered as expected")


def check_final_deletion(masking_keys: Store) -> Iterator[Finding]:
    """Check that a deleted masking key cannot be restored from its cloud bucket.

    No finding is yielded if a request is refused, for example because the caller may not read the bucket's settings.
    """
    if not isinstance(masking_keys, CloudStore):
        return
    check = f"final deletion in {masking_keys.url}"
    # `protection` takes the key of an existing object, so create an empty one.
    probe = keys.probe("", "final-deletion")  # "": at the bucket's top level
    try:
        with suppress(AlreadyExists):
            masking_keys.create(probe, b"")
        protection = masking_keys.protection(probe)
    except StoreUnavailable as error:
        yield Finding(check=check, sound=False, came=str(error), todo="check the network, and run the doctor again")
        return
    except StoreError:  # missing permissions have their own findings
        return
    features = {
        "versioning": protection.versions,
        "soft delete": protection.soft_delete,
        "retention": protection.retention,
    }
    enabled_features = ", ".join(name for name, value in features.items() if value)
    if enabled_features:
        todo = "turn that off: a restored masking key can unmask past uploads"
        yield Finding(check=check, sound=False, came=f"deleted keys survive: {enabled_features}", todo=todo)
    else:
        yield Finding(check=check, sound=True, came="no versioning, soft delete or retention was reported")


def _list_parent_permissions(client: str, federation: str, parent: Store) -> Iterator[Permission]:
    """Yield the permissions that a client must have, and must lack, in the parent bucket.

    They follow docs/specification/architecture.md. Only permissions that can be tested without harm are included.
    """
    own_updates = keys.updates(federation, client)
    models = keys.models(federation)
    yield Permission(parent, "list", models)
    yield Permission(parent, "list", own_updates)
    yield Permission(parent, "create in", own_updates)
    yield Permission(parent, "delete from", own_updates, granted=False)
    yield Permission(parent, "create in", models, granted=False)
    for forbidden_prefix in (keys.updates(federation, _OTHER_CLIENT), keys.everything(federation)):
        yield Permission(parent, "list", forbidden_prefix, granted=False)
        yield Permission(parent, "create in", forbidden_prefix, granted=False)


def _check_ledger(client: Client) -> Iterator[Finding]:
    """Check that the privacy ledger exists, is intact and lacks no charge. A client without a budget needs none."""
    if client.settings.budget is None:
        return
    check = f"privacy ledger of {client.settings.dataset!r} in {client.state.url}"
    try:
        Ledger(client.state, client.settings.dataset).read()
        problem = _describe_missing_charges(client)
    except FedbucketError as error:
        todo = (
            "correct `state` if the site has moved, or restore private state from the bucket's object versions; only "
            "for data that were never used: `fedbucket privacy open`"
        )
        yield Finding(check=check, sound=False, came=str(error), todo=todo)
        return
    if problem:
        yield Finding(check=check, sound=False, came=problem, todo="run `fedbucket privacy restore`")
    else:
        yield Finding(check=check, sound=True, came="present and intact")


def _describe_missing_charges(client: Client) -> str | None:
    """Describe the studies whose charges are missing from the ledger, or return None if there are none.

    An unreachable parent bucket is ignored here, because another check reports it.
    """
    for membership in client.settings.consortium:
        with suppress(StoreError, SettingsError, OSError):
            compare_ledger(client, membership)  # stores the records that `list_uncharged` reads
    url = client.settings.approvals
    approvals = open_store(url, client.settings.identity) if url else None
    return describe_uncharged(list_uncharged(client, approvals))
