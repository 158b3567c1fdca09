"""Which studies of a consortium get pairwise interactions and site effects, and what the members are told of them."""

import pytest

from fedbucket.protocol.public import read_settings
from fedbucket.reports.content.study_notices import list_study_notices
from fedbucket.studies.propose.protection import list_weakenings
from tests.support.data.tables import PATIENTS, PRIVACY, schema, table_settings
from tests.support.studies.member_folders import MemberFolders, read_json, run, text
from tests.support.studies.parties import DRAFT, Parties
from tests.support.ui.visitor import finish

EXACT = {"mechanism": "none"}


def study(privacy=PRIVACY, **table):
    return table_settings(
        rounds=1, quorum=3, masked=True, privacy=privacy, table=schema(PATIENTS, method=2, holdout="secret", **table)
    )


@pytest.mark.parametrize(("privacy", "words"), [(PRIVACY, "with noise"), (EXACT, "without noise")])
def test_the_review_says_what_site_effects_show(privacy, words):
    usual_notices = set(list_study_notices(study(privacy)))
    notices_with_site_effects = set(list_study_notices(study(privacy, site_effects=True)))
    (notice,) = notices_with_site_effects - usual_notices
    assert "size, outcome rate" in notice.sentence
    assert words in notice.sentence
    assert "Every holder of the model" in notice.detail
    assert "also under secure aggregation" in notice.detail
    assert "--no-site-effects" in notice.remedy


@pytest.mark.parametrize(
    ("privacy", "earlier", "is_weaker"),
    [
        (PRIVACY, {}, True),
        (PRIVACY, {"site_effects": True}, False),
        (PRIVACY, {"model": "counts"}, False),
        (EXACT, {"model": "counts"}, True),
    ],
)
def test_when_new_site_effects_count_as_weaker(privacy, earlier, is_weaker):
    """A derived study that adds site effects has weaker protection than the earlier study.

    A model with DP is exempt if the earlier study only counted rows, because such models have site effects by default.
    """
    weakenings = list_weakenings(study(privacy, **earlier), study(privacy, site_effects=True))
    assert bool(weakenings) == is_weaker


@pytest.mark.lengthy
def test_only_a_model_that_asks_for_them_gets_the_additions(tmp_path):
    parties = Parties(tmp_path)
    parties.invite()
    parties.admit("lyon", "genoa")
    (tmp_path / "parent/new.toml").write_text(DRAFT.replace("[table]", '[table]\npairs = "auto"\nsite_effects = true'))

    def features_of(name, arguments):
        parties.parent(f"start {arguments} --name {name} --purpose why --yes")
        table = read_settings(parties.store, f"cardio.{name}").table
        return table.pairs, table.site_effects

    assert features_of("whole", "new.toml") == ("auto", True)
    assert features_of("plain", "federation.toml") == (False, False)
    assert features_of("plain-again", "--from plain") == (False, False)
    assert features_of("count", "--from whole --set table.model=counts") == (False, False)


@pytest.mark.lengthy
def test_client_evaluate_warns_of_miscalibration(tmp_path):
    folders = MemberFolders(tmp_path)
    rows = ["yes,yes"] * 20 + ["yes,no", "no,no"] * 190  # 5 % are sick at alder, and about half at birch
    (tmp_path / "alder/rows.csv").write_text("\n".join(["smoker,sick", *rows]))
    finish(folders, privacy=EXACT)
    output = text(run("client", "evaluate", folders.file("alder")))
    assert "warning: The model is miscalibrated at alder" in output
    assert "5 % observed" in output
    assert "client personalize" in output
    assert read_json("client", "evaluate", folders.file("alder"))["notices"][0]["code"] == "miscalibrated"


def test_the_fallback_is_rounded_up_like_every_other_epsilon(monkeypatch):
    earlier, later = study(PRIVACY), study(PRIVACY, site_effects=True)
    path = "fedbucket.studies.propose.protection.epsilon_if_masks_fail"
    monkeypatch.setattr(path, lambda settings: 18.72 if settings is later else 6.01)
    assert any("ε = 18.8 instead of 6.1 " in line for line in list_weakenings(earlier, later))
