"""A member keeps its ledger when its folder moves, and never gets a new one by accident."""

import shutil

import pytest

from fedbucket.client.ledger.ledger import Ledger
from fedbucket.client.private_state import open_state
from fedbucket.protocol.settings import read_client
from tests.support.studies.parties import Parties, write_table


@pytest.fixture
def parties(tmp_path):
    parties = Parties(tmp_path)
    parties.invite()
    parties.admit("hill", "lake")
    shutil.rmtree(tmp_path / "home")  # another machine has no index of ledgers
    return parties


def count_charges(folder):
    return len(Ledger(open_state(read_client(folder / "client.toml").state), "data").chain().charges)


@pytest.mark.lengthy
def test_study_continues_after_a_move(parties, tmp_path):
    def run_round(*folders):
        for _ in range(2):
            parties.run("parent", f"parent run {parties.url} --once")
        for folder in folders:
            parties.run(folder, "client run --once client.toml")

    parties.parent("start federation.toml --purpose Try --yes")
    for client in ("hill", "lake"):
        parties.run(client, f"approve client.toml --yes --fingerprint {parties.members.fingerprint}")
    run_round("hill", "lake")
    assert count_charges(tmp_path / "hill") == 1

    moved = (tmp_path / "hill").rename(tmp_path / "new #1")
    run_round(moved, "lake")
    assert count_charges(moved) == 2
    assert "present and intact" in parties.run("parent", f"doctor --here '{moved}/client.toml'")
    assert "Kept the privacy ledger" in parties.run(moved, f"join {parties.invitation} --state private/hill/state")
    assert not (tmp_path / "hill").exists()


def test_given_paths_within_the_folder_move_with_it(parties, tmp_path):
    write_table(tmp_path / "dale/rows.csv", seed=0)
    parties.join("dale", f"--data {tmp_path}/dale/rows.csv --state own --approvals ../outside")
    moved = (tmp_path / "dale").rename(tmp_path / "moved")
    settings = read_client(moved / "client.toml")
    assert settings.data == "rows.csv"
    assert settings.state == (moved / "own").as_uri()
    assert settings.approvals == (tmp_path / "outside").as_uri()


def test_copy_keeps_the_original_ledger_and_warns(parties, tmp_path, caplog):
    shutil.copytree(tmp_path / "hill", tmp_path / "copy")
    assert read_client(tmp_path / "copy/client.toml") == read_client(tmp_path / "hill/client.toml")
    assert "gets no new charges" in caplog.text


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("command", "lost"),
    [
        ("join ../parent/cardio.invitation.json", "private"),
        ("join ../parent/cardio.invitation.json", "private/hill/state/ledger"),
        ("privacy open client.toml", "private"),
    ],
)
def test_new_ledger_for_a_member_needs_the_flag(parties, tmp_path, command, lost):
    shutil.rmtree(tmp_path / "hill" / lost)
    before = parties.files()
    refusal = parties.run("hill", command, status=1)
    assert "second budget" in refusal
    if command.startswith("join"):
        assert "privacy restore" in refusal
    assert parties.files() == before
    parties.run("hill", f"{command} --new-ledger")
    assert count_charges(tmp_path / "hill") == 0


def test_empty_folder_at_the_old_path_does_not_hide_the_ledger(parties, tmp_path):
    moved = (tmp_path / "hill").rename(tmp_path / "moved")
    (tmp_path / "hill/private/hill/state").mkdir(parents=True)
    assert read_client(moved / "client.toml").state == (moved / "private/hill/state").as_uri()
