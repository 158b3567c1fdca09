"""Check a client's training data and its keys for secure aggregation, for `fedbucket doctor`.

Each check returns a `Finding`, in which `sound` says whether it passed (None if it was not checked), `came` is the
observation, and `todo` is the remedy. A finding never holds data or a private key.
"""

import os
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from fedbucket.client.data import require_objects, with_any_names
from fedbucket.client.rounds import Client
from fedbucket.protocol import shell
from fedbucket.protocol.errors import FedbucketError, SettingsError
from fedbucket.protocol.file_names import is_system_file
from fedbucket.protocol.probing import Finding
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings import Agreement, ClientSettings, FederationSettings
from fedbucket.protocol.stores import Store, open_store
from fedbucket.protocol.stores.urls import in_bucket

_DATA_SUFFIXES = {".csv", ".gz", ".json", ".jsonl", ".npy", ".npz", ".parquet", ".tsv", ".txt", ".zip"}
_FIX_DATA = "correct `data` in client.toml, or let this site's identity read it"
_FIX_KEY = "set `key` in the agreement to the private key whose public half is in the study's settings"


def check_data(settings: ClientSettings, folder: Path) -> Finding:
    """Check that the training data are readable and not empty. `folder` is the base of a relative path."""
    check = f"training data {settings.data}"
    try:
        has_content = _has_content(settings, folder)
    except (FedbucketError, OSError, ValueError) as error:
        return Finding(check=check, sound=False, came=_format_one_line(error), todo=_FIX_DATA)
    if has_content is None:
        return Finding(check=check, sound=None, came="not checked: neither a file nor a bucket; the task interprets it")
    if not has_content:
        return Finding(check=check, sound=False, came="empty", todo=_FIX_DATA)
    return Finding(check=check, sound=True, came="readable")


def check_keys(client: Client) -> Iterator[Finding]:
    """Yield a finding for each agreement that names a private key, or whose federation needs one."""
    for agreement in client.settings.agreement:
        published = _read_published_settings(client, agreement)
        needs_key = published is not None and published.secure_aggregation is not None
        if agreement.key is not None or needs_key:
            yield _check_key(client, agreement, published)


def _has_content(settings: ClientSettings, folder: Path) -> bool | None:
    """Return whether the training data are non-empty, by reading one byte.

    Return None if `data` is neither a path nor a bucket, but a string that the task interprets.
    """
    path = folder / settings.data
    location = in_bucket(settings.data)
    if location:
        bucket, name = location
        store = with_any_names(open_store(bucket, settings.identity))  # data files need not be named like protocol keys
        return _has_nonempty_object(store, name)

    # The built-in tasks always read `data` as a path, whereas a custom task may give it another meaning.
    reads_table = any(agreement.task in ("table", "statistics") for agreement in settings.agreement)
    is_url = "://" in settings.data
    looks_like_path = Path(settings.data).is_absolute() or path.suffix in _DATA_SUFFIXES
    is_path = looks_like_path and not is_url
    # Unlike pathlib, `os.path.exists` does not raise for text that is too long for a path.
    if not (reads_table or is_path or os.path.exists(path)):  # noqa: PTH110
        return None
    return _has_nonempty_file(path)


def _has_nonempty_file(path: Path) -> bool:
    """Return whether `path` is a non-empty file, or a folder that contains one."""
    files: Iterable[Path]
    if path.is_dir():
        files = (entry for entry in path.rglob("*") if entry.is_file() and not is_system_file(entry.relative_to(path)))
    else:
        files = [path]
    for file in files:
        with file.open("rb") as stream:
            if stream.read(1):
                return True
    return False


def _has_nonempty_object(store: Store, name: str) -> bool:
    """Return whether any data object is non-empty. One byte is read, to test the permission too."""
    for info in require_objects(store, name).values():
        if info.size:
            first_byte = memoryview(bytearray(1))
            store.read_into(info.key, 0, first_byte, info.version)
            return True
    return False


def _read_published_settings(client: Client, agreement: Agreement) -> FederationSettings | None:
    """Return the federation's published settings.

    Return None if the federation has not started or its bucket is unreachable. Other checks report these cases.
    """
    with suppress(FedbucketError):
        return read_settings(client.open_parent(agreement), agreement.federation)
    return None


def _check_key(client: Client, agreement: Agreement, published: FederationSettings | None) -> Finding:
    """Check that an agreement's private masking key is readable, and matches the public key in `published`."""
    check = f"masking key for {agreement.federation}"
    try:
        from fedbucket.client.masking.private_key import public_line  # only secure aggregation needs its library
        from fedbucket.client.masking.trial_keys import warn_of_trial_key

        key = client.open_key(agreement)
    except ModuleNotFoundError as error:
        return Finding(check=check, sound=False, came=str(error), todo=shell.pip_install("secure"))
    except (FedbucketError, OSError) as error:
        return Finding(check=check, sound=False, came=_format_one_line(error), todo=_FIX_KEY)

    public_key = public_line(key)
    notice = warn_of_trial_key(client.settings, key, published)
    refusal = None
    if notice is not None:
        refusal = Finding(check=check, sound=False, came=str(replace(notice, remedy="")), todo=notice.remedy)
    if published is None:
        observation = "readable; not compared: the study's settings were not found"
        return refusal or Finding(check=check, sound=None, came=observation)
    entry = published.entry(client.settings.id)
    if published.secure_aggregation is None:
        return Finding(check=check, sound=True, came="readable; the study does not use secure aggregation")
    if entry is None or entry.key != public_key:
        agreed_key = entry.key if entry else "no such site"
        mismatch = f"its public half is {public_key}, the study has {agreed_key}"
        return Finding(check=check, sound=False, came=mismatch, todo=_FIX_KEY)
    return refusal or Finding(check=check, sound=True, came="matches the public key in the study's settings")


def _format_one_line(error: Exception) -> str:
    if isinstance(error, SettingsError):
        return "; ".join(error.problems)
    return str(error)
