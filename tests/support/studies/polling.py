"""Run a member's polling loop, and act between its polls."""

import time
from itertools import count

import pytest

from tests.support.studies.member_folders import run


class StopPolling(Exception):
    """Raised by a test to end the polling loop."""


def run_client(grove, monkeypatch, between_polls):
    """Run alder's `client run`; `between_polls` gets each pause's number and length, and may raise `StopPolling`."""
    numbers = count()
    monkeypatch.setattr(time, "sleep", lambda seconds: between_polls(next(numbers), seconds))
    with pytest.raises(StopPolling):
        run("client", "run", grove.file("alder"))
