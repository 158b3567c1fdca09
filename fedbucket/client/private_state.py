"""A client's private state. On a local disk it is owner-only (0700 and 0600), and symbolic links are refused."""

import logging
import os
import shlex
import stat
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from fedbucket.protocol import keys, system
from fedbucket.protocol.errors import SettingsError, StoreError
from fedbucket.protocol.file_names import is_system_file
from fedbucket.protocol.settings import ClientSettings, Identity
from fedbucket.protocol.stores import PrunableStore, Store, Writer, exists, open_store
from fedbucket.protocol.stores.file import TEMPORARY, FileStore

log = logging.getLogger(__name__)

_FOLDER_MODE = 0o700
_FILE_MODE = 0o600
_PERMISSION_BITS = 0o777  # read, write and execute, for owner, group and others
_GROUP_AND_OTHER_BITS = 0o077  # the permission bits of group and others


def open_state(url: str, identities: Sequence[Identity] = ()) -> PrunableStore:
    """Return the private state at `url`. A state folder of this user that others can read is set to mode 0700.

    Raises:
        SettingsError: `open_store` rejects the URL, or other users can access the folder and it is not safe to change
            its mode.
    """
    store = open_store(url, identities)
    if not isinstance(store, FileStore):
        return store
    with suppress(OSError):  # a missing folder is created later, and one that stays accessible is refused below
        _restrict_to_owner(store.root)
    if store.root.is_dir():
        _require_owner_only(store.root)
    return PrivateFolder(store.root)


def _require_owner_only(folder: Path) -> None:
    mode = folder.stat().st_mode & _PERMISSION_BITS
    if mode & _GROUP_AND_OTHER_BITS:
        command = f"chmod -R go= {shlex.quote(str(folder))}"
        problem = f"{folder}: expected a folder that only its owner can access, got mode {mode:o}: {command}"
        raise SettingsError("state", [problem])


def require_state(path: Path, settings: ClientSettings) -> PrunableStore:
    """Return the private state of a client whose settings are in the file `path`; raises SettingsError."""
    if settings.state is None:
        raise SettingsError(
            str(path),
            [
                "state: is missing: the bucket for private state. `fedbucket run` keeps privacy ledgers in its run's "
                f"folder: `fedbucket privacy ledger {path} --run NAME` shows what was spent there"
            ],
        )
    return open_state(settings.state)


def lacks_member_state(settings: ClientSettings, state: Store) -> bool:
    """Return whether a member's state folder has none of the signing keys that joining creates, as after a move."""
    if not isinstance(state, FileStore):  # a bucket does not move, and may be deployed before its member joins
        return False
    signing_keys = [str(keys.SigningKey(membership.name)) for membership in settings.consortium]
    return bool(signing_keys) and not any(exists(state, key) for key in signing_keys)


def _restrict_to_owner(folder: Path) -> None:
    """Set a state folder to mode 0700, which also puts everything below it out of other users' reach.

    Three kinds of folder are left alone: another user's, a world-writable one (anyone may have changed its ledger), and
    one that holds files but no state (a home or shared folder, named by mistake).
    """
    status = folder.stat()
    mode = stat.S_IMODE(status.st_mode)
    is_private = not mode & _GROUP_AND_OTHER_BITS
    is_world_writable = mode & stat.S_IWOTH
    if is_private or is_world_writable or str(status.st_uid) != system.user_id():
        return
    names = {entry.name for entry in folder.iterdir() if not is_system_file(entry.name)}
    holds_state = TEMPORARY in names or "ledger" in names  # the store creates `TEMPORARY` at its first write
    if not names or holds_state:
        folder.chmod(_FOLDER_MODE)
        log.warning("%s: other users could read this private state; changed its mode from %o to 700", folder, mode)


def make_private(folder: Path) -> None:
    """Create a folder and its missing parents with mode 0700, regardless of the umask."""
    if folder.is_dir():
        return
    make_private(folder.parent)
    try:
        folder.mkdir(_FOLDER_MODE)
    except FileExistsError:
        return  # another process created it, or it is a file, which the store reports
    folder.chmod(_FOLDER_MODE)
    system.flush_folder(folder.parent)


class PrivateFolder(FileStore):
    """A file store for private state, which creates owner-only files and follows no symbolic links."""

    @contextmanager
    def writer(self, key: str, size: int) -> Iterator[Writer]:
        make_private(self.root / TEMPORARY)
        with super().writer(key, size) as out:
            yield out

    def _path(self, key: str) -> Path:
        path = super()._path(key)
        self._require_no_link(str(path))
        return path

    def _entries(self, folder: str) -> Iterator[os.DirEntry[str]]:
        self._require_no_link(folder)
        for entry in super()._entries(folder):
            if system.is_link(entry):
                self._require_no_link(entry.path)  # always raises here
            yield entry

    def _name(self, temporary: Path, path: Path) -> None:
        """Give a temporary file its final name, and create any missing folders as owner-only."""
        make_private(path.parent)
        super()._name(temporary, path)

    def _finish(self, file: BinaryIO) -> None:
        """Make a completely written file owner-only, and flush it to disk."""
        if sys.platform != "win32":  # there, a file inherits its folder's access list
            os.fchmod(file.fileno(), _FILE_MODE)
        super()._finish(file)

    def _require_no_link(self, path: str) -> None:
        """Raise StoreError if `path` passes through a symbolic link, whose target others might control."""
        root = str(self.root)
        below_root = path[len(root) :]  # such as "/ledger/data"
        _, *names_below_root = below_root.replace(os.sep, "/").split("/")
        prefix = root
        for name in names_below_root:
            prefix = f"{prefix}/{name}"
            if system.is_link(Path(prefix)):
                raise StoreError(
                    f"{prefix}: a symbolic link, which private state does not follow; replace the link with its target"
                )
