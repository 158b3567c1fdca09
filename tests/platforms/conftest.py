import sys

import pytest

collect_ignore = [] if sys.platform == "win32" else ["test_windows.py"]


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    """Work in a folder whose name has a space and a letter outside of cp1252."""
    path = tmp_path / "My Łab"
    path.mkdir()
    monkeypatch.chdir(path)
    monkeypatch.setenv("FEDBUCKET_SCRATCH", str(tmp_path))
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "home"))
    return path
