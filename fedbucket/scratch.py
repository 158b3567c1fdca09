"""Private scratch folders for temporary copies of a site's data. They are deleted after use, even after a crash.

Every process that uses a folder holds a shared lock on it, and the last process to leave deletes the folder. The
operating system releases the locks of a process that dies. So an unlocked folder was left by a crash, unless it is
marked as kept. A folder outside the default root is recorded in a note file in that root, so that the next command
finds the folder without any settings.
"""

import errno
import hashlib
import os
import shutil
import tempfile
import time
import weakref
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import BinaryIO
from uuid import uuid4

from fedbucket.protocol import system
from fedbucket.protocol.errors import ScratchError

VARIABLE = "FEDBUCKET_SCRATCH"  # the environment variable that sets the default location

_IN_USE_LOCK = "in-use.lock"
_WRITING_LOCK = "writing.lock"
_KEPT_MARKER = "kept"
_NOTE_PREFIX = "elsewhere-"
_STAGING_PREFIX = ".fedbucket-staging-"
_NAME_LENGTH = 12  # hexadecimal digits; a folder may hold a socket, whose path has at most 104 bytes
_KEPT_SECONDS = 7 * 86_400  # a kept folder is deleted if no client has used it for this long
_FOLDER_ADVICE = f"name another folder with `scratch` in client.toml or with {VARIABLE}"


def scratch_root(configured: str | Path | None = None) -> Path:
    """Return this user's scratch folder, inside `configured`, $FEDBUCKET_SCRATCH or the system's temporary folder."""
    default = os.environ.get(VARIABLE) or tempfile.gettempdir()  # noqa: TID251 - a per-machine setting, like TMPDIR
    return Path(configured or default).absolute() / f"fedbucket-{system.user_id()}"


def create_root(root: Path) -> None:
    """Create a user's scratch folder if it is missing; raises ScratchError if others can access it."""
    root.mkdir(0o700, parents=True, exist_ok=True)
    if not _is_private(root):
        protection = "is closed to others, on an NTFS drive" if system.WINDOWS else "has mode 700"
        raise ScratchError(
            f"{root}: expected a folder that belongs to this user and {protection}, because it holds copies "
            f"of the data: correct or delete it, or {_FOLDER_ADVICE}"
        )


class Lease:
    """Keeps a folder in `root` from being deleted, until `release`, garbage collection or the end of the process.

    Attributes:
        path: the folder. Leases of the same name share it, also between processes.

    Raises:
        ScratchError: the folder cannot be created, or others can access it.
    """

    def __init__(self, root: Path, name: str) -> None:
        self.path = root / name
        with explaining_disk_errors(root):
            create_root(root)
            delete_abandoned(root)
            self._lock = _lock_for_use(self.path)
            # An earlier lease may have kept the folder. Remove its marker, so that a crash now leads to deletion.
            (self.path / _KEPT_MARKER).unlink(missing_ok=True)
        self._finalizer = weakref.finalize(self, _release, self.path, self._lock, os.getpid(), is_kept=False)
        _note_location(self.path)

    def keep(self) -> None:
        """Keep the folder for a later process when the lease is released. After a crash, it is still deleted."""
        self._finalizer.detach()
        self._finalizer = weakref.finalize(self, _release, self.path, self._lock, os.getpid(), is_kept=True)

    def release(self) -> None:
        """End the lease. The folder is deleted unless it is kept, or another lease uses it."""
        self._finalizer()

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Hold the folder's exclusive lock for writing, after waiting for any other writer."""
        with explaining_disk_errors(self.path.parent), open_private(self.path / _WRITING_LOCK) as lock:
            system.lock(lock)
            yield


@contextmanager
def temporary_folder(root: Path) -> Iterator[Path]:
    """Yield a new private folder. It is deleted afterwards or, after a crash, by the next command."""
    lease = Lease(root, _random_name())
    try:
        (lease.path / "files").mkdir(0o700)  # a subfolder, so that the caller does not see the lock file
        yield lease.path / "files"
    finally:
        # A forked child inherits the lock. While such a child runs, `release` would not delete the files.
        shutil.rmtree(lease.path / "files", ignore_errors=True)
        lease.release()


@contextmanager
def staging_folder(parent: Path) -> Iterator[Path]:
    """Yield a temporary folder inside `parent`, so that a finished file can be moved to `parent` by renaming it."""
    for earlier in parent.glob(f"{_STAGING_PREFIX}*"):
        _delete_if_private_and_unused(earlier)
    folder = parent / f"{_STAGING_PREFIX}{_random_name()}"
    with ExitStack() as stack:
        stack.callback(_forget_location, folder)  # callbacks run in reverse order, so this follows the deletion
        folder.mkdir(0o700)
        stack.callback(shutil.rmtree, folder, ignore_errors=True)
        # Continue if the file system has no locks. That is safe: another process deletes only folders that it can lock.
        with suppress(OSError):
            stack.enter_context(_lock_for_use(folder))
            _note_location(folder)
        (folder / "files").mkdir(0o700)
        yield folder / "files"


def open_private(path: Path) -> BinaryIO:
    """Open a file for appending. If the file is new, only its owner can access it."""
    return os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600), "ab")


def list_folders(root: Path, prefix: str = "") -> list[Path]:
    """Return the folders and note files whose names start with `prefix`; none if `root` is missing or not private."""
    try:
        if _is_private(root):
            return [path for path in root.iterdir() if path.name.startswith(prefix)]
        return []
    except OSError:
        return []


