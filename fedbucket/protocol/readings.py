"""The *readings*: the numbered rules by which a table's cells become values, and the one that a model records.

A model has the reading of the release that started its study, whichever readings its sites had. Release 0.12.0 must
carry that record from round to round, and must verify models that have it. It drops any new metadata field and refuses
any new tensor, but copies some JSON texts unchanged. The record is therefore white space: reading N appends N spaces to
the schema or, if the file has none, to the list of buffers. No spaces mean reading 2.
"""

from collections.abc import Mapping

from fedbucket._version import __version__
from fedbucket.protocol.errors import UpgradeNeeded
from fedbucket.protocol.model_file import TABLE
from fedbucket.protocol.public import BUFFERS
from fedbucket.protocol.settings.file_format import NEWEST_READING, OLDEST_READING


def require_known_reading(version: int, subject: str, first_release: str | None = None) -> None:
    """Raise UpgradeNeeded if a reading is from a later release. `subject` names the study or the model."""
    if version > NEWEST_READING:
        needed = f"fedbucket {first_release}" if first_release else "a later fedbucket"
        raise UpgradeNeeded(f"{subject} reads cells by the rules of {needed}, and this is {__version__}: upgrade it")


def record_model_reading(metadata: Mapping[str, str], version: int) -> dict[str, str]:
    """Return a table model's metadata with its reading."""
    if version == OLDEST_READING:
        return dict(metadata)
    name = _choose_field(metadata)
    return {**metadata, name: metadata.get(name, "[]").rstrip(" ") + " " * version}


def read_model_reading(metadata: Mapping[str, str], source: str) -> int:
    """Return the reading that a table model's metadata record; raises UpgradeNeeded, which names `source`."""
    text = metadata.get(_choose_field(metadata), "")
    version = max(len(text) - len(text.rstrip(" ")), OLDEST_READING)
    require_known_reading(version, source)
    return version


def _choose_field(metadata: Mapping[str, str]) -> str:
    return TABLE if TABLE in metadata else BUFFERS
