"""`file://`: a bucket as a folder of plain files, shared safely by any number of threads and processes.

An object is written to a temporary file, synced, and given its name by link(2), which fails if the name is taken. That
gives the same atomic create-only semantics as cloud stores. Temporary files are in `.tmp/`, which no key can name.

An object's version consists of its file's inode, ctime, mtime and size: a writer can reset the mtime, but not the
ctime. The version is still marked `forgeable`, because a write through a memory mapping may change the content without
changing any of these.

Windows has no such ctime, and its folders are not synced. So only local runs use this store there, and `open_url`
refuses a folder as a shared bucket or as a site's real state.
"""

import errno
import hashlib
import os
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from copy import copy
from functools import partial
from io import FileIO
from pathlib import Path
from typing import BinaryIO, Self, TypeVar
from urllib.parse import unquote, urlsplit

from fedbucket.protocol import system
from fedbucket.protocol.errors import (
    AccessDenied,
    AlreadyExists,
    NotFound,
    ObjectTooLarge,
    StoreError,
    StoreUnavailable,
    VersionMismatch,
)
from fedbucket.protocol.file_names import is_system_file
from fedbucket.protocol.stores.protocol import READ_LIMIT, ObjectInfo, Writer, check_key, check_prefix, is_key

TEMPORARY = ".tmp"
_DISK_FULL_ERRORS = {errno.ENOSPC, errno.EDQUOT, errno.EFBIG}
_NO_LINK_ERRORS = {errno.EPERM, errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOSYS}
_DISCONNECTED_ERRORS = {errno.ESTALE, errno.ENOTCONN, errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ETIMEDOUT}
# Seconds to wait for a new file to lose its temporary name (`_read_settled_status`). If it still has two hard links
# after that, its creator has crashed or a backup links to it.
_LINK_TIMEOUT = 0.1
_POLL_INTERVAL = 0.001  # seconds between polls
_ABANDONED_AFTER = 300  # seconds without a write, after which a temporary file's writer counts as killed

_Result = TypeVar("_Result")


def open_url(url: str, bucket: str, prefix: str, identity: None) -> "FileStore":
    """Return the local folder at `url`; raises ValueError if `url` is not an absolute local path.

    The other arguments are unused. They belong to the signature that every store's `open_url` has.
    """
    system.refuse_on_windows(f"{url}: a folder as a bucket or as private state", "a cloud bucket")
    parts = urlsplit(url)
    is_path = parts.path.startswith("/") and not parts.query and not parts.fragment  # '#' and '?' are written %23, %3F
    if parts.netloc not in ("", "localhost") or not is_path:
        raise ValueError("not an absolute path on this machine")
    return FileStore(Path(unquote(parts.path)))


