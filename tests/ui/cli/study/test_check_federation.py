"""`check federation.toml` checks every client on the roster."""

import json
import shutil

import pytest
from click.testing import CliRunner

from fedbucket.studies.create import new_federation
from fedbucket.ui.cli import main

pytestmark = pytest.mark.lengthy


def check(*words):
    return CliRunner().invoke(main, ["check", *map(str, words)])


@pytest.fixture
def federation(tmp_path):
    new_federation(tmp_path / "study", epsilon=None, masked=False)
    return tmp_path / "study/federation.toml"


def test_all_clients_are_checked_whatever_the_file_is_called(federation):
    result = check(federation.rename(federation.with_name("draft.toml")))
    assert result.exit_code == 0, result.output
    assert result.output.count("preflight passed") == 3


def test_one_failing_client_fails_the_check_and_hides_no_other(federation):
    (federation.parent / "data/hospital-a.csv").unlink()
    other = federation.parent / "clients/hospital-b.toml"
    other.write_text(other.read_text().replace('federation = "study"', 'federation = "another"'))
    result = check(federation, "--json")
    assert result.exit_code == 1
    fits = {client["client"]: client["fits"] for client in json.loads(result.stdout)["clients"]}
    assert fits == {"hospital-a": False, "hospital-b": False, "hospital-c": True}
    assert "2 of 3 sites failed" in check(federation).output


def test_missing_client_files_suggest_a_single_check(federation):
    shutil.rmtree(federation.parent / "clients")
    result = check(federation)
    assert result.exit_code == 1
    assert "fedbucket check client.toml" in " ".join(result.output.split())
