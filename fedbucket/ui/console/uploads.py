"""Temporary files for uploaded rows. On Linux, they are deleted even if the process is killed."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryFile


@contextmanager
def open_scratch_file(folder: Path, name: str) -> Iterator[Path]:
    """Yield a path in `folder` to write an upload to. Its content is deleted when the context ends.

    The table readers need a path with a suffix, so the path is a symbolic link to an open file that has no name on
    disk. A killed process leaves at most the dangling link. Without /proc, no file exists until the caller writes to
    the path. That creates an ordinary file, which a killed process leaves behind.
    """
    path = folder / name
    with TemporaryFile(dir=folder) as file:
        descriptor = Path(f"/proc/{os.getpid()}/fd/{file.fileno()}")
        if descriptor.exists():
            path.symlink_to(descriptor)
        try:
            yield path
        finally:
            path.unlink(missing_ok=True)