class FileStore:
    """A folder as a bucket.

    Args:
        root: the folder. It is created when the first object is written.
        clock: the store's clock, in seconds since 1970. It gives the mtime of new files, and `ObjectInfo.now`.
    """

    _lists_any_name = False  # see `with_any_names`
    _is_forgeable = True  # whether an object's content can change while its version stays the same

    def __init__(self, root: Path, clock: Callable[[], float] = time.time) -> None:  # noqa: TID251 - the store's clock
        self.root = system.without_length_limit(root)
        self.url = root.absolute().as_uri()
        self._clock = clock
        self._seen_studies: set[str] = set()  # the top-level folders in which a public object was found

    def create(self, key: str, data: bytes) -> str:
        if os.path.exists(self._path(key)):  # noqa: PTH110 - only a shortcut; the atomic check is in `_name`
            raise AlreadyExists(f"{key} in {self.url}")
        with self.writer(key, len(data)) as out:
            out.write(data)
        return self.stat(key).version

    def read(self, key: str, version: str | None = None, limit: int = READ_LIMIT) -> bytes:
        with self._open(key, version) as file:
            size = os.fstat(file.fileno()).st_size
            if size > limit:
                raise ObjectTooLarge(f"{key} in {self.url}: {size} bytes, the limit is {limit}")
            return file.read()

    def stat(self, key: str) -> ObjectInfo:
        with self._open(key, None) as file:  # None: any version
            return self._info(key, _read_settled_status(partial(os.fstat, file.fileno())))

    def read_into(self, key: str, offset: int, buffer: memoryview, version: str | None = None) -> None:
        with self._open(key, version) as file:
            file.seek(offset)
            filled = 0
            while filled < len(buffer):
                count = file.readinto(buffer[filled:])
                if not count:
                    raise StoreError(f"{key} in {self.url}: ends before byte {offset + len(buffer)}")
                filled += count

    @contextmanager
    def writer(self, key: str, size: int) -> Iterator[Writer]:
        """Yield a temporary file, which gets the name `key` only after all `size` bytes are on disk."""
        path = self._path(key)
        temporary = self.root / TEMPORARY / f"{_temporary_prefix(key)}{uuid.uuid4().hex}"
        with self._reporting_disconnection():
            self._require_study_folder(key)
            temporary.parent.mkdir(parents=True, exist_ok=True)
        try:
            with temporary.open("xb") as file:
                yield file
                if file.tell() != size:
                    raise StoreError(f"{key} in {self.url}: {size} bytes announced, {file.tell()} written")
                self._finish(file)
            self._require_study_folder(key)
            self._name(temporary, path)
        except OSError as error:
            if error.errno not in _DISK_FULL_ERRORS:
                with self._reporting_disconnection():
                    self._require_study_folder(key)
                    raise
            raise StoreError(f"{key} in {self.url}: was not written: {error.strerror}; free some disk space") from error
        finally:
            with self._reporting_disconnection():
                temporary.unlink(missing_ok=True)

    def _require_study_folder(self, key: str) -> None:
        """Raise StoreUnavailable instead of recreating a shared folder that has dropped out. Nobody would read it."""
        folder, _, _ = key.partition("/")
        if folder in self._seen_studies and not (self.root / folder).is_dir():
            raise StoreUnavailable(f"{folder} has vanished from {self.url}: mount or restore that folder")

    @contextmanager
    def _reporting_disconnection(self) -> Iterator[None]:
        """Turn the errors of a network share that has lost its server into StoreUnavailable."""
        try:
            yield
        except OSError as error:
            if error.errno not in _DISCONNECTED_ERRORS:
                raise
            raise StoreUnavailable(f"{self.url}: {error.strerror}; check that the folder is mounted") from error

    def with_any_names(self) -> Self:
        """Return a view that also lists files whose paths fail `is_key`."""
        view = copy(self)
        view._lists_any_name = True
        return view

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        folder, _, name_prefix = check_prefix(prefix).rpartition("/")
        with self._reporting_disconnection():
            for key in sorted(self._keys(str(self.root / folder), name_prefix)):
                with suppress(FileNotFoundError):  # removed since it was found
                    yield self._info(key, _read_settled_status(partial(os.stat, self._locate(key))))

    def folders(self) -> Iterator[str]:
        with self._reporting_disconnection():
            for folder in sorted(self.root.glob("*/")):
                if any(self._keys(str(folder))):  # as in a cloud bucket, a folder exists only if it holds an object
                    yield folder.name

    def remove(self, key: str) -> None:
        # Remove the temporary files first. After a crash in between, the object is still listed and is removed again.
        self._remove_temporary_files(key)
        with suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError):
            _access_file(self._path(key), Path.unlink)
            self._sync_names(self._path(key).parent)

    def remove_abandoned_files(self) -> None:
        """Remove the temporary files of killed writers. `remove` misses those whose object was never created."""
        for temporary in list((self.root / TEMPORARY).glob("*")):
            with suppress(FileNotFoundError):
                idle_seconds = time.time() - temporary.stat().st_mtime  # noqa: TID251 - the system has set that time
                if idle_seconds > _ABANDONED_AFTER:
                    temporary.unlink()
                    self._sync_names(temporary.parent)

    def _remove_temporary_files(self, key: str) -> None:
        """Remove the temporary files of `key` that a killed writer has left: they may hold a private key."""
        for temporary in list((self.root / TEMPORARY).glob("*")):
            with suppress(FileNotFoundError, NotADirectoryError):
                # Earlier versions of fedbucket used no prefix. Their leftovers are found as hard links to the object.
                if temporary.name.startswith(_temporary_prefix(key)) or temporary.samefile(self._path(key)):
                    temporary.unlink()
                    self._sync_names(temporary.parent)

    def _keys(self, folder: str, name_prefix: str = "") -> Iterator[str]:
        """Yield the keys below a folder. Only the direct children that start with `name_prefix` are visited."""
        root_length = len(f"{self.root}/")
        for entry in self._entries(folder):
            if not entry.name.startswith(name_prefix):
                continue
            key = entry.path[root_length:].replace(os.sep, "/")  # the path relative to the root
            if entry.is_dir(follow_symlinks=False):
                yield from self._keys(entry.path)
                continue
            is_listed_name = self._lists_any_name or (is_key(key) and not is_system_file(key))
            if is_listed_name and entry.is_file():
                yield key

    def _entries(self, folder: str) -> "Iterator[os.DirEntry[str]]":
        """Yield a folder's own entries; nothing if there is no such folder."""
        with suppress(FileNotFoundError, NotADirectoryError), os.scandir(folder) as entries:
            yield from entries

    def _locate(self, name: str) -> str:
        """Return the path of a listed file, whose name need not be a key."""
        return f"{self.root}/{name}".replace("/", os.sep)

    def _path(self, key: str) -> Path:
        return self.root / check_key(key)

    @contextmanager
    def _open(self, key: str, version: str | None) -> Iterator[FileIO]:
        """Yield an object's open file; raises VersionMismatch if it lacks `version`, or changes during the block."""
        try:
            with self._reporting_disconnection():
                file = _access_file(self._path(key), lambda path: path.open("rb", buffering=0))
        except (FileNotFoundError, NotADirectoryError, IsADirectoryError) as error:
            raise NotFound(f"{key} in {self.url}: there is no such object") from error
        except PermissionError as error:
            raise AccessDenied(f"{key} in {self.url}: {error.strerror}; ask its owner for read permission") from error
        with self._reporting_disconnection(), file:
            read_status = partial(os.fstat, file.fileno())
            current_version = _version(_read_settled_status(read_status))
            if version not in (None, current_version):
                raise VersionMismatch(f"{key} in {self.url}: expected version {version}, found {current_version}")
            yield file
            version_afterwards = _version(_read_settled_status(read_status))
            if version_afterwards != current_version:  # another tool, such as cp, may overwrite in place
                raise VersionMismatch(f"{key} in {self.url}: overwritten while it was read")

    def _finish(self, file: BinaryIO) -> None:
        """Stamp a completely written file with the store's time, and flush it to disk."""
        file.flush()
        now = self._clock()
        os.utime(file.name if system.WINDOWS else file.fileno(), (now, now))
        self._sync(file.fileno())

    def _name(self, temporary: Path, path: Path) -> None:
        """Give a temporary file its final name atomically; raises AlreadyExists if the name is taken."""
        try:
            self._make_folder(path.parent)
        except (FileExistsError, NotADirectoryError) as error:
            raise StoreError(f"{path}: expected a folder where there is a file") from error
        try:
            _rename_exclusively(temporary, path)
        except FileExistsError as error:
            raise AlreadyExists(f"{path.relative_to(self.root).as_posix()} in {self.url}") from error
        self._sync_names(path.parent)

    def _make_folder(self, folder: Path) -> None:
        if not folder.is_dir():
            self._make_folder(folder.parent)
            folder.mkdir(exist_ok=True)
            self._sync_names(folder.parent)

    def _sync_names(self, folder: Path) -> None:
        # A file's fsync makes its content durable. Its name is durable only after its folder's fsync.
        system.flush_folder(folder, self._sync)

    def _sync(self, descriptor: int) -> None:
        """Flush a file or folder to disk."""
        system.flush(descriptor)

    def _info(self, key: str, status: os.stat_result) -> ObjectInfo:
        folder, _, path = key.partition("/")
        if path.startswith("public/"):
            self._seen_studies.add(folder)
        return ObjectInfo(key, status.st_size, _version(status), status.st_mtime, self._clock(), self._is_forgeable)


