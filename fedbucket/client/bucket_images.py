"""Images that stay in their bucket. Each is downloaded when its content is first needed, and is not kept.

The table of images is read from an *outline* of the bucket's prefix. An outline is a local folder with a real copy of
the manifest (the file that lists the images), and an empty file in place of every other object. It yields exactly the
same rows as the full copy that `fedbucket approve` and `fedbucket check` read.
"""

import hashlib
import posixpath
from collections.abc import Callable, Mapping
from pathlib import Path

import numpy as np

from fedbucket.client.cache_parts import CacheParts
from fedbucket.client.data import client_source, list_objects, mirror, with_any_names
from fedbucket.protocol import keys
from fedbucket.protocol.errors import AccessDenied, NotFound, Refused, UnreadableInput, VersionMismatch
from fedbucket.protocol.settings import ClientSettings
from fedbucket.protocol.stores import ObjectInfo, Store, open_store
from fedbucket.protocol.stores.urls import in_bucket
from fedbucket.protocol.weights import layout
from fedbucket.tables.formats.image_folders import MANIFESTS, is_image_name
from fedbucket.tables.formats.limits import MAX_IMAGE
from fedbucket.tables.formats.sources import Source

_DIGESTS_PER_PART = 2000  # the cache stores its new digests as one object, a "part", whenever it has this many
_HASH_BYTES = 32


class DigestCache:
    """A cache that maps an image's stamp to the SHA-256 of its content.

    A stamp is a hash of the object's name, version and size, so it is known without a download.

    The digests are as sensitive as the images' cached embeddings, and are deleted together with them.

    Args:
        state: the client's private state; None keeps the digests in memory only.
    """

    def __init__(self, state: Store | None, federation: str) -> None:
        self._parts = None
        if state is not None:
            self._parts = CacheParts(state, keys.ImageDigests, federation)
        self._digests: dict[bytes, bytes] = {}
        self._unsaved: list[bytes] = []  # each is a stamp followed by its digest

    def get(self, stamp: bytes) -> bytes | None:
        """Return the digest of the object with this stamp; None if it is not known."""
        return self._digests.get(stamp)

    def add(self, stamp: bytes, digest: bytes) -> None:
        """Remember a digest, and store the unsaved ones once they fill a part."""
        if stamp not in self._digests:
            self._digests[stamp] = digest
            self._unsaved.append(stamp + digest)
        if len(self._unsaved) >= _DIGESTS_PER_PART:
            self.save()

    def load(self) -> None:
        """Read the digests that other processes have stored."""
        if self._parts is not None:
            self._parts.read_new(self._read_part)

    def save(self) -> None:
        """Store the new digests as one more part."""
        if self._parts is not None and self._unsaved:
            pairs = np.frombuffer(b"".join(self._unsaved), np.uint8).reshape(-1, 2 * _HASH_BYTES)
            self._parts.append(layout.dump({"digests": pairs}, metadata={}))
        self._unsaved = []

    def _read_part(self, data: bytes) -> None:
        for pair in layout.load(data)["digests"]:
            stamp = pair[:_HASH_BYTES].tobytes()
            self._digests[stamp] = pair[_HASH_BYTES:].tobytes()


class BucketImages:
    """The images below a prefix, read at the versions that were listed. Implements the protocol `RemoteImages`.

    Args:
        objects: the objects' metadata, by their paths below the prefix.
        after_download: called with the stamp and the content of an image that was downloaded to compute its digest, so
            that the caller can use the content without a second download. It may raise TrainingPaused.
    """

    def __init__(
        self,
        store: Store,
        objects: Mapping[str, ObjectInfo],
        digests: DigestCache,
        after_download: Callable[[bytes, bytes], None],
    ) -> None:
        self._store = store
        self._objects = dict(objects)
        self._digests = digests
        self._after_download = after_download

    def stamp(self, path: str) -> bytes | None:
        """Return a hash of an image's name, version and size, without a download; None if there is no such image."""
        info = self._objects.get(posixpath.normpath(path))
        if info is None:
            return None
        identity = (self._store.url, info.key, info.version, info.size)
        return hashlib.sha256(ascii(identity).encode()).digest()

    def read(self, path: str) -> bytes:
        """Download an image and cache its digest; raises UnreadableInput if it is missing, changed or too large."""
        info = self._objects.get(posixpath.normpath(path))
        stamp = self.stamp(path)
        if info is None or stamp is None:
            raise UnreadableInput("is not a file")
        if info.size > MAX_IMAGE:
            raise UnreadableInput(f"is larger than {MAX_IMAGE // 2**20} MiB")
        content = bytearray(info.size)
        try:
            if info.size > 0:
                self._store.read_into(info.key, 0, memoryview(content), info.version)
        except AccessDenied:
            raise  # permissions cover the whole bucket, so no image could be read
        except (NotFound, VersionMismatch, Refused) as error:  # erased or replaced since the listing, or archived
            # Forget the image, so that the hold-out split and the encoder both treat it as missing.
            del self._objects[posixpath.normpath(path)]
            raise UnreadableInput(f"cannot be read: {error}") from error
        self._digests.add(stamp, hashlib.sha256(content).digest())
        return bytes(content)

    def digest(self, path: str) -> bytes:
        """Return an image's SHA-256. The image is downloaded only if its digest is not cached.

        A missing, empty or unreadable image gives b"".
        """
        stamp = self.stamp(path)
        if stamp is None or self._objects[posixpath.normpath(path)].size == 0:
            return b""
        if self._digests.get(stamp) is None:
            try:
                content = self.read(path)  # also caches the digest
            except UnreadableInput:
                return b""
            self._after_download(stamp, content)
        return self._digests.get(stamp) or b""


def locate_images(
    folder: Path,
    settings: ClientSettings,
    cache: Path,
    digests: DigestCache,
    after_download: Callable[[bytes, bytes], None],
) -> str:
    """Return the client's data source. Unlike `client_source`, leave a collection of images in its bucket."""
    location = in_bucket(settings.data)
    if location is None:
        return client_source(folder, settings, cache)

    bucket, name = location
    store = with_any_names(open_store(bucket, settings.identity))  # file names need not be valid protocol keys
    objects = list_objects(store, name)
    is_single_object = any(info.key == name for info in objects.values())
    is_collection = any(is_image_name(path) or path in MANIFESTS for path in objects)
    # An empty prefix counts as a collection without images.
    holds_other_data = bool(objects) and not is_collection
    if is_single_object or holds_other_data:
        return client_source(folder, settings, cache)

    outline = mirror(store, name, objects, cache, only=MANIFESTS)
    source = Source.of(outline, settings.file)
    digests.load()
    source.images = BucketImages(store, objects, digests, after_download)
    return source
