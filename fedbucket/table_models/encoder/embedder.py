"""Embed a column of texts or image paths, using the cache and logging progress.

A *stamp* is a cache key that changes when an image changes, but is known without reading the image.
"""

import hashlib
import logging
from collections.abc import Callable, Sequence
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.errors import UnreadableInput
from fedbucket.protocol.settings.tables.encoder import Encoder
from fedbucket.table_models.encoder.cache import EmbeddingCache
from fedbucket.table_models.encoder.files import read_pinned
from fedbucket.table_models.encoder.images import decode_image, read_image_file, require_pillow
from fedbucket.table_models.encoder.own_copy import Folder
from fedbucket.tables.formats.raw import require_library
from fedbucket.tables.formats.sources import RemoteImages

if TYPE_CHECKING:
    from fedbucket.table_models.encoder.network import Network

log = logging.getLogger(__name__)

LIBRARIES = ("torch", "transformers", "PIL")
REPORTED_ROWS = 500  # progress is logged each time that this many new embeddings have been computed


def find_unreadable(encoder: Encoder, cells: Sequence[str], base: Path | RemoteImages) -> dict[str, str]:
    """Map each cell that cannot be embedded to the reason. This decodes every image, but loads no network."""
    if encoder.reads == "image":
        require_pillow()
    reasons = {}
    for cell in dict.fromkeys(cells):
        try:
            content = _read_content(encoder, cell, base)
            if encoder.reads == "image":
                decode_image(content)
        except UnreadableInput as error:
            reasons[cell] = str(error)
    return reasons


class Embedder:
    """Embeds a column's cells one at a time.

    Args:
        folder: the site's own copy of the encoder. With None, the Hub model or folder in `encoder.name` is used.
        label: the prefix of each progress line in the log.
    """

    def __init__(
        self, encoder: Encoder, folder: Folder | None, cache: EmbeddingCache, label: str, device: str = "cpu"
    ) -> None:
        self._encoder = encoder
        self._folder = folder
        self._cache = cache
        self._label = label
        self._device = device
        self._nan_embedding = np.full(encoder.width, np.nan, np.float32)

    def load_network(self) -> "Network":
        """Return the encoder; raises TaskError if its libraries or its pinned files are missing."""
        return _load_network(self._encoder.to_bytes(), self._folder, self._device)

    def prepare(self) -> None:
        """Load the cache and the encoder.

        The encoder is loaded even if all rows are cached. Otherwise a loading failure would reveal that a row is new.
        """
        self.load_network()
        self._cache.load()

    def embed(
        self, cells: Sequence[str], base: Path | RemoteImages, after_row: Callable[[], None] = lambda: None
    ) -> NDArray[np.float32]:
        """Return the embeddings, shape (n, width), with NaN for a cell that cannot be embedded.

        Args:
            base: the folder that image paths are relative to, or the reader of a bucket's images.
            after_row: is called after each new embedding. If it raises, the embeddings so far stay in the cache.
        """
        self.prepare()
        embeddings = np.empty((len(cells), self._encoder.width), np.float32)
        num_computed = 0
        try:
            for row, cell in enumerate(cells):
                embeddings[row], is_new = self._embed_cell(cell, base)
                if is_new:
                    num_computed += 1
                    is_last_row = row + 1 == len(cells)  # which is logged below
                    if num_computed % REPORTED_ROWS == 0 and not is_last_row:
                        self._log_progress(row + 1, len(cells))
                    after_row()
        finally:
            self._cache.save()
        if num_computed >= REPORTED_ROWS:
            self._log_progress(len(cells), len(cells))
        return embeddings

    def add_downloaded(self, stamp: bytes, content: bytes) -> NDArray[np.float32]:
        """Return the embedding of a bucket's image, and store it under its stamp to save further downloads."""
        embedding = self._cache.get(stamp)
        if embedding is None:
            digest = _digest_content(content)
            cached = self._cache.get(digest)
            embedding = self._compute(content) if cached is None else cached
            self._cache.add(digest, stamp, embedding)
        return embedding

    def _embed_cell(self, cell: str, base: Path | RemoteImages) -> tuple[NDArray[np.float32], bool]:
        """Return a cell's embedding, and whether it had to be computed or downloaded."""
        stamp = None
        if self._encoder.reads == "image":
            if isinstance(base, Path):
                stamp = _stamp_file(base / cell)
            else:
                stamp = base.stamp(cell)  # a hash of the remote image's name, version and size
        if stamp is not None:
            cached = self._cache.get(stamp)
            if cached is not None:
                return cached, False

        try:
            content = _read_content(self._encoder, cell, base)
        except UnreadableInput:
            return self._nan_embedding, False
        if stamp is not None and not isinstance(base, Path):  # an image from a bucket
            return self.add_downloaded(stamp, content), True

        # The same content may already be cached under another stamp, so look it up by its digest.
        digest = _digest_content(content)
        if stamp is None:  # a text has no stamp, so its digest serves as one
            stamp = digest
        cached = self._cache.get(digest)
        if cached is not None:
            self._cache.remember(stamp, cached)  # unlike `add`, this keeps the new key only in memory
            return cached, False
        embedding = self._compute(content)
        self._cache.add(digest, stamp, embedding)
        return embedding, True

    def _compute(self, content: bytes) -> NDArray[np.float32]:
        try:
            return self.load_network().embed(content)
        except UnreadableInput:
            return self._nan_embedding

    def _log_progress(self, done: int, rows: int) -> None:
        log.warning("%s: embedded %d of %d %ss", self._label, done, rows, self._encoder.reads)


def _digest_content(content: bytes) -> bytes:
    return hashlib.sha256(b"content\0" + content).digest()


def _read_content(encoder: Encoder, cell: str, base: Path | RemoteImages) -> bytes:
    if not cell:
        raise UnreadableInput("is empty")
    if encoder.reads == "text":
        return cell.encode(errors="replace")
    if isinstance(base, Path):
        return read_image_file(base / cell)
    return base.read(cell)


def _stamp_file(path: Path) -> bytes | None:
    """Return a digest that changes with a file, without reading it; None if there is no such file."""
    try:
        status = path.stat()
    except OSError, ValueError:
        return None
    stamp = (str(path), status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
    return hashlib.sha256(ascii(stamp).encode()).digest()


@lru_cache(maxsize=1)  # so that all sites of a local run share one loaded encoder
def _load_network(settings: bytes, folder: Folder | None, device: str) -> "Network":
    encoder = Encoder.from_bytes(settings, "[table.encoder]")
    for library in LIBRARIES:
        require_library(Path(encoder.name), library, "encoders")
    files = read_pinned(encoder, folder)
    from fedbucket.table_models.encoder.network import Network

    return Network(encoder, files, device)
