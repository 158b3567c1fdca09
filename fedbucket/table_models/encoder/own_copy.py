"""A site's own copy of an encoder, which `encoder` in client.toml names: a folder, or a prefix in a bucket."""

from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from fedbucket.client.data import with_any_names
from fedbucket.protocol.errors import NotFound, StoreError, StoreUnavailable, TaskError
from fedbucket.protocol.settings import ClientSettings, Identity
from fedbucket.protocol.settings.tables.encoder import CONFIG, Encoder
from fedbucket.protocol.stores import ANY_SIZE, Store, open_store
from fedbucket.protocol.stores.urls import in_bucket


@dataclass(frozen=True)
class BucketPath:
    """An object or a prefix in a bucket, with the methods of `Path` that are needed to read an encoder."""

    bucket: str
    name: str
    identities: tuple[Identity, ...] = ()

    def __str__(self) -> str:
        return f"{self.bucket}/{self.name}"

    def __truediv__(self, name: str) -> "BucketPath":
        return BucketPath(self.bucket, str(PurePosixPath(self.name, name)), self.identities)

    def is_file(self) -> bool:
        """Return whether the object exists; raises TaskError if the bucket refuses the request."""
        try:
            self._open().stat(self.name)
        except NotFound:
            return False
        except StoreUnavailable:
            raise  # an outage, which a retry can overcome
        except StoreError as error:
            raise TaskError(
                f"{self}: {error}. A cloud function can read only the bucket that holds its data"
            ) from error
        return True

    def read_bytes(self) -> bytes:
        """Return the object's content."""
        return self._open().read(self.name, limit=ANY_SIZE)

    def _open(self) -> Store:
        # A store normally accepts only names that are valid keys of fedbucket's protocol.
        return with_any_names(open_store(self.bucket, self.identities))


Folder = Path | BucketPath


def locate_own_copy(client: ClientSettings, base: Path) -> Folder | None:
    """Return the location that `encoder` names in a client's settings, or None if it is not set.

    Args:
        base: the folder of the settings file.
    """
    if not client.encoder:
        return None
    location = in_bucket(client.encoder)
    if location is None:
        return base / client.encoder
    bucket, name = location
    return BucketPath(bucket, name, tuple(client.identity))


def select_folder(copy: Folder, encoder: Encoder) -> Folder:
    """Return the folder with an encoder's files.

    `copy` either holds the files itself, or has a subfolder per encoder, such as `dinov2-small`.
    """
    subfolder = copy / PurePosixPath(encoder.name).name
    if (subfolder / CONFIG).is_file():
        return subfolder
    return copy
