"""A shared folder that is not mounted is an outage. Only the commands that set up a bucket create one."""

import pytest

from tests.support.studies.parties import Parties

pytestmark = pytest.mark.lengthy
PARENT_COMMANDS = [
    "studies",
    "status --study first",
    "stop --study first --yes",
    "prune --study first --keep 1 --yes",
    "prune --yes",
    "tables",
    "admit ../lyon/lyon.card.json --yes",
    "start federation.toml --purpose Again --name third --yes",
]
MEMBER_COMMANDS = [
    "studies client.toml",
    "status client.toml --study first",
    "approve client.toml --study second --decline data --yes",
]


def test_no_command_takes_an_absent_folder_for_an_empty_one(tmp_path):
    parties = Parties(tmp_path)
    parties.invite()
    parties.admit("basel", "lyon")
    for study in ("first", "second"):
        parties.parent(f"start federation.toml --purpose Why --name {study}")
    parties.approve("first", "basel", "lyon")
    parties.poll("basel", "lyon")
    shared = tmp_path / "bucket"
    shared.rename(tmp_path / "unmounted")

    for line in PARENT_COMMANDS:
        assert "mount" in parties.parent(line, status=1), line
    for line in MEMBER_COMMANDS:
        assert "mount" in parties.run("lyon", line, status=1), line
    offer = parties.run("lyon", "offer client.toml --table more --data rows.csv --yes")
    assert "has not been informed yet" in offer
    parties.run("lyon", "client run client.toml --once", status=1)
    parties.parent("parent run --once", status=1)
    assert not shared.exists()
