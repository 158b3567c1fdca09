"""Studies that the last release drafted and stored open and finish, and nothing that it stored changes."""

import json
from pathlib import Path

import pytest

from fedbucket.protocol.settings import read_federation
from tests.compatibility.make_fixtures import RELEASE_COMMIT, open_fixture, unpack_study
from tests.compatibility.table_studies import NEWEST_STUDIES, finish, read_results, read_state


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def read_stored_objects():
    """Return the content of every object in the buckets, the private states and the approval stores."""
    files = [path for path in Path().rglob("*") if {"parent", "private", "approvals"} & set(path.parts)]
    assert files
    return {path: path.read_bytes() for path in files if path.suffix in (".json", ".safetensors")}


def flatten(value, path=""):
    """Return the numbers and Booleans of a JSON value by their paths."""
    if isinstance(value, dict | list):
        items = value.items() if isinstance(value, dict) else enumerate(value)
        return {place: leaf for key, part in items for place, leaf in flatten(part, f"{path}/{key}").items()}
    return {path: value} if isinstance(value, int | float) else {}


def assert_same_figures(current, recorded):
    figures = flatten(current)
    expected = flatten(recorded)
    assert expected
    assert {path: figures.get(path) for path in expected} == pytest.approx(expected, rel=1e-4, abs=1e-6)


@pytest.mark.lengthy
@pytest.mark.parametrize("name", NEWEST_STUDIES)
def test_a_finished_study_gives_the_same_figures(name):
    printed = unpack_study(f"{RELEASE_COMMIT}/{name}-finished")
    stored = read_stored_objects()
    state = read_state(name)
    assert_same_figures(read_results(name), printed["results"])
    assert state["status"]["finished"] == printed["status"]["finished"]
    assert state["verify"] == printed["verify"]
    if "ledger" in printed:
        assert_same_figures(state["ledger"], printed["ledger"])
    assert read_stored_objects().items() >= stored.items()


@pytest.mark.lengthy
@pytest.mark.parametrize("name", NEWEST_STUDIES)
def test_an_unfinished_study_ends_as_under_the_release(name):
    assert not unpack_study(f"{RELEASE_COMMIT}/{name}-unfinished")["status"]["finished"]
    with open_fixture(f"{RELEASE_COMMIT}/{name}-finished") as content:
        expected = json.loads(content.read("printed.json"))
    stored = read_stored_objects()

    finish(name)

    state = read_state(name)
    assert state["status"]["finished"] == expected["status"]["finished"]
    if "ledger" in expected:  # the noise differs, but not the cost
        assert state["ledger"]["epsilon_spent"] == pytest.approx(expected["ledger"]["epsilon_spent"])
    else:
        assert_same_figures(read_results(name), expected["results"])
    remaining = read_stored_objects()
    assert [path for path in stored if remaining.get(path, stored[path]) != stored[path]] == []


def test_the_networks_have_the_newest_methods():
    unpack_study(f"{RELEASE_COMMIT}/mlp-finished")
    assert read_federation(Path("study/federation.toml")).is_self_tuning
    with open_fixture(f"{RELEASE_COMMIT}/task-exact-finished") as content:
        published = json.loads(content.read("run/buckets/parent/study/public/federation.json"))
    assert published["train"]["fedavg_version"] == 3
