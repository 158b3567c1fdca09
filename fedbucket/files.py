"""Temporary files, so that a failure leaves neither a partial result nor a copy of private data."""

import os
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

_SCRATCH_PREFIX = "fedbucket-scratch-"


@contextmanager
def replacing(path: Path, is_private: bool = False) -> Iterator[Path]:
    """Yield a temporary path. Its file takes the place of `path` if the block ends without an error.

    An earlier file's permissions are kept. A device or a pipe is written to, not replaced.

    Args:
        is_private: let only its owner read the file, whatever an earlier one allowed.
    """
    is_special = path.exists() and not path.is_file()
    target = path if is_special else path.resolve()
    try:
        scratch = TemporaryDirectory(prefix=".fedbucket-", dir=None if is_special else target.parent)
    except OSError as error:
        raise OSError(error.errno, error.strerror, str(path)) from error
    with scratch as folder:
        draft = Path(folder) / "draft"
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


@contextmanager
def private_scratch() -> Iterator[Path]:
    """Yield a temporary folder that only this user can read, and delete those that killed processes have left."""
    with TemporaryDirectory(prefix=_SCRATCH_PREFIX) as name, ExitStack() as locks:
        if os.name == "posix":
            with suppress(OSError):  # where folders cannot be locked, none is taken for abandoned either
                locks.enter_context(_lock_folder(Path(name)))
            _delete_abandoned(Path(name))
        yield Path(name)


def _delete_abandoned(own: Path) -> None:
    for folder in own.parent.glob(f"{_SCRATCH_PREFIX}*"):
        with suppress(OSError):
            if folder.lstat().st_uid == os.getuid() and any(folder.iterdir()):  # an empty one may await its lock
                with _lock_folder(folder):
                    shutil.rmtree(folder)


@contextmanager
def _lock_folder(folder: Path) -> Iterator[None]:
    """Hold a lock that ends with the process; raises OSError if another has it."""
    import fcntl  # Windows lacks it

    descriptor = os.open(folder, os.O_RDONLY | os.O_NOFOLLOW)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    finally:
        os.close(descriptor)
