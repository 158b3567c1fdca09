"""Temporary files for a visitor's rows, which vanish with the process however it ends."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryFile


@contextmanager
def open_scratch_file(folder: Path, name: str) -> Iterator[Path]:
    """Yield the path of an empty file in a temporary folder.

    Readers need a path with a suffix, so it is a link to an open file that has no name on disk. A killed process leaves
    at most the dangling link. On a system without /proc it is an ordinary file, which goes with its folder.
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
