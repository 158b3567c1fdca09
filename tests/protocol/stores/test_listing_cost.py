"""A listing of a local store does not visit the objects that it leaves out."""

import os
import time
from pathlib import Path
from unittest.mock import Mock

from fedbucket.protocol.stores import memory
from fedbucket.protocol.stores.file import FileStore


def test_a_folder_store_enters_only_matching_folders(tmp_path, monkeypatch):
    store = FileStore(tmp_path)
    for key in ("a/one/deep/x", "a/only", "a/two/on", "b/one/x"):
        store.create(key, b"")
    scandir = Mock(wraps=os.scandir)
    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", scandir)
        listed = [info.key for info in store.list("a/on")]
    assert listed == ["a/one/deep/x", "a/only"]
    assert [Path(call.args[0]).name for call in scandir.call_args_list] == ["a", "one", "deep"]


def test_a_memory_store_checks_one_key_per_folder(monkeypatch):
    store = memory.MemoryStore(time.time)
    # "a-b/" sorts just before "a/", and "a0" just after its keys. A jump past one folder must skip no other folder.
    store.create("a0", b"")
    for folder in ("a", "a-b", "ab"):
        for number in range(10):
            store.create(f"{folder}/{number}", b"")
    is_key = Mock(wraps=memory.is_key)
    monkeypatch.setattr(memory, "is_key", is_key)
    assert list(store.folders()) == ["a", "a-b", "ab"]
    assert is_key.call_count == 3
