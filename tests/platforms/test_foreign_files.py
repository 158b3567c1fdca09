"""Folders and tasks that have been on another operating system."""

from pathlib import Path

import pytest

from fedbucket.client.consortium.tasks import refuse_other_line_endings
from fedbucket.client.data import list_objects
from fedbucket.protocol.errors import ConsentRefused
from fedbucket.protocol.stores.file import FileStore
from fedbucket.protocol.task_files import read_task_files
from fedbucket.tables.formats.sources import fingerprint, list_shards


def write(name, content=b"x\n1\n"):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_bytes(content)


@pytest.mark.parametrize(
    "name",
    ["Thumbs.db", "2026/Desktop.ini", "._a.csv", "$RECYCLE.BIN/old.csv", "@eaDir/a.jpg", "a.csv\uf03aZone.Identifier"],
)
def test_system_files_are_no_data(folder, name):
    write("data/a.csv")
    before = fingerprint(Path("data"))
    write(f"data/{name}")
    assert list_shards(Path("data")) == [Path("data/a.csv")]
    assert fingerprint(Path("data")) == before
    assert [info.key for info in FileStore(folder).list("")] == ["data/a.csv"]
    assert list(list_objects(FileStore(folder).with_any_names(), "data/")) == ["a.csv"]


@pytest.mark.parametrize(("agreed", "own", "label"), [(b"\n", b"\r\n", "LF"), (b"\r\n", b"\n", "CRLF")])
def test_other_line_endings_are_named(folder, agreed, own, label):
    write("tasks/task.py", b"import layers" + agreed)
    write("tasks/layers.py", b"width = 1" + agreed)
    digest = read_task_files(Path("tasks/task.py")).sha256
    write("tasks/layers.py", b"width = 2" + own)
    refuse_other_line_endings(folder, digest)  # another change is not blamed on them
    write("tasks/layers.py", b"width = 1" + own)
    with pytest.raises(ConsentRefused, match=f"with {label} line endings"):
        refuse_other_line_endings(folder, digest)
