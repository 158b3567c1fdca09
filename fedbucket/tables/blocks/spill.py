"""Arrays and tables that are stored temporarily in the scratch folder."""

import os
import shutil
import weakref
from pathlib import Path
from tempfile import TemporaryFile
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol import system
from fedbucket.scratch import Lease, create_root, explaining_disk_errors, scratch_root
from fedbucket.tables.formats.sources import scratch_of


class SpillFile:
    """An unnamed temporary file for arrays, which vanishes even after a crash. Its methods raise ScratchError.

    Args:
        source: the table that the arrays come from, which determines the scratch folder.
    """

    def __init__(self, source: str | Path) -> None:
        self._root = scratch_root(scratch_of(source))
        with explaining_disk_errors(self._root):
            if system.WINDOWS:  # there, the file has a name while it is open
                create_root(self._root)
            else:
                self._root.mkdir(0o700, parents=True, exist_ok=True)
            self._file = TemporaryFile(dir=self._root, buffering=0)  # noqa: SIM115 - it lasts as long as this object
        weakref.finalize(self, self._file.close)

    def append(self, values: NDArray[Any]) -> int:
        """Write an array, and return its offset in bytes."""
        with explaining_disk_errors(self._root):
            offset = self._file.seek(0, os.SEEK_END)
            unwritten = memoryview(values.tobytes())
            while unwritten:
                written = self._file.write(unwritten)
                unwritten = unwritten[written:]
        return offset

    def read(self, offset: int, dtype: np.dtype[Any], length: int) -> NDArray[Any]:
        """Return `length` values, starting at an offset in bytes."""
        with explaining_disk_errors(self._root):
            self._file.seek(offset)
            return np.frombuffer(self._file.read(length * dtype.itemsize), dtype, length)


class ScratchTable(NamedTuple):
    """A table's file or folder in the scratch folder. It is deleted once `lease` is released."""

    path: Path
    lease: Lease

    def copy_to(self, target: Path) -> None:
        """Create a copy with the same permissions."""
        if self.path.is_dir():
            shutil.copytree(self.path, target)
        else:
            shutil.copy(self.path, target)
