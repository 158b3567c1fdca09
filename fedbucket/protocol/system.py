"""What differs between Linux, macOS and Windows: permissions, locks, flushes, paths and interrupts."""

import errno
import hashlib
import io
import os
import re
import signal
import stat
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO, Any, TypeVar

from fedbucket.protocol.errors import FedbucketError

if sys.platform == "win32":
    from fedbucket.protocol import win32
else:
    import fcntl

WINDOWS = sys.platform == "win32"

_Result = TypeVar("_Result")

_ADMINISTRATORS = {"SY", "BA", "LA"}  # SDDL for the system, the administrators and the built-in administrator
_OWNER_ALIASES = {"OW", "CO"}  # SDDL for a file's owner, and for the creator of a new file
_BUSY_RETRIES = 40
_BUSY_PAUSE = 0.05  # seconds

_is_ignoring_ctrl_c = False


def refuse_on_windows(feature: str, alternative: str = "") -> None:
    """Raise FedbucketError on Windows. `alternative` names what a user can use instead, apart from WSL."""
    if WINDOWS:
        choices = f"{alternative}, or " if alternative else ""
        raise FedbucketError(
            f"{feature} is not available on Windows: use {choices}the Windows Subsystem for Linux (WSL)"
        )


def user_id() -> str:
    """Return a short name for this user, for use in a file name."""
    if sys.platform == "win32":
        # An elevated process gets another name, because the user's other processes cannot enter its private folders.
        identity = win32.read_sid(win32.TOKEN_USER) + win32.read_sid(win32.TOKEN_OWNER)
        return hashlib.sha256(identity.encode()).hexdigest()[:8]
    return str(os.geteuid())


def is_private(path: Path) -> bool:
    """Return whether a file or folder belongs to this user, is closed to others, and is no link; raises OSError."""
    if sys.platform == "win32":
        return not is_link(path) and admits_only(win32.read_security(path), win32.read_sid(win32.TOKEN_USER))
    status = path.lstat()
    is_open_to_others = status.st_mode & (stat.S_IRWXG | stat.S_IRWXO)
    return status.st_uid == os.geteuid() and not is_open_to_others and not stat.S_ISLNK(status.st_mode)


def admits_only(sddl: str, user: str) -> bool:
    """Return whether a Windows security descriptor admits only `user` and the administrators, who are like root.

    Example:
        `admits_only("O:S-1-5-9D:P(A;OICI;FA;;;OW)", "S-1-5-9")` is true.
    """
    trusted = {user, *_ADMINISTRATORS}
    match = re.fullmatch(r"O:(?P<owner>[\w-]+)D:[A-Z]*\((?P<entries>.+)\)", sddl)
    if match is None or match["owner"] not in trusted:  # a file without an access list is open to everyone
        return False
    for entry in match["entries"].split(")("):
        fields = entry.split(";")
        is_denial = fields[0] == "D"
        if not is_denial and fields[-1] not in trusted | _OWNER_ALIASES:
            return False
    return True


def restrict_to_owner(path: Path) -> None:
    """Close a file or folder to other users; raises FedbucketError if a Windows drive cannot do that."""
    if sys.platform == "win32":
        inheritance = "OICI" if path.is_dir() else ""
        accounts = ("SY", "BA", win32.read_sid(win32.TOKEN_USER))
        entries = "".join(f"(A;{inheritance};FA;;;{account})" for account in accounts)
        with suppress(OSError):  # the check below decides
            win32.write_access_list(path, f"D:P{entries}")
        if not is_private(path):
            raise FedbucketError(f"{path}: cannot be closed to other users: use a folder of your own on an NTFS drive")
    else:
        path.chmod(0o700 if path.is_dir() else 0o600)


def is_link(path: Path | os.DirEntry[str]) -> bool:
    """Return whether a path is a symbolic link, or a junction on Windows."""
    if sys.platform == "win32":
        with suppress(FileNotFoundError, NotADirectoryError):
            return os.lstat(path).st_reparse_tag in (stat.IO_REPARSE_TAG_SYMLINK, stat.IO_REPARSE_TAG_MOUNT_POINT)
    return path.is_symlink()


