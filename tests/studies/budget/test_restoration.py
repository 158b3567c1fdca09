"""A ledger that was restored from a backup is detected, and one command restores its lost charges.

`back_up` returns a function that rolls alder's private state back, and so loses the newer charges. `restore_all`
repairs that loss, as `fedbucket privacy restore` does.

A study has three rounds, and by default needs all three members. `approve` without names approves for every member.
`settle` runs all parties until nothing changes. The ending ("rounds", 3) means that all three rounds were completed.
"""

import shutil

import pytest

from fedbucket.client.consortium import relay
from fedbucket.client.consortium.deciding import record_withdrawal
from fedbucket.client.doctor_probe import _check_ledger
from fedbucket.client.ledger.ledger import events_of
from fedbucket.client.privacy.accounting import epsilon
from fedbucket.protocol import keys
from fedbucket.protocol.errors import LedgerError
from fedbucket.protocol.stores import exists
from fedbucket.studies.budget.restoration import describe_missing_charges, find_uncharged, restore_charges
from fedbucket.ui.console.pages import ConsoleUser
from fedbucket.ui.console.surveys import survey_member
from tests.support.settings import PRIVATE
from tests.support.stores.watched import Crash, CrashingStore, Unavailable
from tests.support.studies.backups import back_up
from tests.support.studies.consortium import Consortium
from tests.support.studies.member_folders import MemberFolders, read_json, run, text


def restore_all(consortium):
    member = consortium.member("alder")
    for study in find_uncharged(member):
        restore_charges(member, study, "tester")


def spent(consortium):
    _, charges, _ = consortium.ledger("alder").read()
    return epsilon(events_of(charges), delta=1e-5)


def lose_a_study(when="before the approval", prefix="", **fields):
    """Run a study and then roll alder's state back. Return the consortium, the settings and the true ε.

    Args:
        when: the time of the backup, "before the approval" or "after the approval".
        prefix: only objects under this key prefix are lost.
        fields: the fields of alder's approval.
    """
    consortium = Consortium()
    settings = consortium.start(quorum=2)
    roll_back = back_up(consortium, prefix)
    consortium.approve(settings, "alder", **fields)
    consortium.approve(settings, "birch", "cedar")
    if when == "after the approval":
        roll_back = back_up(consortium, prefix)
    consortium.settle()
    true_epsilon = spent(consortium)
    roll_back()
    return consortium, settings, true_epsilon


@pytest.mark.lengthy
@pytest.mark.parametrize("prefix", ["", keys.LEDGERS], ids=["all state", "only the ledger"])
@pytest.mark.parametrize("when", ["before the approval", "after the approval"])
@pytest.mark.parametrize("rounds", [None, 2], ids=["all rounds approved", "two rounds approved"])
def test_nothing_is_sent_until_the_approved_cost_is_restored(when, prefix, rounds):
    consortium, _, true_epsilon = lose_a_study(when, prefix, rounds=rounds)
    second = consortium.start("second")
    consortium.approve(second)
    with pytest.raises(ExceptionGroup) as raised:
        relay.sweep(consortium.member("alder"))
    assert raised.group_contains(LedgerError, match=r"grove\.first.*privacy restore")
    assert not exists(consortium.bucket, str(keys.Decision(second.name, "alder")))
    assert [finding.sound for finding in _check_ledger(consortium.member("alder").client)] == [False]
    restore_all(consortium)
    assert spent(consortium) == pytest.approx(true_epsilon)
    consortium.settle()
    assert consortium.charged_rounds(second)["alder"] == [0, 1, 2]


def test_a_signed_decision_is_enough_when_the_updates_were_pruned():
    consortium, settings, true_epsilon = lose_a_study()
    for round_ in range(3):
        consortium.bucket.remove(str(keys.Answer(settings.name, "alder", round_)))
    restore_all(consortium)
    assert spent(consortium) == pytest.approx(true_epsilon)


def test_running_study_stops_when_other_charges_are_lost():
    consortium = Consortium()
    first = consortium.start(quorum=2)
    second = consortium.start("second", quorum=2)
    consortium.approve(second, "alder")
    consortium.settle()
    roll_back = back_up(consortium)
    consortium.approve(first)
    consortium.sweep_clients()
    consortium.deliver_until(keys.Model(first.name, 1))
    roll_back()
    consortium.offline.add("alder")
    consortium.approve(second, "birch", "cedar")
    consortium.settle()
    with pytest.raises(ExceptionGroup):
        relay.sweep(consortium.member("alder"))
    assert spent(consortium) == 0
    restore_all(consortium)
    consortium.offline.clear()
    consortium.settle()
    assert consortium.ending(first) == consortium.ending(second) == ("rounds", 3)
    assert not exists(consortium.bucket, str(keys.Answer(first.name, "alder", 1)))
    # The restoration charges all approved rounds, although alder took part in round 0 only.
    assert sorted(consortium.charged_rounds(first)["alder"]) == [0, 1, 2]


