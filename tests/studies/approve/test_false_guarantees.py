"""A member publishes no approval, and sends no update, under a guarantee that it has found to be false."""

import pytest

from fedbucket.client.consortium.approvals import check_mechanism
from fedbucket.protocol.errors import ConsentRefused
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.settings.federation_fields import MetricsSettings
from fedbucket.studies.members.member_access import open_member
from tests.support.studies.parties import Parties

pytestmark = pytest.mark.lengthy

STUDY = "cardio.stays"


@pytest.fixture
def parties(tmp_path):
    """A study awaits basel, which requires differential privacy, and lyon, which does not."""
    parties = Parties(tmp_path)
    parties.invite()
    parties.join("basel", "--require-dp")
    parties.admit("basel", "lyon")
    parties.parent("start federation.toml --name stays --purpose Test --yes")
    return parties


def test_a_total_stops_approve_until_it_is_confirmed(parties):
    table = parties.root / "basel/rows.csv"
    _, *lines = table.read_text().splitlines()
    table.write_text(f"{table.read_text()}{sum(int(line.split(',')[0]) for line in lines)},\n")
    approve = f"approve client.toml --study stays --yes --fingerprint {parties.members.fingerprint}"
    before = parties.files()
    output = parties.run("basel", approve, status=1)
    assert "nothing was recorded. rows.csv, line 152" in output
    assert "--real-rows" in output
    assert [path.suffix for path in parties.files().keys() - before.keys() if "bucket" in path.parts] == []
    assert "approved" in parties.run("basel", f"{approve} --real-rows").lower()


def test_only_a_member_that_accepts_figures_without_noise_accepts_open_metrics(parties):
    settings = read_settings(parties.store, STUDY)
    settings = settings.model_copy(update={"table": None, "metrics": MetricsSettings(share="open")})
    check_mechanism(open_member(parties.root / "lyon/client.toml"), settings)
    basel = open_member(parties.root / "basel/client.toml")
    with pytest.raises(ConsentRefused, match=r"metrics without noise.*--no-require-dp"):
        check_mechanism(basel, settings)
    check_mechanism(basel, settings.model_copy(update={"metrics": MetricsSettings(share="noised")}))
