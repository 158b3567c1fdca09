"""The stored corpus: one zip archive per target, with the inputs that reach distinct code."""

import hashlib
from pathlib import Path
from zipfile import ZIP_DEFLATED, ZipFile, ZipInfo

_FOLDER = Path(__file__).parent / "found"


def load_corpus(target: str) -> list[bytes]:
    """Return a target's corpus, which may be empty."""
    path = _FOLDER / f"{target}.zip"
    if not path.exists():
        return []
    with ZipFile(path) as archive:
        return [archive.read(name) for name in archive.namelist()]


def save_corpus(target: str, inputs: list[bytes]) -> None:
    """Replace a target's corpus by these inputs, without duplicates."""
    _FOLDER.mkdir(exist_ok=True)
    inputs_by_name = {hashlib.sha256(data).hexdigest()[:16]: data for data in inputs}
    with ZipFile(_FOLDER / f"{target}.zip", "w") as archive:
        for name, data in sorted(inputs_by_name.items()):
            archive.writestr(ZipInfo(name), data, ZIP_DEFLATED)  # ZipInfo's fixed date keeps the archive reproducible
