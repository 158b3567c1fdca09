"""A party whose version is too old for a study is asked to upgrade, can decline, and serves its other studies.

In the consortium "grove", alder reaches the parent's bucket directly, and birch only through its cloud function.

`publish_newer_study` adds the study "later", which this version cannot read. Its [table] section has the given values,
or by default an unknown setting. Unless told otherwise, it states that it needs version 9.1.0.
"""

import json
from unittest.mock import patch

import pytest

from fedbucket import __version__
from fedbucket.aggregator.studies import open_study, propose
from fedbucket.client.consortium import relay
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import Decision, Opening
from fedbucket.protocol.documents import find
from fedbucket.protocol.errors import UpgradeNeeded
from fedbucket.protocol.stores import exists
from fedbucket.protocol.versions import read_requirement
from tests.support.federations.arithmetic import FIRST, model_file
from tests.support.studies.consortium import Consortium
from tests.support.studies.member_folders import MemberFolders, read_json, run, text
from tests.support.studies.newer_studies import NEWER_STUDY, publish_newer_study
from tests.support.studies.parties import Parties

REPORTED_VERSION = "fedbucket.protocol.consortium.heartbeats.__version__"


@pytest.mark.lengthy
@pytest.mark.parametrize("client", ["alder", "birch"])
@pytest.mark.parametrize(
    ("states_version", "table", "message"),
    [
        (True, {}, "needs fedbucket 9.1.0"),
        (False, {}, "newer version"),
        (False, {"method": 9}, "newer version"),
        (False, {"model": "later"}, "newer version"),
    ],
)
def test_outdated_member_can_decline(tmp_path, client, states_version, table, message):
    grove = MemberFolders(tmp_path)
    first = grove.start()
    digest = publish_newer_study(grove, first, states_version, **table)
    refused = grove.approve(client, "later")
    assert refused.exit_code == 1
    assert all(words in text(refused) for words in (message, "upgrade", "--decline"))
    assert run("approve", grove.file(client), "later", "--decline", "declined", "--yes").exit_code == 0
    grove.sweep(client)
    decision = find(grove.bucket, str(keys.Decision(NEWER_STUDY, client)), Decision)
    assert decision.answer == "declined"
    assert decision.settings_sha256 == digest
    assert grove.approve(client, "first").exit_code == 0


@pytest.mark.sampled(cases=1)
@pytest.mark.lengthy
@pytest.mark.parametrize("is_declined", [False, True])
def test_newer_study_does_not_block_other_studies(tmp_path, is_declined):
    grove = MemberFolders(tmp_path)
    first = grove.start(rounds=1)
    publish_newer_study(grove, first)
    for client in ("alder", "birch"):
        if is_declined:
            run("approve", grove.file(client), "later", "--decline", "task", "--yes")
        assert grove.approve(client, "first").exit_code == 0
    for _ in range(first.total_rounds + 3):
        run("parent", "run", grove.bucket.url, "--once")
        assert run("client", "run", grove.file("alder"), "--once").exit_code == 0
        grove.sweep("birch")  # raises if the function's sweep fails
    assert exists(grove.bucket, str(keys.Finished(first.name)))
    for client in ("alder", "birch"):
        for command in (["studies"], ["check"], ["client", "prune", "--yes"], ["client", "evaluate"]):
            result = run(*command, grove.file(client))
            assert result.exit_code == 0, (command, result.output)
        later = read_json("studies", grove.file(client))["studies"][1]
        assert later["state"] == "waiting"
        assert later["decision"] == ("declined (task)" if is_declined else "undecided")
        assert "upgrade" in later["result"]


@pytest.mark.lengthy
def test_a_newer_study_of_other_members_is_not_mentioned(tmp_path, caplog):
    grove = MemberFolders(tmp_path)
    publish_newer_study(grove, grove.start(), roster=("alder",))
    assert NEWER_STUDY not in caplog.text
    listing = read_json("studies", grove.file("birch"))
    assert [study["federation"] for study in listing["studies"]] == ["grove.first"]


def test_required_version_applies_to_readable_settings():
    consortium = Consortium()
    settings = consortium.settings()
    with patch("fedbucket.aggregator.studies.__version__", "9.1.0"):
        propose(consortium.bucket, settings, model_file(settings, 0, FIRST))
    consortium.approve(settings)
    for client in settings.roster:
        relay.sweep(consortium.member(client))
        assert not exists(consortium.bucket, str(keys.Decision(settings.name, client)))
    with pytest.raises(UpgradeNeeded, match=r"9\.1\.0"):
        open_study(consortium.bucket, settings)


@pytest.mark.lengthy
def test_start_names_outdated_parties_and_publishes_nothing(tmp_path):
    parties = Parties(tmp_path)
    parties.invite()
    parties.admit("lyon", "genoa", "porto")
    parties.run("genoa", "client run client.toml --once")
    with patch(REPORTED_VERSION, "0.11.0"):
        parties.poll("lyon")  # and then the coordinator
    before = list(parties.store.list(""))
    refusal = parties.parent("start federation.toml --purpose why --yes", status=1)
    assert "needs fedbucket 0.14.0" in refusal
    assert "lyon (0.11.0) and the coordinator (0.11.0) must upgrade" in refusal
    assert [info.key for info in parties.store.list("")] == [info.key for info in before]


@pytest.mark.lengthy
def test_a_study_can_leave_out_the_outdated_member(tmp_path):
    parties = Parties(tmp_path)
    parties.invite()
    parties.admit("lyon", "genoa", "porto")
    with patch(REPORTED_VERSION, "0.13.0"):
        parties.run("lyon", "client run client.toml --once")
    assert "--without" in parties.parent("start federation.toml --purpose why", status=1)
    parties.parent("start federation.toml --purpose why --without lyon")
    assert read_requirement(parties.store, "cardio.readmission").version == __version__


@pytest.mark.lengthy
def test_status_and_a_repeated_start_name_a_party_that_turns_out_outdated(tmp_path):
    parties = Parties(tmp_path)
    parties.invite()
    parties.admit("lyon", "genoa")
    start = "start federation.toml --purpose why --name readmission"
    parties.parent(start)
    with patch(REPORTED_VERSION, "0.11.0"):
        parties.run("lyon", "client run client.toml --once")
    for command in (start, "status --study readmission"):
        assert "must upgrade first: lyon (0.11.0)" in parties.parent(command)


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("reason", "state"), [("rounds", "finished"), ("stopped", "stopped"), ("void", "failed"), ("unknown", "finished")]
)
def test_overview_shows_how_a_newer_study_ended(tmp_path, reason, state):
    grove = MemberFolders(tmp_path)
    digest = publish_newer_study(grove, grove.start())
    study = {"federation": NEWER_STUDY, "settings_sha256": digest}
    opening = Opening(federation=NEWER_STUDY, outcome="started", ready={}, declined={}, silent=())
    grove.bucket.create(str(keys.Opening(NEWER_STUDY)), opening.to_bytes())
    # "rounds" means that all rounds were completed. "unknown" stands for a reason that only a newer version knows.
    finished = {**study, "round": 3, "model": "model", "sha256": digest, "reason": reason}
    grove.bucket.create(str(keys.Finished(NEWER_STUDY)), json.dumps(finished).encode())
    assert read_json("studies", grove.file("alder"))["studies"][1]["state"] == state
