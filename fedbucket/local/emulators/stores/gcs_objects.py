"""The objects of the Cloud Storage emulator: in memory, in a scratch folder, or in a folder that survives a restart."""

import json
import sqlite3
from pathlib import Path
from typing import Any
from uuid import uuid4

from gcp_storage_emulator.exceptions import NotFound
from gcp_storage_emulator.storage import Storage

LARGE_BYTES = 2**18  # longer contents are kept on disk


class MemoryStorage(Storage):  # type: ignore[misc]
    """Storage in memory, which prints each new object and does not rewrite its whole index at every change.

    Attributes:
        finished: the metadata of the object that each completed resumable upload created, by upload id.
    """

    def __init__(self) -> None:
        super().__init__(use_memory_fs=True)
        self.finished: dict[str, dict[str, Any]] = {}

    def create_file(
        self, bucket_name: str, file_name: str, content: bytes, file_obj: dict[str, Any], file_id: str | None = None
    ) -> None:
        self._store_file(bucket_name, file_name, content, file_obj, file_id)
        if file_id is not None:  # the id of a resumable upload
            self.finished[file_id] = file_obj
        print(json.dumps(file_obj), flush=True)  # `processes.gcs_emulator` turns each line into an event

    def _store_file(self, bucket: str, name: str, content: bytes, resource: dict[str, Any], upload: str | None) -> None:
        super().create_file(bucket, name, content, resource, upload)

    def find_path(self, bucket: str, name: str) -> Path | None:
        """Return the file that holds an object's content; None if there is no such file."""
        return None

    def cancel_upload(self, upload: str) -> None:
        """Forget a resumable upload."""
        self.resumable.pop(upload, None)

    def _write_config_to_file(self) -> None:
        """Skip the base class's rewrite of its whole index."""


class SpillingStorage(MemoryStorage):
    """Storage that keeps large objects and unfinished uploads in the folder `scratch`.

    The base class holds such an object's metadata, with an empty content. No request chooses a file's name.
    """

    def __init__(self, scratch: Path) -> None:
        super().__init__()
        self._scratch = scratch
        self._paths: dict[tuple[str, str], Path] = {}

    def _store_file(self, bucket: str, name: str, content: bytes, resource: dict[str, Any], upload: str | None) -> None:
        if bucket not in self.buckets:
            raise NotFound
        path = self._write(content) if len(content) > LARGE_BYTES else None
        self._remove_content(bucket, name)
        if path is not None:
            self._paths[bucket, name] = path
            content = b""
        super()._store_file(bucket, name, content, resource, upload)
        if upload is not None:
            self._locate_upload(upload).unlink(missing_ok=True)

    def find_path(self, bucket: str, name: str) -> Path | None:
        return self._paths.get((bucket, name))

    def get_file(self, bucket_name: str, file_name: str, show_error: bool = True) -> Any:
        path = self.find_path(bucket_name, file_name)
        if path is None:
            return super().get_file(bucket_name, file_name, show_error)
        return path.read_bytes()

    def delete_file(self, bucket_name: str, file_name: str) -> None:
        """Delete an object. A large one gets no soft delete, so that pruning frees its space."""
        is_large = self.find_path(bucket_name, file_name) is not None
        self._remove_content(bucket_name, file_name)
        super().delete_file(bucket_name, file_name)
        if is_large:
            self.soft_deleted.get(bucket_name, {}).pop(file_name, None)

    def get_resumable_byte_count(self, file_id: str) -> int:
        path = self._locate_upload(file_id)
        return path.stat().st_size if path.exists() else 0

    def add_to_resumable_upload(
        self, file_id: str, content: bytes, total_size: int | None = None, expected_start: int | None = None
    ) -> bytes | None:
        """Append a chunk, whose start the request handler has checked. Return the whole content once it is complete."""
        with self._locate_upload(file_id).open("a+b") as file:
            file.write(content)
            if total_size is None or file.tell() < total_size:
                return None
            file.seek(0)
            return file.read(total_size)

    def cancel_upload(self, upload: str) -> None:
        super().cancel_upload(upload)
        self._locate_upload(upload).unlink(missing_ok=True)

    def _locate_upload(self, upload: str) -> Path:
        return self._scratch / f"upload-{self.safe_id(upload)}"

    def _write(self, content: bytes) -> Path:
        path = self._scratch / uuid4().hex
        try:
            path.write_bytes(content)
        except OSError:
            path.unlink(missing_ok=True)
            raise
        return path

    def _remove_content(self, bucket: str, name: str) -> None:
        path = self._paths.pop((bucket, name), None)
        if path is not None:
            path.unlink(missing_ok=True)


class PersistentStorage(MemoryStorage):
    """Storage that also keeps buckets and objects in a database. Unfinished uploads are not kept."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._database = sqlite3.connect(folder / "gcs.sqlite", isolation_level=None, check_same_thread=False)
        self._database.execute("pragma synchronous = off")  # the data must survive a kill, not a power failure
        self._database.execute("create table if not exists buckets (name primary key, resource)")
        self._database.execute(
            "create table if not exists objects (bucket, name, resource, content, primary key (bucket, name))"
        )
        for name, resource in self._database.execute("select * from buckets"):
            self.buckets[name] = json.loads(resource)
        for bucket, name, resource, content in self._database.execute("select * from objects"):
            # Bypass the overrides, which would store and announce the object again.
            Storage.create_file(self, bucket, name, content, json.loads(resource))

    def create_bucket(self, bucket_name: str, bucket_obj: dict[str, Any]) -> Any:
        self._database.execute("replace into buckets values (?, ?)", (bucket_name, json.dumps(bucket_obj)))
        return super().create_bucket(bucket_name, bucket_obj)

    def create_file(
        self, bucket_name: str, file_name: str, content: bytes, file_obj: dict[str, Any], file_id: str | None = None
    ) -> None:
        row = (bucket_name, file_name, json.dumps(file_obj), content)
        self._database.execute("replace into objects values (?, ?, ?, ?)", row)
        super().create_file(bucket_name, file_name, content, file_obj, file_id)

    def delete_file(self, bucket_name: str, file_name: str) -> None:
        self._database.execute("delete from objects where bucket = ? and name = ?", (bucket_name, file_name))
        super().delete_file(bucket_name, file_name)
