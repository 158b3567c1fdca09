"""Only the approved bytes of a task run, and no copy of a masking key stays behind."""

import os
import py_compile

import numpy as np
import pytest

from fedbucket.client.consortium.private_keys import create_masking_key
from fedbucket.client.private_state import open_state
from fedbucket.learners.kinds import kind_of
from fedbucket.protocol import keys
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.weights import layout
from tests.support.studies.consortium import Consortium
from tests.support.studies.member_folders import MemberFolders, run, text

NUMPY_TASK = "def initial_weights(): return {'w': [0.0]}\ndef train(weights, *_): return {'w': weights['w'] + 1}\n"
TORCH_TASK = "def model(): pass\ndef data(source, split): pass\n"
WRITE_MARKER = "open(__file__ + '.ran', 'a').write('{}')\n"  # a line of task code that leaves a file behind if it runs
KINDS = pytest.mark.parametrize(
    "code", [NUMPY_TASK, pytest.param(TORCH_TASK, marks=pytest.mark.lengthy)], ids=["numpy", "torch"]
)


def load(path, approved):
    """Load the task at `path` for a study whose approved source code is `approved`."""
    terms = {"task_sha256": sha256(approved.encode())}
    settings = Consortium().settings(terms=terms)
    return kind_of(settings, path).load_task()


@KINDS
def test_a_replaced_task_does_not_run(tmp_path, code):
    (tmp_path / "task.py").write_text(code + WRITE_MARKER.format("unapproved"))
    with pytest.raises(TaskError, match="so it was not run"):
        load(tmp_path / "task.py", code + WRITE_MARKER.format("approved"))
    assert not (tmp_path / "task.py.ran").exists()


@KINDS
def test_cached_bytecode_of_other_code_does_not_run(tmp_path, code):
    path = tmp_path / "task.py"
    path.write_text(code + WRITE_MARKER.format("unapproved"))
    # An ordinary import would run this bytecode without comparing it with the source.
    py_compile.compile(str(path), invalidation_mode=py_compile.PycInvalidationMode.UNCHECKED_HASH)
    approved = code + "from pathlib import Path\nPath(__file__ + '.ran').write_text('approved')\n"
    path.write_text(approved)
    load(path, approved)
    assert (tmp_path / "task.py.ran").read_text() == "approved"


@pytest.mark.parametrize("command", [("approve", "--show"), ("check",)], ids=["approve", "check"])
@pytest.mark.parametrize(("place", "may_run"), [("stray.py", False), ("tasks/task.py", True)])
def test_before_a_decision_only_an_installed_task_runs(tmp_path, command, place, may_run):
    members = MemberFolders(tmp_path)
    code = NUMPY_TASK + "from pathlib import Path\nPath(__file__ + '.ran').touch()\n"
    (tmp_path / "alder/tasks").mkdir()
    (tmp_path / "alder" / place).write_text(code)
    model = layout.dump({"w": np.zeros(1)}, {"federation": "grove.first", "round": "0"})
    members.start(terms={"task_sha256": sha256(code.encode())}, table=None, model=model, privacy={"mechanism": "none"})
    name, *options = command
    result = run(name, members.file("alder"), *options)
    assert (tmp_path / "alder" / f"{place}.ran").exists() == may_run
    if not may_run:
        assert "tasks/" in text(result)


@pytest.mark.parametrize("killed", ["before the link", "after the link", "in an earlier version"])
def test_deleting_a_key_removes_its_temporary_copies(tmp_path, monkeypatch, killed):
    """The store writes a key to a temporary file, and then links it into place. A killed process leaves that file."""
    store = open_state((tmp_path / "keys").as_uri())
    key = str(keys.MaskingKey("grove.first"))
    link = os.link
    temporary_files = []

    def record_and_link(source, target):
        temporary_files.append((source, source.read_bytes()))
        link(source, target)

    monkeypatch.setattr(os, "link", record_and_link)
    for study in ("grove.first", "grove.second"):
        create_masking_key(store, study, os.urandom)
    for source, secret in temporary_files:  # recreate the temporary files, as if the process had been killed
        source.write_bytes(secret)
    first_temporary, _ = temporary_files[0]
    _, second_secret = temporary_files[1]
    if killed == "before the link":
        (store.root / key).unlink()
    elif killed == "in an earlier version":  # which did not name a temporary file after its key
        first_temporary.unlink()
        link(store.root / key, first_temporary.with_name("0" * 32))
    store.remove(key)
    # Only the second study's key and its temporary copy remain.
    remaining_files = [path for path in store.root.rglob("*") if path.is_file()]
    assert [path.read_bytes() for path in remaining_files] == [second_secret] * 2
