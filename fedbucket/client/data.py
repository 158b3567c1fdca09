"""Locate a client's data: a local path, an object or prefix in a bucket, or any text that the task interprets.

Objects in a bucket are downloaded to a local cache at a pinned version, and again only if they were replaced.
"""

import logging
import os
import shutil
from collections.abc import Container, Sequence
from contextlib import suppress
from pathlib import Path, PurePath, PurePosixPath

from fedbucket.client.private_state import make_private
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import AccessDenied, NotFound, SettingsError
from fedbucket.protocol.settings import ClientSettings, Identity
from fedbucket.protocol.stores import ObjectInfo, Store, open_store
from fedbucket.protocol.stores.cloud import CloudStore
from fedbucket.protocol.stores.urls import in_bucket
from fedbucket.tables.blocks.scratch import staging_folder
from fedbucket.tables.formats.provenance import combine_digests, read_file_digest, read_object_digest
from fedbucket.tables.formats.sources import Source
from fedbucket.tables.formats.stale_parts import LOG_FOLDERS, VERSIONED

log = logging.getLogger(__name__)

_PARQUET = ".parquet"
_HUDI_MARKERS = (".hoodie/hoodie.properties", ".hoodie_partition_metadata")  # the reader of tables must see them
_BLOCK = 2**24  # bytes per request: a compromise between the number of requests and memory


def client_source(folder: Path, settings: ClientSettings, cache: Path | None) -> str:
    """Return the `data_source` of a client, with its `[file]` declaration and its scratch folder."""
    source = data_source(folder, settings.data, cache, settings.identity)
    if not settings.file and not settings.scratch:
        return source
    declared = Source.of(source, settings.file)
    declared.scratch = Path(settings.scratch) if settings.scratch else None
    return declared


def choose_download_scratch(settings: ClientSettings) -> str | None:
    """Return `scratch` if the client's table is in a bucket. A local table is also read where that disk is missing."""
    if in_bucket(settings.data):
        return settings.scratch
    return None


def data_source(folder: Path, data: str, cache: Path | None, identities: Sequence[Identity] = ()) -> str:
    """Return the argument for the task's data(): a local path if there is one, and otherwise `data` unchanged.

    Args:
        folder: the base of a relative path in `data`.
        data: a path, the URL of an object or a prefix (gs://, az://, s3://), or any text.
        cache: the folder for downloads from buckets; None to download nothing.
        identities: the client's identities in other clouds.

    Raises:
        NotFound: there is no such object, and no object under such a prefix.
        SettingsError: an object's name cannot be the name of a local file.
    """
    with suppress(OSError):  # too long to be a path, so it is text for the task
        if (folder / data).exists():
            return str((folder / data).resolve())
    if cache is not None and (found := in_bucket(data)):
        bucket, name = found
        return str(fetch(open_store(bucket, identities), name, cache))
    return data


def find_query_digest(folder: Path, data: str, identities: Sequence[Identity] = ()) -> str | None:
    """Return the digest of the query that made a table; None if it is no extract, or does not exist.

    Nothing is downloaded but the footers of Parquet objects. The arguments are as for `data_source`.
    """
    location = in_bucket(data)
    if location is None:
        return _find_local_digest(folder / data)
    store = with_any_names(open_store(location[0], identities))
    try:
        objects = list_objects(store, location[1])
    except NotFound:
        return None
    candidates = [info for info in objects.values() if info.key == location[1] or info.key.lower().endswith(_PARQUET)]
    return combine_digests({read_object_digest(store, info) for info in candidates})


def _find_local_digest(path: Path) -> str | None:
    if os.path.isfile(path):  # noqa: PTH113 - unlike pathlib, it accepts text that is too long for a path
        return read_file_digest(path)
    if not os.path.isdir(path):  # noqa: PTH112
        return None
    files = (file for file in path.rglob("*") if file.name.lower().endswith(_PARQUET) and file.is_file())
    shown = (file for file in files if not any(part.startswith(".") for part in file.relative_to(path).parts))
    return combine_digests(set(map(read_file_digest, shown)))


def fetch(store: Store, name: str, cache: Path) -> Path:
    """Return the local copy of the object `name`, or the folder of copies of all objects under the prefix `name`.

    Cached copies of earlier versions are removed.
    """
    store = with_any_names(store)
    found = require_objects(store, name)
    copy = mirror(store, name, found, cache)
    is_single_object = any(info.key == name for info in found.values())
    if is_single_object:
        return copy / next(iter(found))
    return copy


def with_any_names(store: Store) -> Store:
    """Return a view of a bucket in which objects may have any names, as a client's data do."""
    if isinstance(store, CloudStore):
        return store.with_any_names()
    return store


def list_objects(store: Store, name: str) -> dict[str, ObjectInfo]:
    """Return the data that `name` stands for, by their paths below a local copy. Every reader of data uses this.

    Args:
        store: as `with_any_names` returns it.

    Raises:
        SettingsError: an object's name cannot be the name of a local file.
    """
    try:
        return _find(store, name)
    except ValueError as error:
        raise SettingsError("client.toml", [f"data: {store.url}/{name}: {error}"]) from error


