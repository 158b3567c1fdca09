"""A checkpoint has no noise, so the part that a killed process has written does not stay in private state."""

import os
import subprocess
import sys
import time

import pytest

from fedbucket.protocol import keys
from fedbucket.protocol.settings import read_client
from tests.support.studies.parties import Parties

KILLED_WRITER = """
import os, sys
from fedbucket.protocol.stores import open_store
with open_store(sys.argv[1]).writer(sys.argv[2], 100) as file:
    file.write(b"gradients")
    file.flush()
    os._exit(0)
"""


@pytest.mark.lengthy
@pytest.mark.parametrize("command", ["client run client.toml --once", "client prune client.toml --yes"])
def test_a_killed_writers_file_is_deleted_once_it_is_idle(tmp_path, command):
    parties = Parties(tmp_path)
    parties.invite()
    parties.admit("north", "south")
    state = read_client(tmp_path / "north/client.toml").state
    subprocess.run([sys.executable, "-c", KILLED_WRITER, state, str(keys.Checkpoint("cardio.net", 0, 0))], check=True)
    (left,) = [path for path in (tmp_path / "north").rglob("*") if path.is_file() and path.read_bytes() == b"gradients"]

    parties.run("north", command)
    assert left.exists()  # its writer might still be at work
    os.utime(left, (time.time() - 600,) * 2)
    parties.run("north", command)
    assert not left.exists()
