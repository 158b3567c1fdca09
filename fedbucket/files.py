"""Temporary files, so that a failure leaves neither a partial result nor a copy of private data."""

import os
import shutil
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

from fedbucket.protocol import system
from fedbucket.protocol.file_names import require_file_name
from fedbucket.tables.blocks.scratch import scratch_root, staging_folder, temporary_folder


@contextmanager
def replacing(path: Path, is_private: bool = False) -> Iterator[Path]:
    """Yield a temporary path. Its file takes the place of `path` if the block ends without an error.

    An earlier file's permissions are kept, except on Windows, where the file stays as private as its staging folder.
    A device or a pipe is written to, not replaced.

    Args:
        is_private: make the file readable only by its owner, regardless of an earlier file's permissions.
    """
    if str(path).lower() != os.devnull:
        require_file_name(path.name)
    is_special = path.exists() and not path.is_file()  # such as a device or a pipe
    target = path if is_special else path.resolve()
    with ExitStack() as stack:
        try:
            if is_special:
                folder = stack.enter_context(private_scratch())
            else:
                folder = stack.enter_context(staging_folder(target.parent))
        except OSError as error:  # name the user's path in the error, instead of the temporary folder
            raise OSError(error.errno, error.strerror, str(path)) from error
        draft = folder / "draft"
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
    with os.fdopen(descriptor, "wb") as file:
        file.write(text.encode())


def private_scratch(configured: str | Path | None = None) -> AbstractContextManager[Path]:
    """Return a context manager for a private temporary folder.

    If the process is killed, the next fedbucket command deletes the folder.

    Args:
        configured: the client's `scratch` setting; None for the default location.
    """
    return temporary_folder(scratch_root(configured))
