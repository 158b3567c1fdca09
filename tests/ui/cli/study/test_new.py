"""`fedbucket new --deployed` writes a study's settings from a folder of the sites' Terraform cards."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner, Result

from fedbucket.protocol.settings import read_federation
from fedbucket.ui.cli import main

CARDS = Path(__file__).parents[4] / "infra/examples/parent-gcp/tests/cards/both-clouds"


def new(folder: Path, cards: Path) -> Result:
    return CliRunner().invoke(main, ["new", str(folder / "readmission"), "--deployed", str(cards), "--no-privacy"])


def test_the_roster_and_the_inboxes_are_those_of_the_cards(tmp_path: Path) -> None:
    assert new(tmp_path, CARDS).exit_code == 0
    settings = read_federation(tmp_path / "readmission" / "federation.toml")
    assert settings.name == "readmission"
    assert {entry.id: entry.inbox for entry in settings.client} == {
        "clinic-b": "az://clinicb/inbox",
        "hospital-a": "gs://hospital-a-inbox",
    }


def test_a_client_without_an_inbox_has_none_in_the_settings(tmp_path: Path) -> None:
    (tmp_path / "hospital-a.json").write_text('{"inbox": null}')
    assert new(tmp_path, tmp_path).exit_code == 0
    settings = read_federation(tmp_path / "readmission" / "federation.toml")
    assert [(entry.id, entry.inbox) for entry in settings.client] == [("hospital-a", None)]
    assert settings.round.quorum == 1


@pytest.mark.parametrize(
    ("card", "message"),
    [
        ("<html>Sign in</html>", "expected a site's card"),
        ('{"bucket": "gs://parent"}', "expected a site's card"),
        ("[]", "expected a site's card"),
        ('{"inbox": null, "client": "clinic-b"}', "is the card of clinic-b: rename the file to clinic-b.json"),
    ],
)
def test_a_wrong_card_is_named_and_nothing_is_written(card: str, message: str, tmp_path: Path) -> None:
    (tmp_path / "hospital-a.json").write_text(card)
    result = new(tmp_path, tmp_path)
    assert result.exit_code == 1
    assert message in result.output
    assert not (tmp_path / "readmission").exists()


def test_card_cannot_inject_settings(tmp_path: Path) -> None:
    hostile = 'gs://a"\nexamples = 1 #'
    (tmp_path / "hospital-a.json").write_text(json.dumps({"inbox": {"bucket": hostile}}))
    assert new(tmp_path, tmp_path).exit_code == 0
    (entry,) = read_federation(tmp_path / "readmission" / "federation.toml").client
    assert entry.inbox == hostile
    assert entry.examples == 100  # the default, and not the injected 1


def test_folder_without_cards_is_refused(tmp_path: Path) -> None:
    assert "expected the sites' cards" in new(tmp_path, tmp_path).output


@pytest.mark.parametrize("option", ["--model=glm", "--secure-aggregation", "--target=y"])
def test_deployed_does_not_advise_adding_tables(tmp_path: Path, option: str) -> None:
    result = CliRunner().invoke(main, ["new", str(tmp_path / "study"), "--deployed", str(CARDS), option])
    assert result.exit_code == 2
    assert "--from" not in result.output  # the option that names the sites' tables
