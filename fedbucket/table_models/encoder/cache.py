"""Cache embeddings in a site's private state, so that each image or text is embedded once per study.

A stored object is never overwritten, so each save adds a numbered object with the new embeddings, called a *part*.

Embeddings are as sensitive as the rows. They are looked up only by the keys of current rows. A row that was erased or
changed therefore no longer affects the study, although its old embedding stays in the cache until the study ends.
"""

import numpy as np
from numpy.typing import NDArray

from fedbucket.client.cache_parts import CacheParts
from fedbucket.protocol import keys
from fedbucket.protocol.stores import Store
from fedbucket.protocol.weights import layout

_PART_ROWS = 2000  # new embeddings are saved once there are this many
_KEY_BYTES = 32
_ENCODER = "encoder_sha256"  # a part's metadata hold the digest of the encoder's settings under this key


class EmbeddingCache:
    """Maps 32-byte keys to embeddings.

    Args:
        state: the client's private state; None keeps the embeddings in memory only.
        identity: the digest of the encoder's settings. Stored parts with a different digest are ignored.
    """

    def __init__(self, state: Store | None = None, federation: str = "", identity: str = "") -> None:
        self._parts = CacheParts(state, keys.Embeddings, federation) if state is not None else None
        self._identity = identity
        self._embeddings: dict[bytes, NDArray[np.float32]] = {}
        self._unsaved: list[tuple[bytes, NDArray[np.float32]]] = []

    def __len__(self) -> int:
        return len(self._embeddings)

    def get(self, key: bytes) -> NDArray[np.float32] | None:
        """Return the embedding with this key; None if there is none."""
        return self._embeddings.get(key)

    def add(self, content: bytes, stamp: bytes, embedding: NDArray[np.float32]) -> None:
        """Cache an embedding under two keys.

        The stamp finds an unchanged file without reading it. The digest still finds a file that was copied or moved.

        Args:
            content: the digest of the image or text.
            stamp: a key that is known without reading the content, such as a digest of a file's path, size and times.
        """
        self._embeddings[content] = embedding
        self._embeddings[stamp] = embedding
        if self._parts is not None:  # the cache is also stored, and not only kept in memory
            key_pair = content + stamp
            self._unsaved.append((key_pair, embedding))
        if len(self._unsaved) >= _PART_ROWS:
            self.save()

    def remember(self, stamp: bytes, embedding: NDArray[np.float32]) -> None:
        """Cache a known embedding under one more key. This key is kept in memory only."""
        self._embeddings[stamp] = embedding

    def load(self) -> None:
        """Read the stored parts that are new. A damaged or expired part is skipped, so its rows are embedded again."""
        if self._parts is not None:
            self._parts.read_new(self._read_part)

    def save(self) -> None:
        """Store the new embeddings as one more part."""
        if self._parts is None or not self._unsaved:
            return
        key_pairs, embeddings = zip(*self._unsaved, strict=True)
        # A content digest and a stamp per row.
        key_matrix = np.frombuffer(b"".join(key_pairs), np.uint8).reshape(-1, 2 * _KEY_BYTES)
        tensors = {"keys": key_matrix, "embeddings": np.array(embeddings)}
        self._parts.append(layout.dump(tensors, {_ENCODER: self._identity}))
        self._unsaved = []

    def _read_part(self, data: bytes) -> None:
        if layout.layout_of(data).metadata.get(_ENCODER) != self._identity:
            return
        tensors = layout.load(data)
        for key_pair, embedding in zip(tensors["keys"], tensors["embeddings"], strict=True):
            content_digest = key_pair[:_KEY_BYTES].tobytes()
            stamp = key_pair[_KEY_BYTES:].tobytes()
            self._embeddings[content_digest] = embedding
            self._embeddings[stamp] = embedding
