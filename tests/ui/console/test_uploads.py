"""No uploaded rows remain on disk after the console's process ends."""

import subprocess
import sys

import pytest

from fedbucket.tables.formats.sources import read_names
from fedbucket.ui.console.uploads import open_scratch_file

HOLD_AN_UPLOAD = """
import sys
from pathlib import Path
from fedbucket.ui.console.uploads import open_scratch_file
with open_scratch_file(Path(sys.argv[1]), "upload.csv") as path:
    path.write_text("name,age")
    print(path.read_text(), flush=True)
    sys.stdin.read()
"""


@pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")
def test_a_killed_process_leaves_no_upload(tmp_path):
    command = [sys.executable, "-c", HOLD_AN_UPLOAD, tmp_path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout.readline() == "name,age\n"
        process.kill()
    # The upload's path is a symbolic link to an unnamed file. The link remains, but its target no longer exists.
    assert [path for path in tmp_path.iterdir() if path.exists()] == []


def test_an_upload_is_read_like_any_file(tmp_path):
    with open_scratch_file(tmp_path, "upload.csv") as path:
        path.write_text("name,age\nx,1\n")
        assert read_names(path) == ["name", "age"]
    assert list(tmp_path.iterdir()) == []
