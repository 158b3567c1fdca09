"""The objects of the Cloud Storage emulator: in memory, and optionally in a folder that survives a restart."""

import json
import sqlite3
from pathlib import Path
from typing import Any

from gcp_storage_emulator.storage import Storage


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
        super().create_file(bucket_name, file_name, content, file_obj, file_id)
        if file_id is not None:  # the id of a resumable upload
            self.finished[file_id] = file_obj
        print(json.dumps(file_obj), flush=True)  # `processes.gcs_emulator` turns each line into an event

    def _write_config_to_file(self) -> None:
        """Skip the base class's rewrite of its whole index."""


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
