"""Hash the images or texts that a study feeds to its encoder, a pretrained model.

The digests identify copies whatever their path, label or row, so that copies can be counted and held out together.
"""

import hashlib
from collections.abc import Iterable
from functools import lru_cache
from pathlib import Path
from stat import S_ISREG

from fedbucket.protocol.settings.tables.encoder import Encoder
from fedbucket.tables.formats.limits import MAX_IMAGE
from fedbucket.tables.formats.sources import remote_images_of

_MAX_CACHED_DIGESTS = 2**19


def folder_of(source: str | Path) -> Path:
    """Return the folder that a table's image paths are relative to: `source` if it is a folder, or else its parent."""
    if Path(source).is_dir():
        return Path(source)
    return Path(source).parent


def digest_contents(encoder: Encoder, cells: Iterable[str], source: str | Path) -> list[bytes]:
    """Return the SHA-256 of each text or image file; empty for an empty text, and for a file that cannot be read."""
    if encoder.reads == "text":
        return [_digest_text(cell) for cell in cells]
    remote = remote_images_of(source)
    if remote is not None:
        return [remote.digest(cell) for cell in cells]
    folder = folder_of(source)
    return [_digest_image(folder / cell) for cell in cells]


def _digest_text(text: str) -> bytes:
    if not text:
        return b""
    return hashlib.sha256(text.encode(errors="replace")).digest()


def _digest_image(path: Path) -> bytes:
    try:
        status = path.stat()
        if not S_ISREG(status.st_mode) or not 0 < status.st_size <= MAX_IMAGE:
            return b""
        version = (status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
        return _digest_file(str(path), version)
    except OSError, ValueError:  # a path with a null character raises ValueError
        return b""


@lru_cache(maxsize=_MAX_CACHED_DIGESTS)  # every round needs the same digests
def _digest_file(path: str, version: tuple[int, ...]) -> bytes:
    """Return a file's SHA-256. `version` only serves as part of the cache's key."""
    with Path(path).open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()
