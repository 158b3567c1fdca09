"""What only Windows can show."""

import json
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from fedbucket.files import private_scratch, replacing
from fedbucket.protocol import shell, system, win32
from fedbucket.protocol.errors import ScratchError
from fedbucket.protocol.stores.file import FileStore
from fedbucket.scratch import scratch_root
from fedbucket.tables.blocks.spill import SpillFile


def test_scratch_folder_that_everyone_can_read_is_refused():
    scratch_root().mkdir()
    win32.write_access_list(scratch_root(), "D:P(A;OICI;FA;;;WD)")
    with pytest.raises(ScratchError, match="closed to others"), private_scratch():
        pass
    with pytest.raises(ScratchError, match="closed to others"):
        SpillFile("rows.csv")


def test_removal_waits_for_a_reader(folder):
    store = FileStore(folder)
    store.create("a", b"1")
    threading.Timer(0.2, Path("a").open().close).start()  # noqa: SIM115
    store.remove("a")
    assert list(store.list("")) == []


def test_output_that_stays_open_is_kept_and_named():
    path = Path("risks.csv")
    path.write_text("old")
    with path.open(), pytest.raises(PermissionError, match=r"close any program.*risks"), replacing(path) as draft:
        draft.write_text("new")
    assert path.read_text() == "old"


def test_path_on_another_drive_stays_absolute():
    assert system.portable_path(Path(r"D:\data\a.csv"), Path(r"C:\study")) == "D:/data/a.csv"


def test_printed_command_passes_through_cmd():
    words = ["a b", "fedbucket[s3]", "it's", "a&b", "age>=65", "C:\\My Lab\\", 'a"b', ""]
    Path("show.py").write_text("import json, sys; print(json.dumps(sys.argv[1:]))")
    output = subprocess.check_output(shell.join([sys.executable, "show.py", *words]), shell=True)
    assert json.loads(output) == words
