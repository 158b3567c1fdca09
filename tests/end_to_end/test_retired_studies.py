"""A study with a retired method is refused by every party, beside other studies, and can still be ended."""

import pytest

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.client import rounds as client_rounds
from fedbucket.client.consortium import relay
from fedbucket.protocol import keys
from fedbucket.protocol.errors import RetiredStudy
from fedbucket.protocol.settings import retired
from fedbucket.protocol.stores import exists, open_store
from fedbucket.protocol.weights import layout
from tests.support.data.tables import PATIENTS, TableFederation, schema, table_settings
from tests.support.studies.member_folders import TABLE, MemberFolders, read_json, run, text

# This version still has the code for these settings, so it can play the release that began such a study.
OLD_TABLE = TABLE | {"method": 2, "skip_empty_lines": True, "holdout": "divided"}
POLLS_TO_FINISH = 9


@pytest.fixture
def earlier_release(monkeypatch):
    """Run the retired table methods until `undo` is called."""
    with monkeypatch.context() as patch:
        patch.setattr(retired, "_find_in_table", lambda *_: ())
        yield patch


def list_files(folder):
    return {path for path in folder.rglob("*") if path.is_file() and "heartbeat" not in str(path)}


def sweep_parent(grove):
    parent_rounds.sweep(parent_rounds.Parent(grove.bucket, open_store, time_limit=0), "timer")


def assert_refuses(step, *arguments):
    with pytest.raises(ExceptionGroup) as caught:
        step(*arguments)
    refusals, others = caught.value.split(RetiredStudy)
    assert refusals is not None
    assert others is None


def test_it_is_not_proposed(tmp_path):
    grove = MemberFolders(tmp_path)
    with pytest.raises(RetiredStudy, match=r"table\.holdout"):
        grove.start(table=OLD_TABLE)
    assert not exists(grove.bucket, str(keys.Settings("grove.first")))


@pytest.mark.parametrize("holdout", ["divided", "inputs"])
def test_it_is_not_approved_but_can_be_declined(tmp_path, earlier_release, holdout):
    grove = MemberFolders(tmp_path)
    columns = TABLE["columns"] | {"smoker": {"kind": "category", "levels": ["no", "yes", *map(str, range(200))]}}
    grove.start(table=OLD_TABLE | {"holdout": holdout, "columns": columns})
    earlier_release.undo()

    refused = grove.approve("alder")

    assert refused.exit_code == 1
    assert "retired method" in text(refused)
    assert "0.12.0" in text(refused)
    assert not grove.reservations("alder")
    assert run("approve", grove.file("alder"), "--decline", "declined", "--yes").exit_code == 0


def test_an_earlier_approval_is_not_relayed(tmp_path, earlier_release):
    grove = MemberFolders(tmp_path)
    study = grove.start(table=OLD_TABLE)
    grove.approve("birch")  # its function has yet to relay this
    earlier_release.undo()

    assert_refuses(relay.sweep, grove.member("birch"))

    assert not exists(grove.bucket, str(keys.Decision(study.name, "birch")))


def test_an_approved_study_does_not_open_but_can_be_stopped(tmp_path, earlier_release):
    grove = MemberFolders(tmp_path)
    study = grove.start(table=OLD_TABLE)
    for client in ("alder", "birch"):
        grove.approve(client)
        grove.sweep(client)
    earlier_release.undo()

    assert_refuses(sweep_parent, grove)
    assert not exists(grove.bucket, str(keys.Opening(study.name)))

    assert run("stop", grove.bucket.url, "--study", study.name, "--yes").exit_code == 0
    grove.step()
    assert not grove.reservations("birch")


@pytest.mark.lengthy
def test_a_running_study_stalls_no_other_and_is_quiet_after_a_stop(tmp_path, earlier_release):
    grove = MemberFolders(tmp_path, budget=20)
    old = grove.start(table=OLD_TABLE)
    grove.approve("alder")
    grove.approve("birch")
    grove.step(2)
    sweep_parent(grove)  # a round is now open, and nobody has answered it
    earlier_release.undo()
    assert_refuses(grove.start, "second")  # it is proposed, and then birch's function reports the first study
    grove.approve("alder", "--study", "second")
    grove.approve("birch", "--study", "second")
    old_files = {path for path in list_files(tmp_path) if "first" in str(path)}

    for _ in range(POLLS_TO_FINISH + 1):
        assert_refuses(sweep_parent, grove)
        assert_refuses(relay.sweep, grove.member("birch"))
        assert run("client", "run", grove.file("alder"), "--once").exit_code == 1

    assert exists(grove.bucket, str(keys.Finished("grove.second")))
    assert {path for path in list_files(tmp_path) if "first" in str(path)} == old_files
    for where in (grove.bucket.url, grove.file("alder")):
        assert "0.12.0" in read_json("status", where, "--study", "first")["retired"]
    assert "does not continue" in text(run("status", grove.bucket.url, "--study", old.name))

    assert run("stop", grove.bucket.url, "--study", old.name, "--yes").exit_code == 0
    grove.step()
    assert run("client", "run", grove.file("alder"), "--once").exit_code == 0
    assert not grove.reservations("birch")
    assert read_json("status", grove.bucket.url, "--study", old.name)["retired"] is None


@pytest.mark.parametrize("masked", [False, True])
def test_a_frozen_cohort_is_discarded_by_a_stop(tmp_path, earlier_release, monkeypatch, masked):
    table = schema(PATIENTS, method=2, holdout="divided")
    federation = TableFederation(tmp_path, table_settings(quorum=3, masked=masked, table=table), rows=50).start()
    bucket = federation.parent_bucket
    parent = parent_rounds.Parent(bucket, open_store, time_limit=0)
    for client in "abc":
        client_rounds.train(federation.client(client), "study", 0)
    with monkeypatch.context() as crash:
        crash.setattr(parent_rounds, "_aggregate_frozen", lambda *_: False)
        parent_rounds.sweep(parent, "first")
    assert exists(bucket, str(keys.Cohort("study", 0)))
    earlier_release.undo()

    assert_refuses(parent_rounds.sweep, parent, "second")
    assert not exists(bucket, str(keys.Model("study", 1)))
    assert not exists(bucket, str(keys.UnmaskRequest("study", "a", 0)))

    parent_rounds.request_stop(bucket, federation.settings)
    parent_rounds.sweep(parent, "third")
    assert exists(bucket, str(keys.Finished("study")))
    assert layout.dump(federation.state(1), {}) == layout.dump(federation.state(0), {})