def delete_abandoned(root: Path) -> None:
    """Delete the folders that crashed processes left in `root`, or that its note files point to."""
    for path in list_folders(root):
        if path.name.startswith(_NOTE_PREFIX) and not path.is_dir():
            _delete_noted_folder(path)
        else:
            _delete_if_unused(path)


def empty_folder(folder: Path) -> None:
    """Delete a folder's data, even if it is in use. If it is not in use, delete the folder too."""
    with suppress(FileNotFoundError):
        _delete_contents(folder)
    _delete_if_unused(folder)


def require_space(folder: Path, size: int) -> None:
    """Raise ScratchError unless `size` bytes are free."""
    free = shutil.disk_usage(folder).free
    if free < size:
        raise ScratchError(
            f"{folder}: this table needs {size / 1e6:,.0f} MB of disk space for its blocks, and {free / 1e6:,.0f} MB "
            f"are free. Nothing is lost: free some space, or {_FOLDER_ADVICE}, and try again"
        )


@contextmanager
def explaining_disk_errors(root: Path) -> Iterator[None]:
    """Convert an OSError to a ScratchError that tells the user what to do."""
    try:
        yield
    except OSError as error:
        is_full = error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
        problem = "the disk is full" if is_full else "it cannot be used"
        remedy = "free some space" if is_full else "correct that"
        raise ScratchError(
            f"{root} is the scratch folder, and {problem} ({error}). Nothing is lost: {remedy}, or {_FOLDER_ADVICE}, "
            "and try again"
        ) from error


def _random_name() -> str:
    return uuid4().hex[:_NAME_LENGTH]


def _locate_note(folder: Path) -> Path:
    digest = hashlib.sha256(bytes(folder.absolute())).hexdigest()
    return scratch_root() / f"{_NOTE_PREFIX}{digest}"


def _note_location(folder: Path) -> None:
    """Write a note for a folder outside the default root, so that any later command can clean it up after a crash."""
    with suppress(OSError):
        note = _locate_note(folder)
        default_root = note.parent
        default_root.mkdir(0o700, exist_ok=True)
        if folder.parent != default_root and _is_private(default_root):
            note.touch(0o600)
            note.write_bytes(bytes(folder.absolute()))


def _delete_noted_folder(note: Path) -> None:
    """Delete the folder that a note names, if it is unused, and then the note."""
    with suppress(OSError):
        folder = Path(os.fsdecode(note.read_bytes()))
        # A note is named after the digest of the path that it holds. A mismatch means that it is not fully written.
        if _locate_note(folder).name == note.name:
            _delete_if_private_and_unused(folder)
            _forget_location(folder)


def _forget_location(folder: Path) -> None:
    """Delete a folder's note file if the folder no longer exists."""
    with suppress(OSError):
        if not folder.exists():
            _locate_note(folder).unlink()


def _delete_if_private_and_unused(folder: Path) -> None:
    """Delete an unused folder, but only if it is private to this user. Others may have put a link in its place."""
    with suppress(OSError):
        if _is_private(folder):
            _delete_if_unused(folder)


def _is_private(folder: Path) -> bool:
    return system.is_private(folder) and folder.is_dir()


def _lock_for_use(folder: Path) -> BinaryIO:
    while True:  # another process may be deleting the folder
        folder.mkdir(0o700, exist_ok=True)
        with suppress(FileNotFoundError):
            lock = system.retry_while_busy(lambda: open_private(folder / _IN_USE_LOCK))
            system.lock(lock, is_shared=True)
            if _is_current(lock, folder):
                return lock
            lock.close()


def _is_current(lock: BinaryIO, folder: Path) -> bool:
    """Return whether an open lock is still the folder's lock file, and has not been deleted or replaced."""
    try:
        return os.path.samestat(os.fstat(lock.fileno()), (folder / _IN_USE_LOCK).stat())
    except FileNotFoundError:
        return False


def _release(folder: Path, lock: BinaryIO, owner_pid: int, is_kept: bool) -> None:
    with lock, suppress(OSError):
        if owner_pid != os.getpid():  # a fork has inherited the lease
            return
        if is_kept and _list_contents(folder):
            (folder / _KEPT_MARKER).touch(0o600)
    _delete_if_unused(folder)
    _forget_location(folder)


def _delete_if_unused(folder: Path) -> None:
    with suppress(OSError):  # it is in use, or another process was faster
        with open_private(folder / _IN_USE_LOCK) as lock:
            system.lock(lock, waits=False)
            marker = folder / _KEPT_MARKER
            now = time.time()  # noqa: TID251 - the file system's clock
            is_kept = marker.exists() and now - marker.stat().st_mtime < _KEPT_SECONDS
            if is_kept or not _is_current(lock, folder):
                return
            _delete_contents(folder)
            (folder / _WRITING_LOCK).unlink(missing_ok=True)
            if system.WINDOWS:  # an open file cannot be deleted, so the deletion fails if a new user has opened it
                lock.close()
            (folder / _IN_USE_LOCK).unlink()
        folder.rmdir()


def _list_contents(folder: Path) -> list[Path]:
    return [path for path in folder.iterdir() if path.name not in (_IN_USE_LOCK, _WRITING_LOCK)]


def _delete_contents(folder: Path) -> None:
    for path in _list_contents(folder):
        if path.is_dir():
            shutil.rmtree(path, ignore_errors=True)  # another process may be deleting it too
        else:
            path.unlink(missing_ok=True)
