"""A Cloud Storage emulator that omits the size of an empty object, as Google's test server does.

Usage: `python -m tests.support.servers.sizeless PORT`.
"""

from typing import Any

from fedbucket.local.emulators.stores import gcs
from fedbucket.local.emulators.stores.gcs_objects import MemoryStorage


class Sizeless(MemoryStorage):
    def create_file(
        self, bucket_name: str, file_name: str, content: bytes, file_obj: dict[str, Any], file_id: str | None = None
    ) -> None:
        if not content:
            del file_obj["size"]
        super().create_file(bucket_name, file_name, content, file_obj, file_id)


if __name__ == "__main__":
    gcs.MemoryStorage = Sizeless  # type: ignore[misc]
    gcs.main()
