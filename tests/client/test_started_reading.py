"""A study keeps the reading of cells with which a site began it, or is refused."""

import json
from random import Random

import pytest

from fedbucket.client.started_reading import keep_started_reading, with_reading_version, with_started_reading
from fedbucket.protocol import keys
from fedbucket.protocol.errors import InvalidDocument, RetiredStudy, SettingsError, UpgradeNeeded
from fedbucket.protocol.readings import read_model_reading, record_model_reading
from fedbucket.protocol.settings import ClientSettings, FileFormat, read_client
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.tables.detect.file_section import format_declaration, update_declaration
from tests.support.data.tables import TableFederation, table_settings

SETTINGS = table_settings()
MARK = str(keys.FirstReading(SETTINGS.name))
LABELS = str(keys.LabelledNumbers(SETTINGS.name))
RELEASE = str(keys.Release(SETTINGS.name, 0))
CLIENT = ClientSettings(id="a", data="rows.sav")
CLIENT_TOML = 'id = "a"\ndata = "rows.csv"\n'


def state_with(objects):
    state = MemoryStore(lambda: 0.0)
    for key, content in objects.items():
        state.create(key, json.dumps(content).encode())
    return state


def version_of(client):
    return (client.file or FileFormat()).reading_version


def test_a_new_study_gets_a_mark_that_names_its_release():
    state = state_with({})
    assert version_of(keep_started_reading(CLIENT, SETTINGS, state)) == 4
    assert json.loads(state.read(MARK)) == {"version": 4, "needs_fedbucket": "0.14.0"}


def test_an_approval_of_0_12_0_gets_that_releases_marks():
    state = state_with({})
    assert version_of(keep_started_reading(with_reading_version(CLIENT, 2), SETTINGS, state)) == 2
    assert json.loads(state.read(MARK)) == {"version": 2}
    assert json.loads(state.read(LABELS)) == {"by_label": True}


@pytest.mark.parametrize(("stored", "declared"), [(2, 3), (3, 2), (3, 4)])
def test_the_stored_mark_wins(stored, declared):
    state = state_with({MARK: {"version": stored}, LABELS: {"by_label": True}, RELEASE: {}})
    assert version_of(keep_started_reading(with_reading_version(CLIENT, declared), SETTINGS, state)) == stored


def test_a_look_at_the_reading_stores_nothing():
    state = state_with({})
    with_started_reading(CLIENT, SETTINGS, state)
    assert list(state.list("")) == []


@pytest.mark.parametrize("read", [keep_started_reading, with_started_reading])
@pytest.mark.parametrize(
    "objects",
    [
        {RELEASE: {}},
        {MARK: {"version": 1}},
        {MARK: {"version": 1}, LABELS: {"by_label": True}, RELEASE: {}},
        {MARK: {"version": 2}, LABELS: {}},
        {MARK: {"version": 2}, RELEASE: {}},
    ],
    ids=["unmarked", "1 unreleased", "1", "labels by code", "labels as missing"],
)
def test_a_retired_reading_is_refused(read, objects):
    with pytest.raises(RetiredStudy, match=r"fedbucket 0\.12\.0"):
        read(CLIENT, SETTINGS, state_with(objects))


@pytest.mark.parametrize(
    ("mark", "error", "message"),
    [
        ({"version": 5, "needs_fedbucket": "0.15.0"}, UpgradeNeeded, r"0\.15\.0"),
        ({"version": 5}, UpgradeNeeded, "upgrade"),
        ({"version": 3, "later": True}, InvalidDocument, "later"),
    ],
)
def test_a_mark_of_a_later_release_is_refused(mark, error, message):
    with pytest.raises(error, match=message):
        keep_started_reading(CLIENT, SETTINGS, state_with({MARK: mark}))


@pytest.mark.parametrize("heading", ["[file]", '[tables.other]\ndata = "other.csv"\n[tables.other.file]'])
@pytest.mark.parametrize(
    "line", ["reading_version = 1", "reading_version = 3", "labelled_numbers = false", "filler_labels = true"]
)
def test_client_toml_cannot_choose_a_reading(tmp_path, heading, line):
    (tmp_path / "client.toml").write_text(f"{CLIENT_TOML}{heading}\n{line}\n")
    with pytest.raises(SettingsError, match=rf"{line.split()[0]}.*0\.12\.0.*delete the line"):
        read_client(tmp_path / "client.toml")


def test_the_defaults_of_0_12_0_in_client_toml_have_no_effect(tmp_path):
    lines = "[file]\nreading_version = 2\nlabelled_numbers = true\nfiller_labels = false\n"
    (tmp_path / "client.toml").write_text(CLIENT_TOML + lines)
    assert read_client(tmp_path / "client.toml").file == FileFormat()


@pytest.mark.parametrize("version", [2, 3])
def test_no_reading_is_written_into_client_toml(version):
    declared = FileFormat(separator=";", reading_version=version)
    for text in (format_declaration(declared), update_declaration(f"{CLIENT_TOML}[file]\n", declared)):
        assert "separator" in text
        assert "reading" not in text


@pytest.mark.parametrize("metadata", [{"table": '{"version": 2}\n'}, {"buffers": '["mean"]'}, {}])
def test_a_model_records_its_reading_without_changing_its_json(metadata):
    recorded = record_model_reading(record_model_reading(metadata, 3), 3)
    assert read_model_reading(metadata, "model") == 2
    assert read_model_reading(recorded, "model") == 3
    assert [json.loads(text) for text in recorded.values()] == [json.loads(next(iter(metadata.values()), "[]"))]
    with pytest.raises(UpgradeNeeded):
        read_model_reading(record_model_reading(metadata, 5), "model")


def test_a_client_with_its_own_training_function_marks_its_study(tmp_path):
    federation = TableFederation(tmp_path, table_settings(rounds=2)).run(Random(0))
    for name in federation.settings.roster:
        assert json.loads(federation.client(name).state.read(MARK))["version"] == 4
