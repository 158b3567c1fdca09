"""Find out which SQL query made a table. `fedbucket extract` stores the query's SHA-256 in the Parquet footer.

The footer is searched without pyarrow, so that the result does not depend on whether pyarrow is installed. The footer
uses Thrift's compact encoding, in which a key-value pair is the key, a field header, the value's length and the value.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from fedbucket.protocol.documents import sha256
from fedbucket.protocol.stores import ObjectInfo, Store

QUERY_KEY = "fedbucket.query_sha256"

# The key, the field header 0x18, the length 0x40 (64 characters), and the digest.
_PAIR = re.compile(re.escape(QUERY_KEY.encode()) + rb"\x18\x40([0-9a-f]{64})")
_MAGIC = b"PAR1"
_LENGTH_BYTES = 4
_TRAILER_BYTES = _LENGTH_BYTES + len(_MAGIC)  # a file ends with the footer's length and the magic number
_MAX_CACHED = 100_000
_digests: dict[tuple[str, str, str, int], str | None] = {}  # a cache, by bucket URL, key, version and size


def read_file_digest(path: Path) -> str | None:
    """Return the digest of the query that made a file; None unless `fedbucket extract` wrote the file."""
    with path.open("rb") as file:

        def read(offset: int, length: int) -> bytes:
            file.seek(offset)
            return file.read(length)

        return _find_digest(read, path.stat().st_size)


def read_object_digest(store: Store, info: ObjectInfo) -> str | None:
    """Return the digest of the query that made an object in a bucket. The result is cached per object version."""

    def read(offset: int, length: int) -> bytes:
        buffer = bytearray(length)
        store.read_into(info.key, offset, memoryview(buffer), info.version)
        return bytes(buffer)

    key = (store.url, info.key, info.version, info.size)
    with suppress(KeyError):
        return _digests[key]
    if len(_digests) >= _MAX_CACHED:
        _digests.clear()
    digest = _find_digest(read, info.size)
    _digests[key] = digest
    return digest


def combine_digests(digests: set[str | None]) -> str | None:
    """Combine the query digests of a folder's files into one; None if no file has a digest.

    The result depends on which queries made the files, but not on the number of files per query.
    """
    known = sorted(digest for digest in digests if digest is not None)
    if not known:
        return None
    if len(known) == 1:
        return known[0]
    return sha256(" ".join(known).encode())


def _find_digest(read: Callable[[int, int], bytes], size: int) -> str | None:
    """Search the footer of a file of `size` bytes. `read(offset, length)` returns a part of the file."""
    if size < _TRAILER_BYTES:
        return None
    trailer = read(size - _TRAILER_BYTES, _TRAILER_BYTES)
    footer_length = int.from_bytes(trailer[:_LENGTH_BYTES], "little")
    if not trailer.endswith(_MAGIC) or footer_length > size - _TRAILER_BYTES:
        return None
    footer = read(size - _TRAILER_BYTES - footer_length, footer_length)
    matches: list[bytes] = _PAIR.findall(footer)
    if not matches:
        return None
    # Take the last match. The columns' statistics come earlier in the footer, and may quote a cell that also matches.
    return matches[-1].decode()
