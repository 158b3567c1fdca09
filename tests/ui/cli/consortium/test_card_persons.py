"""A card counts persons only by a column that the member has confirmed."""

import json

import pytest

from tests.support.studies.parties import DRAFT, Parties

pytestmark = pytest.mark.lengthy


def invite(root, person):
    parties = Parties(root)
    draft = DRAFT.replace("[table]\n", f'[table]\nperson = "{person}"\n')
    (root / "parent/federation.toml").write_text(draft.replace('unit = "example"', 'unit = "person"'))
    parties.invite()
    return parties


def declare(parties, site, options="", newcomers=0):
    """Return the size on the card of 582 rows with 291 patients and 19 postcodes, and what `join` has printed."""
    longest = ord(site[0])  # A ledger refuses a second site with the same file.
    rows = [f"{row // 2},{1000 + row % 19},{row % longest},{'yes' if row % 3 else 'no'}" for row in range(582)]
    lines = ["patient_id,postcode,days,readmitted", *rows, *["999,7777,3,no"] * newcomers]
    (parties.root / site).mkdir()
    (parties.root / site / "rows.csv").write_text("\n".join(lines))
    output = parties.join(site, options)
    return json.loads(parties.card(site).read_text())["member"]["examples"], output


@pytest.mark.parametrize("options", ["", "--person patient_id"])
def test_the_invitations_column_cannot_aim_a_card(tmp_path, options):
    parties = invite(tmp_path, "postcode")
    assert declare(parties, "north", options)[0] == 470
    assert declare(parties, "south", options, newcomers=1)[0] == 470


def test_a_confirmed_column_counts_persons(tmp_path, monkeypatch):
    parties = invite(tmp_path, "patient_id")
    size, output = declare(parties, "north")
    assert size == 470
    assert "run `join` again with --person patient_id" in output
    assert declare(parties, "south", "--person patient_id")[0] == 240

    monkeypatch.setattr("fedbucket.ui.cli.consortium.table_options.is_interactive", lambda: True)
    monkeypatch.setattr("click.confirm", lambda question, **_: "'patient_id' identify a person" in question)
    assert declare(parties, "west")[0] == 240
    assert 'person = "patient_id"' in (tmp_path / "west/client.toml").read_text()
