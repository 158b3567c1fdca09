"""A pseudo-terminal of a given width."""

import fcntl
import os
import pty
import struct
import termios
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TextIO


@contextmanager
def terminal(columns: int) -> Iterator[tuple[TextIO, int]]:
    """Yield the terminal's output stream, and the file descriptor from which its display can be read."""
    read_end, write_end = pty.openpty()
    # Set the window size: rows, columns, and two unused sizes in pixels.
    fcntl.ioctl(write_end, termios.TIOCSWINSZ, struct.pack("HHHH", 24, columns, 0, 0))
    try:
        with os.fdopen(write_end, "w") as out:
            yield out, read_end
    finally:
        os.close(read_end)
