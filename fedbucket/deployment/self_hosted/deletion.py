"""Delete an ended study's models and updates, from the parent bucket or from a client's private state.

Settings, decisions and charges stay. So does a client's newest release that names a ledger entry, and in a consortium
its newest such update: by these, the client detects that its ledger was restored from an older backup. Only files with
noise name an entry. A deletion can be repeated after an interruption.
"""

from contextlib import suppress
from dataclasses import dataclass, field, replace

from fedbucket.client.consent import Agreed
from fedbucket.client.ledger.ledger import ENTRY
from fedbucket.client.ledger.releases import list_newest_releases, list_upload_witnesses
from fedbucket.client.ledger.without_dp import WithoutDp, list_without_dp
from fedbucket.deployment.self_hosted import erasure, retention
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.origins import Origin
from fedbucket.protocol.deletions import Deleted, is_deleted
from fedbucket.protocol.documents import find
from fedbucket.protocol.errors import AccessDenied, AlreadyExists, RunStopped, StoreError
from fedbucket.protocol.public import list_federations, read_settings
from fedbucket.protocol.records import Finished
from fedbucket.protocol.stores import ObjectInfo, PrunableStore, Store, exists
from fedbucket.protocol.stores.cloud import StoredVersion

_KEPT_RECORDS = (
    keys.Settings,
    keys.RequiredVersion,
    keys.Origin,
    keys.Opening,
    keys.Stop,
    keys.Finished,
    keys.Deleted,
    keys.Decision,
    keys.Expiry,
    keys.Departure,
)


@dataclass(frozen=True)
class DeletionPlan:
    """What the deletion of a study removes from one store.

    Attributes:
        kept_updates: the keys of the updates or releases that stay.
        prefixes: the folders in which objects and their versions are deleted.
        versions: the removable objects' versions, if they could be listed, including those of earlier pruning.
    """

    federation: str
    removed: list[ObjectInfo]
    kept_updates: list[str]
    prefixes: list[str]
    versions: list[StoredVersion] = field(default_factory=list)

    def is_removable(self, key: str) -> bool:
        """Return whether the deletion covers an object under one of `prefixes`."""
        parsed = keys.parse(key)
        is_withdrawal = isinstance(parsed, keys.Release) and parsed.withdrawn
        return not (key in self.kept_updates or is_withdrawal or isinstance(parsed, _KEPT_RECORDS))


def plan_parent_deletion(store: Store, federation: str) -> DeletionPlan:
    """Plan to delete all that the study's folders hold, even misnamed uploads; raises RunStopped if it still runs."""
    if not exists(store, str(keys.Finished(federation))):
        remedy = "end it with `fedbucket stop` first"
        if exists(store, str(keys.Stop(federation))):
            remedy = "its stop is pending, and `fedbucket status` shows who must act"
        raise RunStopped(f"{federation} has not finished: {remedy}. Nothing was deleted")
    roster = read_settings(store, federation).roster
    kept_updates = []
    if keys.consortium_of(federation):  # no client reads the uploads of a stand-alone federation that has ended
        for client in roster:
            kept_updates += [witness.key for witness in list_upload_witnesses(store, federation, client)]
    prefixes = [keys.public(federation), keys.rounds(federation)]
    prefixes += [keys.updates(federation, client) for client in roster]
    return _list_removable(store, DeletionPlan(federation, [], kept_updates, prefixes))


def plan_client_deletion(state: Store, federation: str) -> DeletionPlan:
    """Plan to delete a client's copies of the models, its working files, and its releases but the newest charged."""
    prefix = keys.releases(federation)
    newest_releases = [file for file in list_newest_releases(state) if file.key.startswith(prefix)]
    kept_releases = [file.key for file in newest_releases if ENTRY in file.layout.metadata]
    prefixes = [prefix, keys.models(federation), keys.working_files(federation)]
    prefixes.append(keys.Comparison.prefix(federation=federation))
    return _list_removable(state, DeletionPlan(federation, [], kept_releases, prefixes))


def delete_from_parent(store: PrunableStore, plan: DeletionPlan) -> None:
    """Remove the plan's objects with all versions. The deletion is recorded once the first object is gone."""
    if plan.removed:
        erasure.remove_newest_unheld(store, plan.removed, plan.versions)
    _record_deletion(store, plan.federation)
    erasure.erase_objects(store, [info.key for info in plan.removed], plan.prefixes, plan.is_removable)


def count_unerased(store: Store, federation: str) -> int:
    """Return how many removable objects of a deleted study the caller can still list, in any version."""
    try:
        plan = plan_parent_deletion(store, federation)
    except AccessDenied, RunStopped:  # a site's view of the study
        return 0
    current_keys = {info.key for info in plan.removed}
    versioned_keys = {version.key for version in plan.versions if version.size}
    return len(current_keys | versioned_keys)


def delete_from_client(state: PrunableStore, plan: DeletionPlan, dataset: str) -> None:
    """Delete as `delete_from_parent` does, after the ledger `dataset` has recorded what the releases show."""
    releases = [info for info in plan.removed if isinstance(keys.parse(info.key), keys.Release)]
    _keep_record_without_dp(state, dataset, plan.federation)
    retention.mark_releases_pruned(state, dataset, releases)
    delete_from_parent(state, plan)


def delete_masking_key(masking_keys: PrunableStore, federation: str) -> None:
    """Erase a member's key for an ended study's secure aggregation, if it has one."""
    key = str(keys.MaskingKey(federation))
    erasure.erase_objects(masking_keys, [key], [key], lambda listed: listed == key)


def list_dependent_studies(store: Store, federation: str) -> list[str]:
    """Return the studies that are known to hold a copy of the final model: they continue it, or validate it."""
    finished = find(store, str(keys.Finished(federation)), Finished)
    if finished is None:
        return []
    dependents = []
    for name in list_federations(store):
        origin = find(store, str(keys.Origin(name)), Origin)
        continues_model = origin == Origin(source="final", study=federation)
        pins_model = finished.sha256.encode() in store.read(str(keys.Settings(name)))
        if (continues_model or pins_model) and not is_deleted(store, name):
            dependents.append(name)
    return dependents


def _list_removable(store: Store, plan: DeletionPlan) -> DeletionPlan:
    """Return the plan with the objects and versions that it covers."""
    removed = [info for prefix in plan.prefixes for info in store.list(prefix) if plan.is_removable(info.key)]
    versions = []
    with suppress(StoreError):  # the current objects can still be removed, and erasing then reports the error
        versions = erasure.list_erasable(store, plan.prefixes, plan.is_removable)
    return replace(plan, removed=removed, versions=versions)


def _keep_record_without_dp(state: Store, dataset: str, federation: str) -> None:
    """Record a federation of an early version, whose lack of differential privacy only its newest release shows."""
    key = str(keys.WithoutDp(dataset, federation))
    if exists(state, key) or federation not in list_without_dp(state, dataset):
        return
    agreed_key = str(keys.Agreed(federation))
    agreed = Agreed.from_bytes(state.read(agreed_key), agreed_key)
    record = WithoutDp(federation=federation, settings_sha256=agreed.settings_sha256, began_earlier=True)
    with suppress(AlreadyExists):
        state.create(key, record.to_bytes())


def _record_deletion(store: Store, federation: str) -> None:
    with suppress(AlreadyExists):
        store.create(str(keys.Deleted(federation)), Deleted(federation=federation).to_bytes())
