"""Parties on their own hardware poll quickly while a study advances, and follow a changed client.toml.

`grove` is a consortium of the members alder and birch. Its `step` lets the parent and then each member poll once.
"""

import pytest

from fedbucket.deployment.self_hosted.parent_loop import run_parent
from fedbucket.deployment.self_hosted.polling import Pacing
from fedbucket.protocol import keys
from fedbucket.protocol.stores import exists
from tests.support.studies.consortium import Consortium
from tests.support.studies.member_folders import MemberFolders, run
from tests.support.studies.polling import StopPolling, run_client

IDLE_POLLS = 50  # enough polls without progress for the pause to reach its maximum of 60 s


def exclude_alder_from_steps(grove):
    """Stop `grove.step` from polling for alder, whose own polling loop is under test."""
    grove.entries[:] = [entry for entry in grove.entries if entry.id != "alder"]


def test_pauses_grow_to_a_minute_unless_fixed():
    pacing = Pacing()
    pauses = [pacing.next_pause(has_progressed=True)]
    pauses += [pacing.next_pause(has_progressed=False) for _ in range(59)]
    assert pauses[0] == 1
    assert pauses[-1] == 60
    assert sorted(pauses) == pauses
    # A pause of more than a second is at most an eighth of the time already waited.
    waited = 0
    for pause in pauses:
        assert pause <= max(1, waited / 8)
        waited += pause
    assert pacing.next_pause(has_progressed=True) == 1

    fixed_pause = 7
    assert Pacing(fixed_pause).next_pause(has_progressed=True) == fixed_pause
    assert Pacing(fixed_pause).next_pause(has_progressed=False) == fixed_pause


def test_parent_polls_slowly_when_idle_and_fast_in_rounds():
    consortium = Consortium()
    pauses = []
    settings = consortium.start()

    def sleep(seconds):
        pauses.append(seconds)
        if len(pauses) == IDLE_POLLS:
            consortium.approve(settings)
        consortium.sweep_clients()

    assert run_parent(consortium.parent, once=False, poll_seconds=None, sleep=sleep, until=settings.name)
    assert pauses[IDLE_POLLS - 1] == 60
    assert set(pauses[IDLE_POLLS:]) == {1}


@pytest.mark.lengthy
def test_member_polls_slowly_when_idle_and_fast_in_rounds(tmp_path, monkeypatch):
    grove = MemberFolders(tmp_path)
    pauses = []
    grove.start(rounds=1)
    exclude_alder_from_steps(grove)

    def between_polls(_, seconds):
        pauses.append(seconds)
        if len(pauses) == IDLE_POLLS:
            grove.approve("alder")
            grove.approve("birch")
        if len(pauses) >= IDLE_POLLS:
            grove.step()
        if exists(grove.bucket, str(keys.Finished("grove.first"))):
            raise StopPolling

    run_client(grove, monkeypatch, between_polls)
    assert pauses[0] == 1
    assert pauses[IDLE_POLLS - 1] == 60
    assert set(pauses[IDLE_POLLS:]) == {1}


@pytest.mark.lengthy
def test_running_client_waits_for_valid_settings(tmp_path, monkeypatch):
    grove = MemberFolders(tmp_path)
    grove.start(rounds=1)
    grove.approve("alder")
    grove.approve("birch")
    exclude_alder_from_steps(grove)
    file = grove.file("alder")
    answered = []
    settings = file.read_text()

    def between_polls(number, _):
        answered.append(exists(grove.bucket, str(keys.Answer("grove.first", "alder", 0))))
        if number == 0:
            # Make client.toml invalid, and add a title line that only the later, valid settings skip.
            file.write_text(settings + "mistake = 1\n")
            rows = tmp_path / "alder/rows.csv"
            rows.write_text("Export of May\n" + rows.read_text())
            grove.step(times=2)  # opens round 0, which alder could answer from its next poll on
        elif number == 2:
            file.write_text(settings + "[file]\ntitle_lines = 1\n")
        elif number == 3:
            raise StopPolling

    run_client(grove, monkeypatch, between_polls)
    assert answered == [False, False, False, True]


@pytest.mark.lengthy
@pytest.mark.parametrize("party", ["parent", "client"])
@pytest.mark.parametrize(("study", "warnings"), [("first", 0), ("frist", 1)])
def test_until_warns_of_an_unknown_study(tmp_path, caplog, party, study, warnings):
    grove = MemberFolders(tmp_path)
    grove.start(rounds=1)
    source = grove.bucket.url if party == "parent" else grove.file("alder")
    assert run(party, "run", source, "--once", "--until", study).exit_code == 0
    assert caplog.text.count("no such study") == warnings