@pytest.mark.parametrize("case", ["declined", "no privacy"])
def test_a_lost_study_that_cost_nothing_blocks_nothing(case):
    """If cedar declines, the study has no quorum and never starts, so alder pays nothing."""
    consortium = Consortium()
    roll_back = back_up(consortium)
    sections = {"privacy": {"mechanism": "none"}} if case == "no privacy" else {}
    settings = consortium.start(**sections)
    consortium.approve(settings, "alder", "birch")
    consortium.approve(settings, "cedar", answer="declined" if case == "declined" else "ready")
    consortium.settle()
    roll_back()
    assert find_uncharged(consortium.member("alder")) == []


def test_a_parent_cannot_make_a_lost_study_cheaper():
    consortium, settings, _ = lose_a_study()
    cheaper = consortium.settings(quorum=2, privacy=PRIVATE | {"epsilon": 0.1})
    consortium.bucket.remove(str(keys.Settings(settings.name)))
    consortium.bucket.create(str(keys.Settings(settings.name)), cheaper.to_bytes())
    with pytest.raises(LedgerError, match="cost is unknown"):
        restore_all(consortium)


@pytest.mark.lengthy
@pytest.mark.parametrize("entry", [1, 2, 3])
def test_an_interrupted_restoration_is_completed_by_a_second_one(entry):
    consortium, settings, true_epsilon = lose_a_study()
    # Only round 0's upload remains, so the second restoration cannot learn of the later rounds from the uploads.
    for round_ in (1, 2):
        consortium.bucket.remove(str(keys.Answer(settings.name, "alder", round_)))
    plan = Crash(f"create {keys.LedgerEntry('data', entry)}")
    consortium.watch = lambda store: CrashingStore(store, plan)
    with pytest.raises(Unavailable):
        restore_all(consortium)
    restore_all(consortium)
    assert spent(consortium) == pytest.approx(true_epsilon)


def test_an_interrupted_restoration_is_completed_without_any_upload():
    consortium, settings, true_epsilon = lose_a_study()
    for round_ in range(3):
        consortium.bucket.remove(str(keys.Answer(settings.name, "alder", round_)))
    plan = Crash(f"create {keys.LedgerEntry('data', 2)}")  # the second of three charges
    consortium.watch = lambda store: CrashingStore(store, plan)
    with pytest.raises(Unavailable):
        restore_all(consortium)
    restore_all(consortium)
    assert spent(consortium) == pytest.approx(true_epsilon)


@pytest.mark.lengthy
@pytest.mark.parametrize("privacy", [PRIVATE, {"mechanism": "none"}], ids=["private", "exact"])
@pytest.mark.parametrize("is_deleted", [False, True], ids=["kept", "then deleted by the coordinator"])
def test_a_withdrawal_survives_a_backup_from_before_it(privacy, is_deleted):
    consortium = Consortium()
    settings = consortium.start(quorum=2, privacy=privacy)
    consortium.approve(settings)
    consortium.sweep_clients()
    consortium.deliver_until(keys.Model(settings.name, 0))
    roll_back = back_up(consortium)
    alder = consortium.member("alder")
    record_withdrawal(alder, settings.name, "tester")
    relay.sweep(alder)
    roll_back()
    if is_deleted:
        relay.sweep(alder)  # alder learns of its own withdrawal from the bucket, before that record is deleted
        consortium.bucket.remove(str(keys.Departure(settings.name, "alder")))
    consortium.settle()
    assert consortium.ending(settings) == ("rounds", 3)
    for round_ in range(3):
        answer_key = keys.Answer(settings.name, "alder", round_)
        assert not exists(consortium.bucket, str(answer_key))
    assert consortium.charged_rounds(settings)["alder"] == []
    consortium.assert_clean()


def test_approval_after_a_rollback_keeps_the_signed_limit():
    consortium = Consortium()
    settings = consortium.start(quorum=2)
    roll_back = back_up(consortium)
    consortium.approve(settings, "alder", rounds=1)
    relay.sweep(consortium.member("alder"))
    roll_back()
    consortium.approve(settings)
    consortium.settle()
    assert consortium.charged_rounds(settings)["alder"] == [0]


