"""What a proposal discloses, and notices about the limits of secure aggregation.

The *fallback* is the larger ε that still holds if secure aggregation fails. A fallback above 10 is *weak*.
"""

import pytest
from torch import nn

import fedbucket
from fedbucket.client.masking.private_key import new_key
from fedbucket.protocol.privacy.promise import epsilon_if_masks_fail
from fedbucket.protocol.privacy.rounding import format_spent
from fedbucket.reports.content.study_notices import add_study_notices, list_study_notices
from fedbucket.studies.propose.disclosure import list_public_facts
from fedbucket.studies.propose.trial_text import describe_draft_privacy, drop_default_warning
from tests.support.data.tables import schema, table_settings
from tests.support.settings import federation_settings
from tests.support.studies.member_folders import PRIVACY, TABLE, MemberFolders, text
from tests.support.studies.parties import Parties


def masked_study(sites, epsilon, colluding=1):
    roster = []
    for number in range(sites):
        _, public_key = new_key()
        roster.append({"id": f"site-{number}", "examples": 1000, "key": public_key})
    return federation_settings(
        quorum=sites,
        client=roster,
        privacy=PRIVACY | {"epsilon": epsilon},
        secure_aggregation={"colluding": colluding},
    )


def select_fallback(notices):
    return [notice for notice in notices if notice.code == "weak-fallback"]


def test_a_weak_fallback_has_its_epsilon_and_remedies_that_work():
    settings = masked_study(sites=6, epsilon=4.0)
    (notice,) = select_fallback(list_study_notices(settings))
    assert format_spent(epsilon_if_masks_fail(settings)) in notice.sentence
    assert "smaller privacy.epsilon" in notice.remedy
    assert "larger secure_aggregation.colluding" in notice.remedy
    assert select_fallback(list_study_notices(masked_study(sites=6, epsilon=3.5))) == []
    assert select_fallback(list_study_notices(masked_study(sites=6, epsilon=4.0, colluding=2))) == []
    # The notice belongs to the proposal, and is not added to the study's result.
    assert select_fallback(add_study_notices(settings, result_notices=[])) == []


@pytest.mark.parametrize(("sites", "epsilon", "in_line", "warnings"), [(6, 4.0, 1, 0), (6, 5.0, 0, 1), (3, 4.0, 0, 0)])
def test_a_draft_calls_a_weak_fallback_weak_once(sites, epsilon, in_line, warnings):
    settings = masked_study(sites, epsilon)
    notices = drop_default_warning(settings, list_study_notices(settings))
    assert describe_draft_privacy(settings).count("weak") == in_line
    assert len(select_fallback(notices)) == warnings


@pytest.mark.lengthy
@pytest.mark.parametrize("options", ["--from rows.csv --target died", "--epsilon 4 --secure-aggregation"])
def test_new_has_no_warning_about_its_default(tmp_path, options):
    parties = Parties(tmp_path)
    rows = [f"{20 + row % 61},{row % 3 % 2}" for row in range(3000)]
    (tmp_path / "parent/rows.csv").write_text("\n".join(["age,died", *rows]))
    output = parties.run("parent", f"new first --sites 6 {options}")
    assert output.count("weak") == 1
    assert "if it fails, which is weak" in output


def test_new_from_model_has_no_warning_about_its_default(tmp_path, capsys):
    fedbucket.new_from_model(tmp_path / "first", nn.Linear(4, 2), {f"site-{number}": 900 for number in range(6)})
    output = capsys.readouterr().err
    assert output.count("weak") == 1
    assert "if it fails, which is weak" in output


def test_tolerating_more_collusion_is_not_suggested_for_three_sites():
    """If two of three sites colluded, the sum would reveal the third site's update."""
    (notice,) = select_fallback(list_study_notices(masked_study(sites=3, epsilon=9.0)))
    assert "colluding" not in notice.remedy


@pytest.mark.lengthy
@pytest.mark.parametrize(("site_effects", "words"), [(True, "our own outcome rate"), (False, "only their total")])
def test_approval_summary_discloses_site_effects(tmp_path, site_effects, words):
    grove = MemberFolders(tmp_path, clients=("alder", "birch", "cedar"))
    grove.start(secure_aggregation={}, table=TABLE | {"site_effects": site_effects})
    assert words in text(grove.approve("alder"))


def test_public_facts_include_the_survival_grid():
    survival = {"time": "days", "event": "1", "grid": [30, 182.5], "inputs": []}
    table = schema({"days": {"kind": "numeric"}}, model="survival", survival=survival)
    facts = list_public_facts(table_settings(rounds=1, quorum=3, table=table))
    assert "the time grid of 'days': 30, 182.5" in facts


@pytest.mark.parametrize("fact", ["plausible from 0.5 to 9.5", "centre 0", "scale 2.5", "count as 1.5"])
def test_public_facts_include_typical_values(fact):
    dose = {"kind": "numeric", "plausible": [0.5, 9.5], "centre": 0, "scale": 2.5, "missing": 1.5}
    settings = table_settings(
        quorum=3, table=schema({"dose": dose}, model="glm", glm={"family": "binomial"}), rounds=12
    )
    assert fact in list_public_facts(settings)[0]
