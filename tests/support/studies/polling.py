"""Run a member's polling loop, and act between its polls."""

import time
from itertools import count

import pytest

from tests.support.studies.member_folders import run


class StopPolling(Exception):
    """Raised by a test to end the polling loop."""


def run_client(folders, monkeypatch, between_polls):
    """Run `client run` for the member "alder", until `between_polls` raises `StopPolling`.

    Args:
        folders: the consortium's `MemberFolders`.
        between_polls: called in place of each sleep, with the sleep's index and its length in seconds.
    """
    numbers = count()
    monkeypatch.setattr(time, "sleep", lambda seconds: between_polls(next(numbers), seconds))
    with pytest.raises(StopPolling):
        run("client", "run", folders.file("alder"))