@pytest.mark.lengthy
def test_rolled_back_member_shows_its_withdrawal_at_once(tmp_path):
    grove = MemberFolders(tmp_path)
    grove.start()
    grove.approve("alder")
    shutil.copytree(tmp_path / "alder", tmp_path / "backup")
    run("withdraw", grove.file("alder"), "--yes")
    shutil.rmtree(tmp_path / "alder")
    (tmp_path / "backup").rename(tmp_path / "alder")
    assert read_json("studies", grove.file("alder"))["studies"][0]["decision"] == "withdrawn"


def test_an_idle_sweep_does_not_list_the_uploads():
    consortium = Consortium()
    consortium.approve(consortium.start())
    consortium.start("waiting")
    consortium.settle()
    plan = Crash()  # only records the store calls
    consortium.watch = lambda store: CrashingStore(store, plan)
    relay.sweep(consortium.member("alder"))
    assert plan.calls
    # Departure records and heartbeats are stored under /updates/ too, but they are not model updates.
    for call in plan.calls:
        if "/updates/" in call:
            assert "departure" in call or "_heartbeats" in call


@pytest.mark.lengthy
@pytest.mark.parametrize("client", ["alder", "birch"], ids=["own machine", "relayed"])
def test_the_commands_report_and_restore_a_lost_study(tmp_path, client):
    grove = MemberFolders(tmp_path, budget=5.0)
    shutil.copytree(tmp_path / client, tmp_path / "backup")
    grove.start(rounds=1)
    grove.approve("alder")
    grove.approve("birch")
    grove.step(times=7)
    shutil.rmtree(tmp_path / client)
    (tmp_path / "backup").rename(tmp_path / client)
    grove.start("second", rounds=1)
    refused = grove.approve(client, "second")
    assert refused.exit_code == 1
    assert "privacy restore" in text(refused)
    assert "grove.first" in read_json("studies", grove.file(client))["warning"]
    assert run("privacy", "restore", grove.file(client)).exit_code == 1  # not confirmed
    assert run("privacy", "restore", grove.file(client), "--yes").exit_code == 0
    overview = read_json("studies", grove.file(client))
    assert overview["warning"] is None
    assert overview["budget"]["epsilon_spent"] == pytest.approx(4, rel=1e-3)
    # With ε = 4 spent, the budget of 5 pays for only part of the second study.
    assert "budget pays for only" in text(grove.approve(client, "second"))


@pytest.mark.lengthy
def test_lost_charges_are_reported_without_a_budget(tmp_path):
    grove = MemberFolders(tmp_path)
    shutil.copytree(tmp_path / "alder", tmp_path / "backup")
    grove.start(rounds=1)
    grove.approve("alder")
    grove.approve("birch")
    grove.step(times=2)
    shutil.rmtree(tmp_path / "alder")
    (tmp_path / "backup").rename(tmp_path / "alder")
    file = grove.file("alder")
    file.write_text(file.read_text().replace("budget = ", "# budget = "))
    shutil.rmtree(tmp_path / "alder/state" / keys.ledger("data"))  # the backup is older than budget and ledger

    printed = text(run("privacy", "ledger", file))
    assert "has no [budget]" in printed
    assert "grove.first" in printed
    assert "no study has used it" not in printed
    assert "grove.first" in read_json("privacy", "ledger", file)["warning"]
    assert "grove.first" in survey_member(ConsoleUser(str(file))).missing_charges


def test_an_unreachable_bucket_does_not_vouch_for_a_restored_ledger():
    consortium, settings, _ = lose_a_study()
    outage = Crash(at=f"list {keys.member_uploads('grove', 'alder')}", error=Unavailable)
    consortium.watch = lambda store: CrashingStore(store, outage)
    assert "could not be compared" in describe_missing_charges(consortium.member("alder"))
    consortium.watch = lambda store: store
    assert settings.name in describe_missing_charges(consortium.member("alder"))
    restore_all(consortium)
    assert describe_missing_charges(consortium.member("alder")) is None


def test_an_unmounted_folder_does_not_vouch_for_the_ledger(tmp_path):
    grove = MemberFolders(tmp_path)
    (tmp_path / "parent").rename(tmp_path / "unmounted")
    assert "could not be compared" in read_json("privacy", "ledger", grove.file("alder"))["warning"]
    assert run("privacy", "restore", grove.file("alder")).exit_code == 1
