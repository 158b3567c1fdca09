"""Private folders for copies of a site's data, which do not outlive their use.

Every process that uses a folder holds a shared lock on it, and the last one deletes it. The operating system releases
the locks of a process that dies, so a folder without a lock is the remains of a crash, unless it is marked as kept.
"""

import errno
import os
import shutil
import stat
import tempfile
import time
import weakref
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO
from uuid import uuid4

from fedbucket.exchange.errors import ScratchError

with suppress(ImportError):  # on Windows, the command line must still start, to say that it needs WSL
    from fcntl import LOCK_EX, LOCK_NB, LOCK_SH, flock

VARIABLE = "FEDBUCKET_SCRATCH"

_IN_USE, _WRITING, _KEPT = "in-use.lock", "writing.lock", "kept"
_KEPT_SECONDS = 7 * 86_400  # after which the folder of a client that never came back is deleted
_OTHER_FOLDER = f"name another folder with `scratch` in client.toml or with {VARIABLE}"


def scratch_root(configured: str | Path | None = None) -> Path:
    """Return this user's folder in the configured one, in $FEDBUCKET_SCRATCH, or in the system's temporary folder."""
    default = os.environ.get(VARIABLE) or tempfile.gettempdir()  # noqa: TID251 - a fact of the machine, as TMPDIR is
    return Path(configured or default).absolute() / f"fedbucket-{os.geteuid()}"


class Lease:
    """The use of a folder in `root`, until `release`, garbage collection or the end of the process.

    Attributes:
        path: the folder. Leases of the same name share it, also between processes.

    Raises:
        ScratchError: the folder cannot be created, or others can access it.
    """

    def __init__(self, root: Path, name: str) -> None:
        self.path = root / name
        with explaining_disk_errors(root):
            root.mkdir(0o700, parents=True, exist_ok=True)
            if not _is_private(root):
                raise ScratchError(
                    f"{root}: expected a folder that belongs to this user and has mode 700, because it holds copies "
                    f"of the data: correct or delete it, or {_OTHER_FOLDER}"
                )
            delete_abandoned(root)
            self._lock = _lock_for_use(self.path)
            (self.path / _KEPT).unlink(missing_ok=True)
        self._release = weakref.finalize(self, _release, self.path, self._lock, os.getpid(), False)

    def keep(self) -> None:
        """Leave the folder to a later process if this one releases it in good order."""
        self._release.detach()
        self._release = weakref.finalize(self, _release, self.path, self._lock, os.getpid(), True)

    def release(self) -> None:
        """End the use."""
        self._release()

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Wait until no other user of the folder writes, and keep them from it."""
        with explaining_disk_errors(self.path.parent), open_private(self.path / _WRITING) as lock:
            flock(lock, LOCK_EX)
            yield


@contextmanager
def temporary_folder(root: Path) -> Iterator[Path]:
    """Yield a new private folder. It is deleted afterwards or, after a crash, by the next user of `root`."""
    lease = Lease(root, uuid4().hex)
    try:
        (lease.path / "files").mkdir(0o700)
        yield lease.path / "files"
    finally:
        lease.release()


def open_private(path: Path) -> BinaryIO:
    """Open a file for appending. A new one is for its owner alone."""
    return os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT | os.O_APPEND, 0o600), "ab")


def list_folders(root: Path, prefix: str = "") -> list[Path]:
    """Return the folders whose names start with `prefix`; none if `root` is missing or not private."""
    try:
        return [each for each in root.iterdir() if each.name.startswith(prefix)] if _is_private(root) else []
    except OSError:
        return []


def delete_abandoned(root: Path) -> None:
    """Delete what crashed processes have left."""
    for folder in list_folders(root):
        _delete_if_unused(folder)


def empty_folder(folder: Path) -> None:
    """Delete a folder's data, even if it is in use, and otherwise the folder too."""
    with suppress(FileNotFoundError):
        _delete_contents(folder)
    _delete_if_unused(folder)


def require_space(folder: Path, size: int) -> None:
    """Raise ScratchError unless `size` bytes are free."""
    free = shutil.disk_usage(folder).free
    if free < size:
        raise ScratchError(
            f"{folder}: this table needs {size / 1e6:,.0f} MB of disk space for its blocks, and {free / 1e6:,.0f} MB "
            f"are free. Nothing is lost: free some space, or {_OTHER_FOLDER}, and try again"
        )


@contextmanager
def explaining_disk_errors(root: Path) -> Iterator[None]:
    """Raise an OSError as a ScratchError with its remedy."""
    try:
        yield
    except OSError as error:
        is_full = error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
        problem, remedy = ("the disk is full", "free some space") if is_full else ("it cannot be used", "correct that")
        raise ScratchError(
            f"{root} is the scratch folder, and {problem} ({error}). Nothing is lost: {remedy}, or {_OTHER_FOLDER}, "
            "and try again"
        ) from error


def _is_private(root: Path) -> bool:
    status = root.lstat()
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.geteuid() and not status.st_mode & 0o077


def _lock_for_use(folder: Path) -> BinaryIO:
    while True:  # another process may be deleting the folder
        folder.mkdir(0o700, exist_ok=True)
        with suppress(FileNotFoundError):
            lock = open_private(folder / _IN_USE)
            flock(lock, LOCK_SH)
            if _is_current(lock, folder):
                return lock
            lock.close()


def _is_current(lock: BinaryIO, folder: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(lock.fileno()), (folder / _IN_USE).stat())
    except FileNotFoundError:
        return False


def _release(folder: Path, lock: BinaryIO, process: int, is_kept: bool) -> None:
    with lock, suppress(OSError):
        if process != os.getpid():  # a fork has inherited the lease
            return
        if is_kept and _list_contents(folder):
            (folder / _KEPT).touch(0o600)
    _delete_if_unused(folder)


def _delete_if_unused(folder: Path) -> None:
    with suppress(OSError):  # it is in use, or another process was faster
        with open_private(folder / _IN_USE) as lock:
            flock(lock, LOCK_EX | LOCK_NB)
            marker, now = folder / _KEPT, time.time()  # noqa: TID251 - the file system's clock
            is_kept = marker.exists() and now - marker.stat().st_mtime < _KEPT_SECONDS
            if is_kept or not _is_current(lock, folder):
                return
            _delete_contents(folder)
            (folder / _WRITING).unlink(missing_ok=True)
            (folder / _IN_USE).unlink()
        folder.rmdir()


def _list_contents(folder: Path) -> list[Path]:
    return [path for path in folder.iterdir() if path.name not in (_IN_USE, _WRITING)]


def _delete_contents(folder: Path) -> None:
    for path in _list_contents(folder):
        if path.is_dir():
            shutil.rmtree(path, ignore_errors=True)  # another process may be deleting it too
        else:
            path.unlink(missing_ok=True)
