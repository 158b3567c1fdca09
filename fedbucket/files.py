"""Temporary files, so that a failure leaves neither a partial result nor a copy of private data."""

import shutil
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path

from fedbucket.tables.blocks.scratch import scratch_root, staging_folder, temporary_folder


@contextmanager
def replacing(path: Path, is_private: bool = False) -> Iterator[Path]:
    """Yield a temporary path. Its file takes the place of `path` if the block ends without an error.

    An earlier file's permissions are kept. A device or a pipe is written to, not replaced.

    Args:
        is_private: make the file readable only by its owner, regardless of an earlier file's permissions.
    """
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
            draft.chmod(0o600)
        elif target.exists():
            shutil.copymode(target, draft)
        draft.replace(target)


def private_scratch(configured: str | Path | None = None) -> AbstractContextManager[Path]:
    """Return a context manager for a private temporary folder.

    If the process is killed, the next fedbucket command deletes the folder.

    Args:
        configured: the client's `scratch` setting; None for the default location.
    """
    return temporary_folder(scratch_root(configured))
