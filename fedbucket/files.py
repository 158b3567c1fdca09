"""Write files so that a failure leaves no partial result and no copy of private data, and destroys no other file."""

import errno
import os
import shutil
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from fedbucket.protocol import system
from fedbucket.protocol.errors import OutputRefused
from fedbucket.protocol.file_names import require_file_name
from fedbucket.scratch import scratch_root, staging_folder, temporary_folder

_DISK_ERRORS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)  # a failed write names no file


class OutputKind(NamedTuple):
    """The earlier files that an output may replace. `output_kinds.py` has the common kinds.

    Attributes:
        noun: completes the message "… exists and is not …".
        includes: returns whether a file is of this kind, judging by its content.
    """

    noun: str
    includes: Callable[[Path], bool]


def require_replaceable(path: Path, kind: OutputKind) -> None:
    """Raise OutputRefused if `path` is a file with any content other than an earlier output of this kind."""
    if path.is_file() and path.stat().st_size and not kind.includes(path):
        raise OutputRefused(f"{path} exists and is not {kind.noun}, so it is not replaced: choose another name")


@contextmanager
def replacing(path: Path, is_private: bool = False, *, kind: OutputKind | None = None) -> Iterator[Path]:
    """Yield a temporary path. Its file takes the place of `path` if the block ends without an error.

    An earlier file's permissions are kept, except on Windows, where the file stays as private as its staging folder.
    A device or a pipe is written to, not replaced.

    Args:
        is_private: make the file readable only by its owner, regardless of an earlier file's permissions.
        kind: what may be replaced. It is None only for a file that the caller keeps up to date, such as client.toml.

    Raises:
        OutputRefused: another kind of file is in the way.
    """
    if str(path).lower() != os.devnull:
        require_file_name(path.name)
    if kind is not None:
        require_replaceable(path, kind)
    is_special = path.exists() and not path.is_file()  # such as a device or a pipe
    target = path if is_special else path.resolve()
    with _drafting(path, private_scratch() if is_special else staging_folder(target.parent)) as draft:
        yield draft
        if is_special:
            with draft.open("rb") as source, target.open("wb") as destination:
                shutil.copyfileobj(source, destination)
            return
        if is_private:
            system.restrict_to_owner(draft)
        elif target.exists():
            shutil.copymode(target, draft)
        try:
            system.retry_while_busy(lambda: draft.replace(target))
        except PermissionError as error:
            advice = "; close any program that has it open" if system.WINDOWS else ""
            raise PermissionError(error.errno, f"{error.strerror}{advice}", str(path)) from error


def write_file(path: Path, content: str | bytes, kind: OutputKind | None = None) -> None:
    """Write a text as UTF-8, or bytes, through `replacing`."""
    with replacing(path, kind=kind) as draft:
        draft.write_bytes(content.encode() if isinstance(content, str) else content)


@contextmanager
def creating_folder(path: Path) -> Iterator[Path]:
    """Yield a temporary folder, which becomes the new folder `path` if the block ends without an error."""
    if not path.parent.exists():
        path.parent.mkdir(parents=True)
    with _drafting(path, staging_folder(path.parent)) as draft:
        draft.mkdir()
        yield draft
        system.retry_while_busy(lambda: draft.rename(path))


@contextmanager
def _drafting(path: Path, temporary: AbstractContextManager[Path]) -> Iterator[Path]:
    """Yield a path in a temporary folder. Errors name the user's `path` instead of it."""
    with ExitStack() as stack:
        try:
            draft = stack.enter_context(temporary) / "draft"
        except OSError as error:
            raise OSError(error.errno, error.strerror, str(path)) from error
        try:
            yield draft
        except OSError as error:
            is_about_draft = str(error.filename).startswith(str(draft))
            if is_about_draft or (error.filename is None and error.errno in _DISK_ERRORS):
                raise OSError(error.errno, error.strerror, str(path)) from error
            raise


def write_secret(path: Path, text: str) -> None:
    """Write a new file that only its owner can ever read; raises FileExistsError if `path` exists."""
    if system.WINDOWS:  # a new file would inherit the access list of its folder
        require_file_name(path.name)
        with staging_folder(path.parent) as folder:
            draft = folder / path.name
            draft.touch()
            system.restrict_to_owner(draft)
            draft.write_bytes(text.encode())
            system.retry_while_busy(lambda: draft.rename(path))
        return
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(text.encode())
    except OSError as error:
        path.unlink()
        raise OSError(error.errno, error.strerror, str(path)) from error


def private_scratch(configured: str | Path | None = None) -> AbstractContextManager[Path]:
    """Return a context manager for a private temporary folder.

    If the process is killed, the next fedbucket command deletes the folder.

    Args:
        configured: the client's `scratch` setting; None for the default location.
    """
    return temporary_folder(scratch_root(configured))