def _access_file(path: Path, operation: Callable[[Path], _Result]) -> _Result:
    """Apply an operation to a file; raises IsADirectoryError for a folder, which only Linux always does by itself."""
    try:
        return operation(path)
    except PermissionError as error:
        if os.path.isdir(path):  # noqa: PTH112 - pathlib raises for a path that this user may not access
            raise IsADirectoryError(path) from error
    return system.retry_while_busy(partial(operation, path))


def _rename_exclusively(temporary: Path, path: Path) -> None:
    """Rename a file atomically; raises FileExistsError if the name is taken."""
    if system.WINDOWS:  # there, renaming never replaces a file
        system.retry_while_busy(partial(temporary.rename, path))
        return
    try:
        os.link(temporary, path)
    except OSError as error:
        if error.errno not in _NO_LINK_ERRORS:
            raise
        raise StoreError(
            f"{path.parent}: cannot create a hard link ({error.strerror}), which a bucket in a folder needs. exFAT "
            "drives and some network shares have none: use a folder on another disk"
        ) from error
    temporary.unlink()  # immediately, because readers wait for it: see `_read_settled_status`


def _temporary_prefix(key: str) -> str:
    """Return the prefix of the names of the temporary files of `key`."""
    return hashlib.sha256(check_key(key).encode()).hexdigest()[:16]


def _read_settled_status(read_status: Callable[[], os.stat_result]) -> os.stat_result:
    """Return a file's status, after waiting for its creation to finish.

    A new object briefly has its temporary name too. Removing that name changes the ctime, and so the version.
    """
    status = read_status()
    for _ in range(round(_LINK_TIMEOUT / _POLL_INTERVAL)):
        if status.st_nlink == 1:  # the temporary name is gone
            break
        age = time.time() - status.st_ctime  # noqa: TID251 - the system's clock sets the ctime
        if age > _LINK_TIMEOUT:
            break
        time.sleep(_POLL_INTERVAL)
        status = read_status()
    return status


def _version(status: os.stat_result) -> str:
    if system.WINDOWS:  # `stat` and `fstat` disagree on the ctime
        return f"{status.st_ino}-{status.st_mtime_ns}-{status.st_size}"
    return f"{status.st_ino}-{status.st_ctime_ns}-{status.st_mtime_ns}-{status.st_size}"
