"""Stored studies and models keep their reading of cells, and the last release refuses the new one."""

import json
import os
import shutil
import tomllib
from pathlib import Path

import pandas as pd
import pytest
import tomlkit
from click.testing import CliRunner

import fedbucket as library
from fedbucket.learners.prediction import frames
from fedbucket.protocol.settings import read_federation
from fedbucket.tables.rows import parsing
from fedbucket.ui.cli import main
from tests.compatibility.make_fixtures import RELEASE_COMMIT, unpack_study
from tests.compatibility.mixed_consortium import MixedConsortium, open_versions
from tests.compatibility.table_studies import (
    RUN,
    SITES,
    advance_consortium,
    fedbucket,
    finish,
    parent_url,
    replace_in,
    write,
    write_draft,
)

pytestmark = pytest.mark.lengthy

SECOND_READING = "9effcb08d"
NEW_MARK = {"version": 4, "needs_fedbucket": "0.14.0"}
SAVED_MODEL = "a/models/grove.study/model.safetensors"
USES_OF_OWN_ROWS = [
    ("check", "a/client.toml", "--study", "study"),
    ("client", "evaluate", "a/client.toml", "--study", "study"),
    ("client", "personalize", "a/client.toml", "--study", "study", "--out", "own.safetensors"),
]


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / ".state"))


@pytest.fixture
def readings(monkeypatch):
    """The `reading_version` of every block of cells that this process parses."""
    seen = []
    parse_raw = parsing.parse_raw

    def record(columns, raw, declared, **options):
        seen.append(declared.reading_version)
        return parse_raw(columns, raw, declared, **options)

    monkeypatch.setattr(parsing, "parse_raw", record)
    monkeypatch.setattr(frames, "parse_raw", record)
    return seen


@pytest.fixture(scope="module")
def versions(tmp_path_factory):
    with open_versions(tmp_path_factory.mktemp("versions").resolve()) as runners:
        yield runners


def refusal(*words):
    result = CliRunner().invoke(main, [str(word) for word in words], catch_exceptions=False)
    assert result.exit_code != 0, result.output
    return " ".join(result.output.split())


def list_spending(folder):
    """Return the releases and the ledger entries below a folder."""
    return {path for path in Path(folder).rglob("*.*") if {"releases", "ledger"} & set(path.parts) and path.is_file()}


def read_marks(folder, study):
    marks = [path for path in Path(folder).rglob("reading.json") if study in path.parts]
    assert marks
    return [json.loads(path.read_text()) for path in marks]


def advance_to_open_round():
    """Finish the masked round that the sites of an unfinished consortium have answered, and open the next."""
    fedbucket("parent", "run", parent_url(), "--once")
    for site in SITES:
        fedbucket("client", "run", f"{site}/client.toml", "--once")
    fedbucket("parent", "run", parent_url(), "--once")


def remove_marks(folder):
    for path in Path(folder).rglob("reading.json"):
        path.unlink()


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize(("origin", "version"), [("release", 3), ("current", 4)])
def test_every_use_of_a_study_has_its_reading(origin, version, readings):
    if origin == "release":
        unpack_study(f"{RELEASE_COMMIT}/consortium-unfinished")
    else:
        write("consortium", finished=False)
    uses = {"rounds": lambda: advance_consortium("finished.json")}
    for words in USES_OF_OWN_ROWS:
        uses[" ".join(words)] = lambda words=words: fedbucket(*words)
    uses |= {
        "copy": lambda: fedbucket("predict", shutil.copy(SAVED_MODEL, "alone.safetensors"), "new.csv"),
        "client": lambda: fedbucket("predict", "a/client.toml", "new.csv", "--client", "a/client.toml"),
        "personalised": lambda: fedbucket("predict", "own.safetensors", "new.csv"),
        "frame": lambda: library.load(SAVED_MODEL).at_site("a").predict(pd.read_csv("new.csv")),
        "own rows": lambda: library.load(SAVED_MODEL).personalize("a.csv", "a").predict(pd.read_csv("new.csv")),
    }
    for name, use in uses.items():
        readings.clear()
        use()
        assert set(readings) == {version}, name


@pytest.mark.parametrize(
    ("name", "commit", "version"),
    [("mlp", SECOND_READING, 2), ("survival-exact", RELEASE_COMMIT, 3), ("mlp", None, 4), ("survival-exact", None, 4)],
)
def test_a_runs_model_predicts_with_its_reading(name, commit, version, readings):
    if commit:
        unpack_study(f"{commit}/{name}-unfinished")
    else:
        write_draft(name)
    finish(name)
    assert {mark["version"] for mark in read_marks("run", "study")} == {version}
    readings.clear()
    options = ("--horizon", 60, "--client", "study/clients/a.toml") if name == "survival-exact" else ()
    fedbucket("predict", "run", "new.csv", *options)
    assert set(readings) == {version}


@pytest.mark.parametrize("lost", ["a", "a/private/a/state", "a/private/a/approvals"])
def test_a_retired_reading_sends_and_charges_nothing(lost, caplog):
    unpack_study(f"{RELEASE_COMMIT}/consortium-unfinished")
    advance_to_open_round()
    assert list(Path(lost).rglob("reading.json"))
    remove_marks(lost)  # as an approver or a function before 0.12.0 leaves it
    before = list_spending("a")
    assert before
    for _ in range(2):
        refusal("client", "run", "a/client.toml", "--once")
    assert "fedbucket 0.12.0" in caplog.text
    for words in USES_OF_OWN_ROWS:
        assert "fedbucket 0.12.0" in refusal(*words)
    assert list_spending("a") == before
    assert not list(Path(lost).rglob("reading.json"))
    fedbucket("withdraw", "a/client.toml", "--study", "study", "--yes")
    fedbucket("client", "run", "a/client.toml", "--once")


