"""Erase objects with all their versions, for the deletion of a study. A folder on disk has no versions."""

from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta

from fedbucket.protocol.errors import AccessDenied, Held, Retained, StoreError
from fedbucket.protocol.stores import ObjectInfo, PrunableStore, Store
from fedbucket.protocol.stores.cloud import CloudStore, StoredVersion
from fedbucket.wording import count


def list_erasable(store: Store, prefixes: Sequence[str], is_removable: Callable[[str], bool]) -> list[StoredVersion]:
    """Return the versions under these prefixes whose keys are removable, in the order in which to erase them."""
    if not isinstance(store, CloudStore):
        return []
    versions = [version for prefix in prefixes for version in store.list_stored_versions(prefix)]
    return [version for version in versions if is_removable(version.key)]


def remove_newest_unheld(
    store: PrunableStore, objects: Sequence[ObjectInfo], versions: Sequence[StoredVersion]
) -> None:
    """Remove the newest of one or more objects that is not on hold; raises Retained if nothing could be removed."""
    *newer, oldest = sorted(objects, key=lambda info: info.created, reverse=True)
    for info in newer:
        with suppress(Held):
            remove_first(store, info, versions)
            return
    remove_first(store, oldest, versions)


def remove_first(store: PrunableStore, newest: ObjectInfo, versions: Sequence[StoredVersion]) -> None:
    """Remove a study's newest object. If no retention period covers it, none covers the older ones.

    Raises:
        Retained: a policy protects the object, and nothing has changed.
    """
    if not isinstance(store, CloudStore):
        store.remove(newest.key)
        return
    try:
        for version in versions:
            if version.key == newest.key and version.is_current:
                _erase_if_permitted(store, version)  # S3's Object Lock allows a removal that only hides the object
        store.remove(newest.key)
    except Held as error:
        raise Held(f"{error}. Rerun once that is lifted. This run deleted nothing") from error
    except Retained as error:
        period = _describe_retention(store, newest)
        remedy = "Rerun once that has ended or is lifted. Nothing was deleted from this bucket"
        raise Retained(f"{error}{period}. {remedy}") from error


def erase_objects(
    store: PrunableStore, current_keys: Sequence[str], prefixes: Sequence[str], is_removable: Callable[[str], bool]
) -> None:
    """Remove the current objects, and erase every version of the removable ones under `prefixes`.

    Raises:
        Retained: a hold or a policy protects some objects. All others are erased.
        StoreError: versions may remain for another reason.
    """
    retained: dict[str, Retained] = {}
    for key in current_keys:
        try:
            store.remove(key)
        except Retained as error:
            retained[key] = error
    retained |= _erase_versions(store, prefixes, lambda key: is_removable(key) and key not in retained)
    if retained:
        first_error = next(iter(retained.values()))
        raise Retained(
            f"the deletion is incomplete, because {count(len(retained), 'object')} could not be erased. "
            f"{first_error}. Rerun once that has ended or is lifted"
        )


def _erase_versions(store: Store, prefixes: Sequence[str], is_removable: Callable[[str], bool]) -> dict[str, Retained]:
    """Return the refusal for each protected key; raises StoreError if a new listing shows a version of any other."""
    if not isinstance(store, CloudStore):
        return {}
    retained: dict[str, Retained] = {}
    problem = "the deletion is incomplete, because old versions may remain"
    try:
        for version in list_erasable(store, prefixes, is_removable):
            if version.key in retained:
                continue  # erasing its delete marker would restore the object
            try:
                store.erase_version(version)
            except Retained as error:
                retained[version.key] = error
        remaining = [version for version in list_erasable(store, prefixes, is_removable) if version.key not in retained]
    except AccessDenied as error:
        raise AccessDenied(f"{problem}: {error}. Rerun with {store.erasing_permission}") from error
    except StoreError as error:
        raise StoreError(f"{problem}: {error}") from error
    if remaining:
        raise StoreError(f"{problem}: {store.url} still lists {count(len(remaining), 'version')}. Rerun")
    return retained


def describe_soft_deletion(store: Store, existing_key: str) -> str | None:
    """Say until when objects that were just erased can be restored; None if they cannot."""
    if not isinstance(store, CloudStore):
        return None
    days = None
    with suppress(StoreError):  # the caller may have access only to objects
        days = store.read_soft_delete_days()
    if days == 0:
        return None
    if days is None:
        return "Any soft-deleted copies. The bucket's period could not be read; the modules' default is 30 days."
    end = _date_after(store.stat(existing_key).now, days)
    return f"Soft-deleted copies, which an administrator can restore for {count(days, 'day')}, at most until {end}."


def _erase_if_permitted(store: CloudStore, version: StoredVersion) -> None:
    try:
        store.erase_version(version)
    except Retained:
        raise
    except AccessDenied:
        return  # `erase_objects` reports that, after the current objects are removed


def _describe_retention(store: CloudStore, info: ObjectInfo) -> str:
    with suppress(StoreError):
        days = store.protection(info.key).retention
        if days:
            return f" (objects are kept for {count(days, 'day')}, this one until {_date_after(info.created, days)})"
    return ""


def _date_after(timestamp: float, days: int) -> date:
    return datetime.fromtimestamp(timestamp, UTC).date() + timedelta(days=days)
