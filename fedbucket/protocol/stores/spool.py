"""Temporary storage for an upload that may have to be sent again from its first byte."""

from collections.abc import Iterator
from io import BytesIO
from tempfile import TemporaryFile
from typing import IO

_COPY_BYTES = 2**20  # copied at a time from the file into memory


class Spool:
    """Bytes in an unnamed temporary file, or in memory if the disk is full or read-only.

    A cloud function may have less temporary storage than memory.

    Attributes:
        size: bytes appended so far.
    """

    def __init__(self) -> None:
        self.size = 0
        self._file: IO[bytes]
        try:
            self._file = TemporaryFile(buffering=0)  # noqa: SIM115 - closed by close()
        except OSError:
            self._file = BytesIO()

    def append(self, data: bytes) -> None:
        """Add bytes at the end."""
        self._file.seek(self.size)
        try:
            is_complete = self._file.write(data) == len(data)
        except OSError:
            is_complete = False
        if not is_complete:
            self._move_to_memory()  # copies only the first `size` bytes, and so drops a partly written `data`
            self._file.write(data)
        self.size += len(data)

    def rewind(self) -> IO[bytes]:
        """Return the file, positioned at its first byte."""
        self._file.seek(0)
        return self._file

    def read_parts(self, length: int) -> Iterator[bytes]:
        """Yield the content in parts of `length` bytes; the last one may be shorter."""
        file = self.rewind()
        for offset in range(0, self.size, length):
            yield file.read(min(length, self.size - offset))

    def close(self) -> None:
        """Discard the content."""
        self._file.close()

    def _move_to_memory(self) -> None:
        memory = BytesIO()
        memory.writelines(self.read_parts(_COPY_BYTES))
        self._file.close()
        self._file = memory
