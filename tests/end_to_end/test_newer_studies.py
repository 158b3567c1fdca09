"""A party whose version is too old for a study is asked to upgrade, can decline, and serves its other studies.

In the consortium "grove", alder reaches the parent's bucket directly, and birch only through its cloud function.

`publish_newer_study` adds the study "later", which this version cannot read. Its [table] section has the given values,
or by default an unknown setting. Unless told otherwise, it states that it needs version 9.1.0.
"""

import json

import pytest

from fedbucket.aggregator.studies import open_study, propose
from fedbucket.client.consortium import relay
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import Decision, Members, Opening
from fedbucket.protocol.documents import find
from fedbucket.protocol.errors import UpgradeNeeded
from fedbucket.protocol.stores import exists
from tests.support.federations.arithmetic import FIRST, model_file
from tests.support.studies.consortium import Consortium
from tests.support.studies.member_folders import ID, NAME, TABLE, MemberFolders, read_json, run, text
from tests.support.studies.newer_studies import NEWER_STUDY, publish_newer_study
from tests.support.studies.parties import Parties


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
    propose(consortium.bucket, settings, model_file(settings, 0, FIRST), "9.1.0")
    consortium.approve(settings)
    for client in settings.roster:
        relay.sweep(consortium.member(client))
        assert not exists(consortium.bucket, str(keys.Decision(settings.name, client)))
    with pytest.raises(UpgradeNeeded, match=r"9\.1\.0"):
        open_study(consortium.bucket, settings)


@pytest.mark.lengthy
def test_start_and_status_name_outdated_parties(tmp_path, monkeypatch):
    parties = Parties(tmp_path)
    parties.invite()
    parties.admit("lyon", "genoa", "porto")
    parties.run("genoa", "client run client.toml --once")
    with monkeypatch.context() as patch:
        patch.setattr("fedbucket.protocol.consortium.heartbeats.__version__", "0.2.10")
        parties.run("lyon", "client run client.toml --once")
        parties.run("parent", f"parent run {parties.url} --once")
    for output in (parties.parent("start federation.toml --purpose why"), parties.parent("status --study readmission")):
        assert "must upgrade first: lyon (0.2.10) and the coordinator (0.2.10)" in output
        assert "the version of porto is unknown" in output


@pytest.mark.lengthy
def test_start_asks_if_functions_may_be_outdated(tmp_path, monkeypatch):
    grove = MemberFolders(tmp_path)
    # Version 0.2.0 can read the first study, because it has no `holdout` setting.
    grove.start(table={name: value for name, value in TABLE.items() if name != "holdout"})
    entries = [entry.model_copy(update={"examples": 400}) for entry in grove.entries]
    # With an inbox, alder appears to run a cloud function. It has not reported its version.
    entries[0] = entries[0].model_copy(update={"inbox": "gs://alder"})
    member_list = Members(consortium=NAME, id=ID, members=tuple(entries))
    grove.bucket.create(str(keys.Members(NAME, 2)), member_list.to_bytes())
    assert "unknown" not in text(run("status", grove.bucket.url, "--study", "first"))

    # Version 0.2.0 cannot read the second study, because it sets `table.noun`.
    start_newer = (
        "start",
        "--parent",
        grove.bucket.url,
        "--from",
        "first",
        "--name",
        "newer",
        "--set",
        "table.noun=patient",
    )
    refused = run(*start_newer)
    assert refused.exit_code == 1
    assert "alder may still run 0.2.0" in text(refused)
    monkeypatch.setattr("fedbucket.ui.cli.study.start.is_interactive", lambda: True)
    assert run(*start_newer, input="n").exit_code == 1
    assert not exists(grove.bucket, str(keys.Settings("grove.newer")))
    assert run(*start_newer, "--yes").exit_code == 0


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
