"""Parsing and writing summary.json loses no field and adds none, and an error names the damaged field."""

import json

import pytest

from fedbucket.protocol.errors import InvalidDocument
from fedbucket.protocol.notices import Notice
from fedbucket.reports.content.run_summary import parse_run_summary, read_run_summary, write_run_summary
from tests.compatibility.make_fixtures import COMMITS, FIXTURES, open_fixture


def list_stored_summaries(commit):
    """Yield the summary of each finished run in the compatibility fixtures that the release `commit` wrote."""
    for path in sorted((FIXTURES / commit).glob("*finished.zip*")):
        with open_fixture(f"{commit}/{path.name.partition('.')[0]}") as archive:
            for name in archive.namelist():
                if name.endswith("summary.json") and "/rounds/" not in name:  # each round has a summary.json too
                    yield json.loads(archive.read(name))


@pytest.mark.parametrize("commit", COMMITS)
def test_released_summaries_are_written_back_unchanged(commit, tmp_path):
    summaries = list(list_stored_summaries(commit))
    assert summaries
    path = tmp_path / "summary.json"
    for content in summaries:
        write_run_summary(path, parse_run_summary(content))
        written = json.loads(path.read_text())
        assert json.dumps(written, sort_keys=True) == json.dumps(content, sort_keys=True)


def test_unknown_fields_are_kept():
    content = {"later": [1], "privacy": {"mechanism": "none", "later": None}}
    assert parse_run_summary(content).to_dict() == content


def test_error_names_the_file_and_field(tmp_path):
    path = tmp_path / "summary.json"
    path.write_text('{"finished": {"reason": "rounds", "round": "last"}}')
    with pytest.raises(InvalidDocument, match=r"summary\.json: finished\.round: .*integer"):
        read_run_summary(path)


def test_new_notices_keep_the_recorded_warnings():
    summary = parse_run_summary({"model_warnings": ["Old."]})
    summary.add_notices(first=[Notice("withheld", "First.")], last=[Notice("withheld", "Last.")])
    assert summary.model_warnings == ["First.", "Old.", "Last."]
