"""What the emulator of Cloud Storage holds: in memory, or also in a folder, from which it comes back."""

import json
import sqlite3
from pathlib import Path
from typing import Any

from gcp_storage_emulator.storage import Storage


class Memory(Storage):  # type: ignore[misc]
    """The emulator's storage, telling of each object, and without a description of the whole at each change.

    Attributes:
        finished: by the id of a resumable upload, the object that it made.
    """

    def __init__(self) -> None:
        super().__init__(use_memory_fs=True)
        self.finished: dict[str, dict[str, Any]] = {}

    def create_file(
        self, bucket_name: str, file_name: str, content: bytes, file_obj: dict[str, Any], file_id: str | None = None
    ) -> None:
        super().create_file(bucket_name, file_name, content, file_obj, file_id)
        if file_id is not None:
            self.finished[file_id] = file_obj
        print(json.dumps(file_obj), flush=True)

    def _write_config_to_file(self) -> None:
        pass


class Kept(Memory):
    """The same, with buckets and objects also in a database; what an unfinished upload has sent is not."""

    def __init__(self, folder: Path) -> None:
        super().__init__()
        self._database = sqlite3.connect(folder / "gcs.sqlite", isolation_level=None, check_same_thread=False)
        self._database.execute("pragma synchronous = off")  # killed is not without power: the system has it
        self._database.execute("create table if not exists buckets (name primary key, resource)")
        self._database.execute(
            "create table if not exists objects (bucket, name, resource, content, primary key (bucket, name))"
        )
        for name, resource in self._database.execute("select * from buckets"):
            self.buckets[name] = json.loads(resource)
        for bucket, name, resource, content in self._database.execute("select * from objects"):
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

    def _delete_file(self, bucket_name: str, file_name: str) -> None:
        self._database.execute("delete from objects where bucket = ? and name = ?", (bucket_name, file_name))
        super()._delete_file(bucket_name, file_name)
