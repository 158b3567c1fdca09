"""A regression as a consortium's study: its method, quorum, site effects and forecast."""

import pytest

from fedbucket.protocol.public import read_settings
from tests.support.studies.parties import DRAFT, Parties

pytestmark = pytest.mark.lengthy

START_FROM_DRAFT = "start federation.toml --purpose Audit"
PRIVATE = DRAFT.replace('model = "additive"', 'model = "glm"\n[table.glm]\nfamily = "binomial"').replace(
    "rounds = 2", "rounds = 12"
)
PRIVACY_SETTINGS = PRIVATE[PRIVATE.index("mechanism") : PRIVATE.index("[table]")]
EXACT = PRIVATE.replace(PRIVACY_SETTINGS, 'mechanism = "none"\n')


def consortium(folder, draft):
    parties = Parties(folder)
    (folder / "parent" / "federation.toml").write_text(draft)
    parties.invite()
    parties.admit("basel", "genoa", "lyon", "porto")
    return parties


def study(parties, name="readmission"):
    return read_settings(parties.store, f"cardio.{name}")


def test_old_draft_gets_the_new_method_and_a_forecast(tmp_path):
    parties = consortium(tmp_path, PRIVATE)
    printed = parties.parent(f"{START_FROM_DRAFT} --set privacy.epsilon=1")
    # The draft states no version, so it gets today's, and keeps the rounds that it states.
    assert study(parties).table.glm.version == 6
    assert study(parties).rounds == 12
    assert "Intervals are likely to be withheld" in printed
    assert "secure aggregation with all sites required" in printed
    assert "retired" in parties.parent(f"{START_FROM_DRAFT} --name old --set table.glm.version=1", status=1)


@pytest.mark.parametrize(
    ("draft", "options", "quorum"),
    [
        (EXACT, "", 4),
        (EXACT, "--no-secure-aggregation", 4),
        (EXACT, "--set round.quorum=3", 3),
        (EXACT.replace("quorum = 2", "quorum = 1"), "--no-secure-aggregation", 1),
    ],
    ids=["default", "unmasked", "set", "lowered in the draft"],
)
def test_exact_regression_needs_all_sites_by_default(tmp_path, draft, options, quorum):
    """The draft lists two pilot sites, so its quorum of 2 means all sites. A derived study needs all of them again."""
    parties = consortium(tmp_path, draft)
    parties.parent(f"{START_FROM_DRAFT} {options}")
    parties.parent("start --from readmission --name next --allow-weaker")
    assert study(parties).round.quorum == quorum
    assert study(parties, "next").round.quorum == 4


def test_site_effects_follow_the_roster_and_are_disclosed(tmp_path):
    parties = consortium(tmp_path, PRIVATE)
    parties.parent(START_FROM_DRAFT)
    derived = "start --from readmission --name sites --set table.glm.site_effects=true --set client.lyon.examples=900"
    assert "site effects reveal" in parties.parent(derived, status=1)
    parties.parent(f"{derived} --allow-weaker")
    assert study(parties, "sites").table.glm.site_effects == ("lyon", "basel", "genoa", "porto")  # the largest first
    review = parties.run("basel", f"approve client.toml sites --yes --fingerprint {parties.members.fingerprint}")
    assert "each site's size, outcome rate and input means visible, with noise" in review
    parties.parent("start --from sites --name fewer --without lyon --allow-weaker")
    assert sorted(study(parties, "fewer").table.glm.site_effects) == ["basel", "genoa", "porto"]


def test_site_effects_must_list_every_client(tmp_path):
    parties = Parties(tmp_path)
    draft = PRIVATE.replace("[table.glm]", '[table.glm]\nversion = 2\nsite_effects = ["pilot"]')
    (tmp_path / "parent" / "federation.toml").write_text(draft)
    assert "every site (pilot, pilot-2)" in parties.parent("start federation.toml --task table", status=1)