def test_an_approved_declaration_of_a_retired_reading_is_refused(caplog):
    unpack_study(f"{RELEASE_COMMIT}/consortium-unfinished")
    advance_to_open_round()
    for path in Path("a").rglob("table*.file.json"):  # the member has deleted this line from client.toml
        path.write_text('{"columns": {"dose": {"labelled_numbers": false}}}')
    before = list_spending("a")
    refusal("client", "run", "a/client.toml", "--once")
    assert "retired reading" in caplog.text
    assert list_spending("a") == before


def test_a_stand_alone_study_is_evaluated_with_its_reading(readings):
    unpack_study(f"{SECOND_READING}/additive-finished")
    client = Path("study/clients/a.toml")
    settings = tomllib.loads(client.read_text()) | {"state": Path("run/private/a").resolve().as_uri()}
    settings["agreement"][0]["parent"] = Path("run/buckets/parent").resolve().as_uri()
    settings["agreement"][0]["settings_sha256"] = read_federation(Path("study/federation.toml")).sha256
    client.write_text(tomlkit.dumps(settings))
    fedbucket("client", "evaluate", client)
    fedbucket("client", "personalize", client, "--run", "run", "--out", "own.safetensors")
    assert set(readings) == {2}
    remove_marks("run")
    assert "fedbucket 0.12.0" in refusal("client", "evaluate", client)
    assert "fedbucket 0.12.0" in refusal("client", "personalize", client, "--run", "run", "--out", "own.safetensors")


def test_a_retired_reading_still_opens():
    unpack_study("331e1eba2/fixed-codes-finished")
    assert "fedbucket 0.12.0" in refusal("client", "evaluate", "a/client.toml", "--study", "study")
    assert len(fedbucket("predict", "a/client.toml", "new.csv", "--client", "a/client.toml").splitlines()) == 5
    fedbucket("export", "a/client.toml", "--to", "onnx", "--client", "a/client.toml", "--out", "model.onnx")
    fedbucket("report", "a/client.toml", "--study", "study", "--out", "report.html")
    assert "grove.study" in fedbucket("privacy", "ledger", "a/client.toml")


def test_a_local_run_with_a_retired_reading_is_refused():
    unpack_study(f"{RELEASE_COMMIT}/additive-unfinished")
    remove_marks("run")
    before = list_spending("run")
    assert "fedbucket 0.12.0" in refusal(*RUN)
    assert list_spending("run") == before


@pytest.fixture
def consortium(versions, tmp_path):
    """Three members that run the release, whose coordinator has upgraded since its proposal."""
    released, current = versions
    consortium = MixedConsortium(tmp_path.resolve(), released, released, [released] * 3)
    replace_in(consortium.root / "pilot/federation.toml", r"^rounds = \d+", "rounds = 3")
    consortium.start("risk", "pilot/federation.toml")
    consortium.parent = current
    return consortium


def test_a_retired_study_stalls_no_other(consortium, versions):
    released, current = versions
    consortium.approve("risk")
    consortium.advance("risk", until="models/000002.safetensors")
    consortium.poll()  # the sites unmask the round that they have answered
    remove_marks("a")
    consortium.parent = released
    consortium.start("count", "pilot/federation.toml", "--counts")
    consortium.approve("count")
    for _ in range(6):
        consortium.parent(consortium.root, "parent", "run", consortium.url, "--once")
        assert "retired reading" in current(consortium.root / "a", "client", "run", "client.toml", "--once", expected=1)
        for site in ("b", "c"):
            released(consortium.root / site, "client", "run", "client.toml", "--once")
    assert Path("parent/grove/public/count/finished.json").exists()


def test_an_old_function_stops_beside_a_new_approver_until_it_is_upgraded(consortium, versions):
    released, current = versions
    consortium.members["a"] = current
    consortium.approve("risk")
    assert read_marks("a", "risk") == [NEW_MARK]
    consortium.members["a"] = released
    logs = []
    for _ in range(4):
        consortium.parent(consortium.root, "parent", "run", consortium.url, "--once")
        logs += [
            released(consortium.root / site, "client", "run", "client.toml", "--once", expected=None) for site in SITES
        ]
    assert any("0.14.0" in log for log in logs)
    assert not any("releases" in path.parts for path in list_spending("a"))
    assert consortium.read_ledger("a")["epsilon_spent"] == 0

    consortium.members["a"] = current
    for attempt in Path("a").rglob("attempts/risk/*/*.json"):  # let the old function's attempt time out
        os.utime(attempt, (0, 0))
    consortium.advance("risk")
    consortium.assert_complete("risk")
    assert read_marks("a", "risk") == [NEW_MARK] * 2


def test_a_new_function_keeps_an_old_approvers_reading(consortium, versions):
    released, current = versions
    consortium.approve("risk")
    consortium.members = dict.fromkeys(SITES, current)
    consortium.advance("risk", until="models/000002.safetensors")
    assert read_marks("a", "risk") == [{"version": 3, "needs_fedbucket": "0.13.0"}] * 2

    consortium.members["a"] = released  # the release can take over again
    consortium.advance("risk")
    consortium.assert_complete("risk")
