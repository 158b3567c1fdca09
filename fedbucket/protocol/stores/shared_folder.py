"""A shared bucket that has been set up. If it is a folder, its absence is an outage, and never an empty bucket.

A folder that is not mounted is missing, or is an empty mount point. A bucket that has been set up differs from both: it
holds the `public/` of a federation or a consortium, which not even the deletion of a study removes.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from io import FileIO
from typing import TYPE_CHECKING

from fedbucket.protocol.errors import NotFound, StoreUnavailable
from fedbucket.protocol.stores import open_store
from fedbucket.protocol.stores.file import FileStore
from fedbucket.protocol.stores.protocol import ObjectInfo, PrunableStore

if TYPE_CHECKING:
    from fedbucket.protocol.settings import Identity


def open_shared(url: str, identities: "Sequence[Identity]" = ()) -> PrunableStore:
    """Return the shared bucket at `url`. Only the commands that set one up use `open_store`, which creates a folder."""
    store = open_store(url, identities)
    if isinstance(store, FileStore):
        return SharedFolder(store.root)
    return store


class SharedFolder(FileStore):
    """A folder that raises StoreUnavailable while it is absent, and is never created."""

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        self._require_present(prefix)
        yield from super().list(prefix)

    def folders(self) -> Iterator[str]:
        self._require_present("")
        yield from super().folders()

    @contextmanager
    def _open(self, key: str, version: str | None) -> Iterator[FileIO]:
        try:
            with super()._open(key, version) as file:
                yield file
        except NotFound:
            self._require_present(key)
            raise

    def _require_study_folder(self, key: str) -> None:
        self._require_present(key)
        super()._require_study_folder(key)

    def _require_present(self, key: str) -> None:
        own_folder, _, _ = key.partition("/")
        with self._reporting_disconnection():
            if (self.root / own_folder / "public").is_dir():  # a site may not be permitted to list the root
                return
            if any((self.root / entry.name / "public").is_dir() for entry in self._entries(str(self.root))):
                return
        raise StoreUnavailable(
            f"the shared folder {self.url} is missing or empty: mount or restore it. Only `fedbucket invite` and "
            "`fedbucket start` set up a new one"
        )
