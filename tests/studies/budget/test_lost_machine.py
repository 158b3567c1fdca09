"""A member that joins again with a new key and an empty ledger gets no second budget."""

import shutil

import pytest

from fedbucket.client.doctor_probe import _check_ledger
from fedbucket.deployment.self_hosted.retention import list_removable_updates
from fedbucket.protocol import keys
from fedbucket.protocol.errors import LedgerError
from fedbucket.protocol.stores import exists
from fedbucket.studies.budget.restoration import find_uncharged, select_other_persons
from tests.support.settings import PRIVATE
from tests.support.studies.backups import back_up
from tests.support.studies.consortium import Consortium
from tests.support.studies.member_folders import MemberFolders, read_json, run, text

pytestmark = pytest.mark.lengthy


def lose_machine(folder, client, removed="*.safetensors"):
    """Start a study, replace the member and remove its uploads, and propose a second study."""
    grove = MemberFolders(folder, budget=20.0)
    grove.start(rounds=1)
    grove.approve("alder")
    grove.approve("birch")
    grove.step(times=2)
    for upload in (folder / "parent" / keys.updates("grove.first", client)).glob(removed):
        upload.unlink()
    shutil.rmtree(folder / client)
    grove.entries = [entry for entry in grove.entries if entry.id != client]
    grove.budget = 5.0  # enough for one study
    grove.join(client)
    grove.start("second")
    return grove


@pytest.mark.parametrize(("client", "removed"), [("alder", "*.safetensors"), ("birch", "*")])
def test_approvals_wait_until_the_study_is_charged(tmp_path, client, removed):
    grove = lose_machine(tmp_path, client, removed)
    refused = grove.approve(client, "second")
    assert refused.exit_code == 1
    assert "privacy restore" in text(refused)
    assert run("privacy", "restore", grove.file(client), "--yes").exit_code == 0
    assert read_json("studies", grove.file(client))["budget"]["epsilon_spent"] == pytest.approx(4, rel=1e-3)
    assert "budget pays for only" in text(grove.approve(client, "second"))


@pytest.mark.parametrize("client", ["alder", "birch"])
def test_other_persons_need_no_charge(tmp_path, client):
    grove = lose_machine(tmp_path, client)
    member = grove.member(client)
    restore = ("privacy", "restore", grove.file(client), "--other-persons")
    assert run(*restore, "first").exit_code == 1  # not confirmed
    assert "got 'frist'" in text(run(*restore, "frist", "--yes"))
    assert grove.approve(client, "second").exit_code == 1

    state = [info.key for info in member.state.list("")]
    assert run(*restore, "first", "--yes").exit_code == 0
    assert [info.key for info in member.state.list("")] == state  # a cloud's approver could not write there
    assert "other persons' data: grove.first" in text(run("privacy", "ledger", grove.file(client)))
    assert read_json("privacy", "ledger", grove.file(client))["studies_of_other_persons"] == ["grove.first"]
    assert [finding.sound for finding in _check_ledger(member.client)] == [True]
    assert [grove.approve(name, "second").exit_code for name in ("alder", "birch")] == [0, 0]
    grove.step(times=2)
    assert exists(grove.bucket, str(keys.Answer("grove.second", client, 0)))


def test_a_restored_backup_cannot_claim_other_persons():
    consortium = Consortium()
    roll_back = back_up(consortium)
    consortium.approve(consortium.start())
    consortium.settle()
    roll_back()
    member = consortium.member("alder")
    with pytest.raises(LedgerError, match="current signing key"):
        select_other_persons(member, find_uncharged(member), ["first"])


def test_a_study_that_started_without_the_member_blocks_nothing():
    consortium = Consortium()
    settings = consortium.start(quorum=2)
    consortium.approve(settings, "alder", answer="declined")
    consortium.approve(settings, "birch", "cedar")
    consortium.settle()
    consortium.join("alder")
    assert find_uncharged(consortium.member("alder")) == []


@pytest.mark.parametrize(("privacy", "rounds"), [(PRIVATE, [0, 1]), ({"mechanism": "none"}, [0, 1, 2])])
def test_pruning_keeps_the_newest_updates_of_a_private_study(privacy, rounds):
    consortium = Consortium()
    consortium.approve(consortium.start(privacy=privacy))
    consortium.settle()
    assert list(list_removable_updates(consortium.bucket, "grove.first", before=99)) == rounds