def require_objects(store: Store, name: str) -> dict[str, ObjectInfo]:
    """Return `list_objects`; raises NotFound if there are none."""
    found = list_objects(store, name)
    if not found:
        stem = name.rstrip("/")
        raise NotFound(f"data: there is no object {stem} in {store.url}, and none under {stem}/")
    return found


def mirror(
    store: Store, name: str, found: dict[str, ObjectInfo], cache: Path, only: Container[str] | None = None
) -> Path:
    """Return a folder with the objects that `list_objects` has found, and remove the copies of earlier versions.

    Args:
        only: the paths to download; every other file is then empty. None downloads all.
    """
    versions = sha256("\n".join(f"{local} {info.version}" for local, info in found.items()).encode())
    home = _copy_home(store, name, cache, is_outline=only is not None)
    copy = home / versions
    if not copy.exists():
        _copy(store, name, found, copy, cache, found if only is None else only)
        for other in home.iterdir():
            if other != copy:
                shutil.rmtree(other, ignore_errors=True)  # another process may be removing it too
    return copy


def list_copies(data: str, cache: Path, identities: Sequence[Identity] = ()) -> list[Path]:
    """Return the folders in `cache` that hold copies of `data`."""
    location = in_bucket(data)
    if location is None or not any(cache.glob("*")):
        return []
    store = open_store(location[0], identities)
    homes = (_copy_home(store, location[1], cache, is_outline) for is_outline in (False, True))
    return [home for home in homes if home.exists()]


def _copy_home(store: Store, name: str, cache: Path, is_outline: bool) -> Path:
    return cache / sha256(f"{store.url}/{name}{' (outline)' if is_outline else ''}".encode())


def _find(store: Store, name: str) -> dict[str, ObjectInfo]:
    """Return the objects by their paths below the local copy; raises ValueError for a name that cannot be a path."""
    _check_path(name.removesuffix("/"))
    if name.endswith("/"):
        return _under(store, name)
    try:
        info = store.stat(name)
    except NotFound:
        return _under(store, f"{name}/")
    below = _under(store, f"{name}/") if info.size == 0 else {}  # Azure Data Lake shows a directory as an empty object
    return below or {name.rpartition("/")[2]: info}


def _under(store: Store, prefix: str) -> dict[str, ObjectInfo]:
    """Return the objects under a prefix, without directory markers and hidden files."""
    listed = {info.key.removeprefix(prefix): info for info in store.list(prefix)}
    folders = {str(folder) for local in listed for folder in PurePosixPath(local).parents}
    found = {}
    hidden = []
    for local, info in listed.items():
        is_empty_marker = info.size == 0 and (local in folders or local.endswith("_$folder$"))
        if not local or local.endswith("/") or is_empty_marker:
            continue
        _check_path(local)
        if local in folders:
            raise ValueError(f"{local!r} is both an object and a folder: rename one")
        if any(part.startswith(".") for part in local.split("/")) and not local.endswith(_HUDI_MARKERS):
            hidden.append(local)
        else:
            found[local] = info
    if hidden:
        log.warning("data: left out %d hidden objects under %r, such as %r", len(hidden), prefix, hidden[0])
    return found


def _check_path(name: str) -> None:
    """Raise ValueError unless each part of a name is one file name, so that a copy stays inside its folder."""
    for part in name.split("/"):
        if part in ("", ".", "..") or PurePath(part).name != part or "\0" in part or len(part.encode()) > 255:
            raise ValueError(f"the object name {name!r} cannot be a local path: rename it")


def _copy(
    store: Store, name: str, found: dict[str, ObjectInfo], copy: Path, cache: Path, wanted: Container[str]
) -> None:
    make_private(copy.parent)
    with staging_folder(cache) as folder:
        whole = folder / "whole"
        whole.mkdir()
        if all(info.key != name for info in found.values()) and _is_in_versioned_table(store, name):
            (whole / VERSIONED).touch()
        for local, info in found.items():
            (whole / local).parent.mkdir(parents=True, exist_ok=True)
            if local in wanted:
                _download(store, info, whole / local)
            else:
                (whole / local).touch(exist_ok=False)
        try:
            whole.rename(copy)
        except OSError:
            if not copy.exists():  # otherwise another process finished the same copy first
                raise


def _is_in_versioned_table(store: Store, name: str) -> bool:
    """Return whether a prefix is a partition of a Delta, Hudi or Iceberg table, as far as the client may look."""
    parts = name.strip("/").split("/")
    while parts and ("=" in parts[-1] or parts[-1] == "data"):
        is_data = parts.pop() == "data"
        with suppress(AccessDenied):
            for log_folder in ("metadata",) if is_data else LOG_FOLDERS:
                objects = store.list("/".join([*parts, log_folder, ""]))
                if any(not is_data or info.key.endswith(".metadata.json") for info in objects):
                    return True
    return False


def _download(store: Store, info: ObjectInfo, path: Path) -> None:
    buffer = bytearray(min(_BLOCK, info.size))
    with path.open("xb") as file:
        for offset in range(0, info.size, _BLOCK):
            part = memoryview(buffer)[: info.size - offset]
            store.read_into(info.key, offset, part, info.version)
            file.write(part)
