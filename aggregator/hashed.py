"""Read an object while checking that its content does not change.

The parent normally pins an update by the store's version id. In a local folder or an unversioned S3 bucket, the content
can change under the same id, and in a copied bucket all ids are new. `next_model` then relies on SHA-256 instead.
"""

import hashlib

from fedbucket.protocol.errors import StoreError, VersionMismatch
from fedbucket.protocol.stores import ObjectInfo, Readable

# Bytes per block digest: smaller blocks need more digests in memory, larger ones make short reads costlier.
_BLOCK_BYTES = 2**17
_BLOCKS_PER_READ = 64  # 8 MiB per request while hashing
_DIGEST_BYTES = 32


class HashedObject:
    """An object that was hashed as a whole. Every later read is checked against the hashed bytes.

    The first pass also keeps one digest per block. A later read fetches the whole blocks that overlap the requested
    range, and compares their digests with those of the first pass.

    It stands in for a `Readable` store with only this object, so its methods ignore their `key` and `version`.

    Attributes:
        info: the object's metadata and version.
        sha256: the digest of the whole object.

    Raises:
        NotFound, VersionMismatch: from the store.
    """

    def __init__(self, store: Readable, key: str) -> None:
        self.url = store.url
        self.info = store.stat(key)
        self._store = store
        self._digests = bytearray()
        object_hash = hashlib.sha256()
        bytes_per_read = _BLOCKS_PER_READ * _BLOCK_BYTES
        for begin in range(0, self.info.size, bytes_per_read):
            data = self._read(begin, min(begin + bytes_per_read, self.info.size))
            object_hash.update(data)
            self._digests += _hash_blocks(data)
        self.sha256 = object_hash.hexdigest()

    def stat(self, key: str) -> ObjectInfo:
        """Return the object's metadata from when it was hashed."""
        return self.info

    def read_into(self, key: str, offset: int, buffer: memoryview, version: str | None = None) -> None:
        """Fill `buffer` with the object's bytes from `offset`.

        Raises:
            VersionMismatch: the bytes differ from those that were hashed.
            StoreError: the object ends before the buffer is full.
        """
        end = offset + len(buffer)
        if end > self.info.size:
            raise StoreError(f"{self.info.key} in {self.url}: ends before byte {end}")

        first_block = offset // _BLOCK_BYTES
        end_block = (end + _BLOCK_BYTES - 1) // _BLOCK_BYTES  # rounded up
        data = self._read(first_block * _BLOCK_BYTES, min(end_block * _BLOCK_BYTES, self.info.size))
        expected_digests = self._digests[_DIGEST_BYTES * first_block : _DIGEST_BYTES * end_block]
        if _hash_blocks(data) != expected_digests:
            raise VersionMismatch(f"{self.info.key} in {self.url}: changed after it was hashed")
        start = offset - first_block * _BLOCK_BYTES
        buffer[:] = data[start : start + len(buffer)]

    def _read(self, begin: int, end: int) -> memoryview:
        data = memoryview(bytearray(end - begin))
        self._store.read_into(self.info.key, begin, data, self.info.version)
        return data


def _hash_blocks(data: memoryview) -> bytes:
    """Return the concatenated SHA-256 digests of the blocks of `data`."""
    block_starts = range(0, len(data), _BLOCK_BYTES)
    blocks = (data[start : start + _BLOCK_BYTES] for start in block_starts)
    return b"".join(hashlib.sha256(block).digest() for block in blocks)
