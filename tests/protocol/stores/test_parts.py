"""Filling a buffer from the response to a range request."""

from io import BytesIO

import pytest
from urllib3.exceptions import ProtocolError

from fedbucket.protocol.errors import StoreError
from fedbucket.protocol.stores.parts import Ranged, fill


class Slow(BytesIO):
    """Gives at most three bytes at a time."""

    def readinto(self, buffer: memoryview, /) -> int:
        return super().readinto(buffer[:3])


def filled(content_range: str, body: bytes, size: int = 10) -> bytes:
    """Return the bytes that `fill` reads from this response to a request for `size` bytes at offset 100."""
    buffer = bytearray(size)
    count = fill(memoryview(buffer), 100, Ranged(content_range, Slow(body)), "bytes 100-109 of a")
    return bytes(buffer[:count])


def test_short_reads_fill_the_buffer() -> None:
    assert filled("bytes 100-109/1000", b"0123456789") == b"0123456789"


def test_short_object_fills_part_of_the_buffer() -> None:
    assert filled("bytes 100-103/104", b"0123") == b"0123"


@pytest.mark.parametrize(
    "content_range",
    ["", "bytes 0-9/1000", "bytes 101-110/1000", "bytes 100-110/1000", "bytes 100-99/1000", "bytes */1000"],
)
def test_wrong_range_is_refused(content_range: str) -> None:
    with pytest.raises(StoreError, match=r"bytes 100-109 of a: received "):
        filled(content_range, b"0123456789")


def test_truncated_body_is_a_protocol_error() -> None:
    with pytest.raises(ProtocolError, match="3 bytes were not received"):
        filled("bytes 100-109/1000", b"0123456")
