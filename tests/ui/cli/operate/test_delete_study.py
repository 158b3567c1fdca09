"""`prune --delete` and `client prune --delete`: what goes, what stays, and what still works afterwards."""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

from fedbucket.client.ledger.without_dp import list_without_dp
from fedbucket.protocol import keys
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.stores import exists
from fedbucket.studies.monitor.overview import read_details
from fedbucket.studies.monitor.spending import sum_spending
from tests.support.studies.named_tables import Network
from tests.support.ui.visitor import ConsoleUser, text

pytestmark = pytest.mark.lengthy

STUDY = "one.risk"
DELETE_AT_SITE = "client prune client.toml --study risk --delete"


@pytest.fixture
def network(tmp_path, monkeypatch):
    """A private study that has finished, although its site has not noticed that yet."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    network = Network()
    shutil.copytree("private", "backup")
    network.start("risk", "--set rounds=2")
    network.approve("risk")
    network.step(read_settings(network.bucket, STUDY).total_rounds)
    network.sweep_parent()
    return network


def coordinate(network, command, status=0, study="risk", **options):
    return network.run(f"{command} --parent {network.url} --study {study}", status, **options)


def list_weight_files():
    return sorted(path.as_posix() for path in Path().rglob("*.safetensors"))


def test_only_the_newest_update_and_release_stay(network):
    network.step()
    ledger = network.run("privacy ledger client.toml --json")
    spending = sum_spending([read_details(network.bucket, STUDY, None)])
    last_round = read_settings(network.bucket, STUDY).total_rounds - 1
    update = keys.Answer(STUDY, "hill", last_round)
    for _ in range(2):  # a deletion can be repeated
        assert str(update) in coordinate(network, "prune --delete --yes")
        network.run(f"{DELETE_AT_SITE} --yes")
    assert list_weight_files() == [f"bucket/{update}", f"private/hill/state/{keys.Release(STUDY, last_round)}"]
    assert list(network.bucket.list(keys.rounds(STUDY))) == []
    assert json.loads(network.run("privacy ledger client.toml --json")) == json.loads(ledger)
    assert sum_spending([read_details(network.bucket, STUDY, None)]) == spending
    network.start("next")
    network.approve("next")
    assert network.count("next") > 0


def test_every_command_says_that_the_study_was_deleted(network):
    coordinate(network, "prune --delete --yes")
    network.run(f"parent run --once --parent {network.url}")
    network.run("client run --once client.toml")
    assert exists(network.member().state, str(keys.Closed(STUDY)))
    for source in (network.url, "client.toml"):
        assert "deleted" in network.run(f"studies {source}")
        console = ConsoleUser(source)
        assert "Deleted" in text(console.overview())
        assert "was deleted" in text(console.get(study=STUDY))
    for command, status in {"verify": 0, "status": 0, "report --out r.html": 1, "stop": 1}.items():
        assert "was deleted" in coordinate(network, command, status)
    assert json.loads(coordinate(network, "verify --json"))["deleted"] is True
    assert "cannot be used again" in network.start("risk", "--set rounds=2", status=1)


def test_a_restored_ledger_is_still_detected(network):
    coordinate(network, "prune --delete --yes")
    shutil.rmtree("private")
    shutil.copytree("backup", "private")
    network.start("next")
    assert f"lacks the charges of {STUDY}" in network.approve("next", status=1)


def test_a_site_does_not_fetch_a_deleted_model_again(network):
    network.run(f"{DELETE_AT_SITE} --yes")
    before = list_weight_files()
    network.run("client run --once client.toml")
    assert list_weight_files() == before


def test_deletion_needs_an_ended_study_and_a_confirmation(network):
    network.run(f"start --validate risk --parent {network.url} --name risk-2 --yes")
    network.approve("risk-2")
    before = list_weight_files()
    coordinate(network, "prune --delete", status=1, input="n")
    network.run(DELETE_AT_SITE, status=1, input="n")
    assert "has not finished" in coordinate(network, "prune --delete --yes", status=1, study="risk-2")
    assert "has not ended" in network.run("client prune client.toml --study risk-2 --delete --yes", status=1)
    assert list_weight_files() == before
    assert "inside one.risk-2" in coordinate(network, "prune --delete", input="y")
    assert exists(network.bucket, str(keys.InitialModel("one.risk-2")))


def test_a_stand_alone_study_cannot_be_started_again(network):
    np.savez("initial.npz", coef=np.zeros(3, np.float32))
    network.run("new solo --weights initial.npz --client hill=600 --no-privacy")
    start = f"start solo/federation.toml --parent {network.url} --yes"
    network.run(start)
    coordinate(network, "stop --yes", study="solo")
    coordinate(network, "prune --delete --yes", study="solo")
    assert "cannot be used again" in network.run(start, status=1)
    assert read_details(network.bucket, "solo", None).study.state == "deleted"


@pytest.mark.parametrize("loss", ["a restored backup", "a version without such records"])
def test_a_study_without_noise_keeps_no_update_but_stays_on_record(network, loss):
    network.start("exact", unit="none")
    network.approve("exact")
    network.count("exact")
    coordinate(network, "prune --delete --yes", study="exact")
    state = network.member().state
    state.remove(str(keys.WithoutDp("data", "one.exact")))
    if loss == "a restored backup":
        shutil.rmtree(f"private/hill/state/{keys.releases('one.exact')}")
    network.run("client prune client.toml --study exact --delete --yes")
    if loss == "a restored backup":
        network.run("privacy ledger client.toml")
    assert [file for file in list_weight_files() if "exact" in file] == []
    assert list_without_dp(state, "data") == ["one.exact"]


def test_only_the_studys_masking_key_is_deleted(network):
    store = network.member().masking_keys
    for study in (STUDY, "one.risk-2"):
        store.create(str(keys.MaskingKey(study)), b"secret")
    network.run(f"{DELETE_AT_SITE} --yes")
    assert [info.key for info in store.list("")] == [str(keys.MaskingKey("one.risk-2"))]


def test_a_pending_stop_and_readable_updates_are_named(network):
    assert "no masks" in coordinate(network, "prune --delete --yes")
    network.start("next")
    network.bucket.create(str(keys.Stop("one.next")), b"{}")
    assert "stop is pending" in coordinate(network, "prune --delete --yes", status=1, study="next")