def lock(file: IO[Any], *, is_shared: bool = False, waits: bool = True) -> None:
    """Lock an empty file until it is closed or the process ends; raises BlockingIOError instead of waiting if asked."""
    if sys.platform == "win32":
        win32.lock(file.fileno(), is_shared=is_shared, waits=waits)
    else:
        kind = fcntl.LOCK_SH if is_shared else fcntl.LOCK_EX
        fcntl.flock(file, kind if waits else kind | fcntl.LOCK_NB)


def flush(descriptor: int) -> None:
    """Write a file or folder to permanent storage. On macOS, `fsync` alone leaves it in the drive's cache."""
    if sys.platform == "darwin":
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
            return
        except OSError as error:
            is_unsupported = error.errno in (errno.ENOTSUP, errno.EINVAL, errno.ENOTTY)  # as on some network shares
            if not is_unsupported:
                raise
    os.fsync(descriptor)


def flush_folder(folder: Path, flush_descriptor: Callable[[int], None] = flush) -> None:
    """Make the names in a folder permanent. Python cannot do so on Windows, where no folder holds a real ledger."""
    if WINDOWS:
        return
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        flush_descriptor(descriptor)
    finally:
        os.close(descriptor)


def retry_while_busy(operation: Callable[[], _Result]) -> _Result:
    """Run a file operation. Windows refuses it while a reader or virus scanner has the file open, so retry briefly."""
    if WINDOWS:
        for _ in range(_BUSY_RETRIES):
            with suppress(PermissionError):
                return operation()
            time.sleep(_BUSY_PAUSE)
    return operation()


def without_length_limit(path: Path) -> Path:
    """Return an absolute path. On Windows, it has the prefix that lifts the limit of 260 characters."""
    if not WINDOWS:
        return path.absolute()
    text = os.path.abspath(path)  # noqa: PTH100 - removes "..", but follows no links
    if text.startswith("\\\\?\\"):
        return Path(text)
    if text.startswith("\\\\"):  # a network share
        return Path("\\\\?\\UNC" + text[1:])
    return Path("\\\\?\\" + text)


def portable_path(path: Path, start: Path) -> str:
    """Return a path for a settings file: with forward slashes, and relative to `start` if it is on the same drive."""
    try:
        return Path(os.path.relpath(path, start)).as_posix()
    except ValueError:
        return path.absolute().as_posix()


def physical_memory() -> int:
    """Return the machine's memory in bytes."""
    if sys.platform == "win32":
        return win32.physical_memory()
    return os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")


def use_unicode_output() -> None:
    """Switch standard output and error to UTF-8. Redirected on Windows, they have a code page without ε and δ."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and not stream.encoding.lower().startswith("utf"):
            stream.reconfigure(encoding="utf-8", errors=stream.errors)


def escape_unprintable_output() -> None:
    """Let a user's script print results with ε and δ as escapes, if its output's encoding lacks them."""
    stream = sys.stdout
    if isinstance(stream, io.TextIOWrapper) and not stream.encoding.lower().startswith("utf"):
        stream.reconfigure(errors="backslashreplace")


def signal_main_thread(number: int) -> None:
    """Send a signal to the main thread, whose blocking call it then interrupts, except on Windows."""
    if sys.platform == "win32":
        signal.raise_signal(number)
    else:
        main_thread = threading.main_thread().ident
        assert main_thread is not None, "the main thread has started"
        signal.pthread_kill(main_thread, number)


@contextmanager
def deferring_interrupts() -> Iterator[None]:
    """Defer Ctrl-C until the block ends; Windows drops it. A process that is started meanwhile never receives it."""
    global _is_ignoring_ctrl_c
    if sys.platform == "win32":
        was_ignoring = _is_ignoring_ctrl_c
        try:
            _is_ignoring_ctrl_c = True
            win32.set_ctrl_c(is_ignored=True)
            yield
        finally:
            _is_ignoring_ctrl_c = was_ignoring
            win32.set_ctrl_c(is_ignored=was_ignoring)
    else:
        previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGINT})
        try:
            yield
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)
