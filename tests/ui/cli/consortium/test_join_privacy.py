"""A member accepts studies without differential privacy only if it says so."""

import pytest

from fedbucket.protocol.settings import read_client
from fedbucket.ui.cli.consortium import join
from tests.support.studies.parties import Parties

PRIVATE = ("dp-sgd", "ornstein-uhlenbeck")
WITHOUT_BUDGET = "join ../parent/cardio.invitation.json --id basel --data rows.csv --examples 100"


@pytest.fixture
def parties(tmp_path):
    return Parties(tmp_path)


def read_mechanisms(parties):
    """Return the mechanisms that the member accepts; None for all, including "none"."""
    return read_client(parties.root / "basel/client.toml").consortium[0].mechanisms


def test_script_requires_privacy_and_is_told(parties):
    parties.invite()
    assert "--no-require-dp" in parties.join("basel")
    assert read_mechanisms(parties) == PRIVATE


def test_joining_again_keeps_the_choice(parties):
    parties.invite()
    parties.join("basel", "--no-require-dp")
    parties.join("basel")
    assert read_mechanisms(parties) is None


def test_member_without_a_budget_must_choose(parties):
    parties.parent("invite --name cardio")
    assert "--no-require-dp" in parties.run("basel", WITHOUT_BUDGET, status=2)
    assert list((parties.root / "basel").iterdir()) == []
    parties.run("basel", f"{WITHOUT_BUDGET} --no-require-dp")
    assert read_mechanisms(parties) is None


def test_default_answers_accept_no_exact_study(parties, monkeypatch):
    monkeypatch.setattr(join, "is_interactive", lambda: True)
    monkeypatch.setattr("click.confirm", lambda _, default: default)
    parties.parent("invite --name cardio")
    parties.run("basel", WITHOUT_BUDGET, status=2)
    parties.run("basel", f"{WITHOUT_BUDGET} --budget 10")
    assert read_mechanisms(parties) == PRIVATE
