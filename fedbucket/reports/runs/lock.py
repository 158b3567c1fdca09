"""The lock that allows only one process in a run's folder."""

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from fedbucket.protocol import system
from fedbucket.protocol.errors import RunStopped
from fedbucket.protocol.stores.file import TEMPORARY
from fedbucket.reports.runs.bucket import RunBucket
from fedbucket.reports.runs.downloads import release_downloads
from fedbucket.reports.runs.folder import RunFolder

_LOCK_FILE = ".running"
_LOCK_TIMEOUT = 1  # seconds; longer than `is_interrupted` ever holds the lock


@contextmanager
def lock_run(run: RunFolder) -> Iterator[None]:
    """Lock the run's folder, and remove the files that an earlier process left half written.

    The operating system releases the lock if the process dies. Leaving the context deletes the tables that the run has
    downloaded.

    Raises:
        RunStopped: another process holds the lock.
    """
    from filelock import FileLock, Timeout  # imported lazily, because reading a run does not need it

    try:
        with FileLock(run.path / _LOCK_FILE, timeout=_LOCK_TIMEOUT):
            # Each store, buckets/NAME or private/CLIENT, keeps its unfinished writes in a subfolder.
            for path in run.path.glob(f"*/*/{TEMPORARY}/*"):
                path.unlink()
            # A power failure can also truncate finished writes. `recover` checks for that after a reboot.
            for folder in run.path.glob("buckets/*"):
                boot_time = time.time() - time.monotonic()  # the monotonic clock counts from the machine's boot
                RunBucket(folder).recover(boot_time)
            try:
                yield
            finally:
                release_downloads(run)
    except Timeout as error:
        raise RunStopped(f"{run.path}: another process runs this study; wait for it, or end it") from error
    finally:
        if system.WINDOWS:  # there, filelock deletes the file, which `is_interrupted` needs
            with suppress(OSError):
                (run.path / _LOCK_FILE).touch()


def is_running(run: RunFolder) -> bool:
    """Return whether a process may be working on the run."""
    return (run.path / _LOCK_FILE).exists() and not is_interrupted(run)


def is_interrupted(run: RunFolder) -> bool:
    """Return whether the run was started, but no process holds its lock now. It may have finished."""
    try:
        with (run.path / _LOCK_FILE).open() as file:
            system.lock(file, is_shared=True, waits=False)  # shared, so that others can check too
    except OSError:  # the file is locked, missing or unreadable
        return False
    return True
