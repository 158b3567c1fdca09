"""A user's index of the data sets for which `join` has opened a privacy ledger, so that none gets a second budget.

It lies outside every client folder. It guards against mistakes on one machine, not against the data's owner.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from fedbucket.client.private_state import make_private
from fedbucket.files import replacing
from fedbucket.protocol.documents import Document, sha256


class IndexedLedger(Document):
    """Where a data set's ledger is, and the client.toml that uses it."""

    client: str
    state: str
    dataset: str


@dataclass(frozen=True)
class LedgerIndex:
    """One file per mark of a data set, in `folder`."""

    folder: Path

    @classmethod
    def of_user(cls, environment: Mapping[str, str]) -> Self:
        """Return the index in the user's XDG state directory."""
        return cls(Path(environment.get("XDG_STATE_HOME") or Path.home() / ".local/state") / "fedbucket/ledgers")

    def find(self, marks: list[str]) -> list[IndexedLedger]:
        """Return the ledgers of the data sets with any of these marks."""
        paths = [path for mark in marks if (path := self.folder / f"{mark}.json").exists()]
        return list(dict.fromkeys(IndexedLedger.from_bytes(path.read_bytes(), str(path)) for path in paths))

    def record(self, marks: list[str], ledger: IndexedLedger) -> None:
        """Record the ledger of the data set with these marks."""
        make_private(self.folder)
        for mark in marks:
            with replacing(self.folder / f"{mark}.json") as draft:
                draft.write_bytes(ledger.to_bytes())


def data_marks(folder: Path, data: str) -> list[str]:
    """Return digests of a data set's location, which survives growth, and of a file's bytes, which survive a copy.

    Args:
        data: the client's setting, which is relative to `folder` if it is a path.
    """
    path = (folder / data).resolve()
    if "://" in data or not path.exists():
        return [sha256(data.encode())] if "://" in data else []  # other text means something only to the task
    marks = [sha256(bytes(path))]
    if path.is_file():
        with path.open("rb") as file:
            marks.append(hashlib.file_digest(file, "sha256").hexdigest())
    return marks
