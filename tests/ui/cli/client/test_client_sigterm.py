"""`client run` ends after SIGTERM, also if a library swallows the exception, as some do while they are imported."""

import signal
from contextlib import suppress

from fedbucket.studies.members.member_loop import MemberLoop
from tests.support.studies.parties import Parties


def test_a_swallowed_sigterm_ends_the_client_before_its_next_poll(tmp_path, monkeypatch):
    parties = Parties(tmp_path)
    parties.invite()
    parties.admit("north", "south", "west")
    polls = []

    def swallow_sigterm(loop):
        assert not polls, "the client kept polling"
        polls.append(loop)
        with suppress(KeyboardInterrupt):
            signal.raise_signal(signal.SIGTERM)
        return 0

    monkeypatch.setattr(MemberLoop, "poll", swallow_sigterm)
    assert "terminated" in parties.run("north", "client run client.toml --every 1", status=143)
