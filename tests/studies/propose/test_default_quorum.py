"""The same members get the same default quorum, whichever sites the draft lists."""

import numpy as np
import pandas as pd
import pytest

from fedbucket.protocol.consortium.records import Members
from fedbucket.protocol.privacy.absence_cost import describe_absence_cost
from fedbucket.protocol.settings import read_toml
from fedbucket.studies.approve.review_summary import LEAVES, summarize_study
from fedbucket.studies.propose.study_plan import StudyRequest, plan_first_study, plan_next_study
from fedbucket.table_models.regression.planning.proposal import RegressionRequest
from fedbucket.ui.console.study_source import from_study
from tests.support.federations.connected import run_successfully
from tests.support.studies.consortium import ID, NAME, Consortium

pytestmark = pytest.mark.lengthy

PRIVATE = ("--epsilon", 4, "--protect", "client", "--secure-aggregation")


def create_draft(folder, sites, *options):
    np.savez(folder / "initial.npz", w=np.zeros(4, np.float32))
    clients = [f"--client=site-{number}=600" for number in range(sites)]
    run_successfully("new", folder / "draft", "--weights", folder / "initial.npz", *clients, *options)
    return read_toml(folder / "draft/federation.toml")


def list_members(sites):
    entries = Consortium([f"site-{number}" for number in range(sites)]).entries
    entries = tuple(entry.model_copy(update={"examples": 600}) for entry in entries)
    return Members(consortium=NAME, id=ID, members=entries)


def plan(draft, sites=5, **fields):
    return plan_first_study(draft, "draft", list_members(sites), StudyRequest(purpose="A test", **fields)).settings


@pytest.mark.parametrize(
    ("options", "expected"), [(("--no-privacy",), [3, 4, 5, 10]), (PRIVATE, [3, 3, 4, 8])], ids=["exact", "private"]
)
@pytest.mark.parametrize("listed", [3, 5, 10])
def test_members_get_the_documented_quorum(tmp_path, listed, options, expected):
    draft = create_draft(tmp_path, listed, *options)
    assert [plan(draft, sites).round.quorum for sites in (3, 4, 5, 10)] == expected


def test_chosen_quorum_is_kept(tmp_path):
    assert plan(create_draft(tmp_path, 5, *PRIVATE, "--quorum", 5)).round.quorum == 5


def test_edited_quorum_is_kept(tmp_path):
    draft = create_draft(tmp_path, 10, *PRIVATE)
    draft["round"]["quorum"] = 9
    assert plan(draft, 10).round.quorum == 9


def test_unmarked_draft_is_left_alone(tmp_path):
    draft = create_draft(tmp_path, 5, *PRIVATE)
    del draft["round"]["proposed_quorum"]
    assert describe_absence_cost(plan(draft)) == "no site may be absent"


def test_review_states_the_absences_and_their_noise(tmp_path):
    line = str(summarize_study(plan(create_draft(tmp_path, 5, *PRIVATE))).facts[LEAVES])
    assert "1 of 5 sites may be absent" in line
    assert "15% more noise" in line  # three honest sites instead of four: the square root of 4/3


TABLE_STUDIES = {
    "additive": "--target died",
    "unmasked": "--target died --no-secure-aggregation",
    "logistic": "--target died --model logistic",
    "trees": "--target died --model trees --no-privacy",
    "glm": "--target died --model glm",
    "survival": "--time days --event died",
    "validation": "--event died=1 --validate-column risk",
}


def create_table_draft(folder, sites, options):
    random = np.random.default_rng(0)
    files = [folder / f"pilot-{number}.csv" for number in range(sites)]
    for file in files:
        columns = {"days": random.integers(1, 99, 80), "risk": random.random(80), "died": random.integers(0, 2, 80)}
        pd.DataFrame(columns).to_csv(file, index=False)
    run_successfully("new", folder / "draft", "--from", *files, *options.split())
    return read_toml(folder / "draft/federation.toml")


@pytest.mark.sampled
@pytest.mark.parametrize("kind", TABLE_STUDIES)
@pytest.mark.parametrize("listed", [1, 2, 3, 6])
def test_table_studies_get_one_default_quorum(tmp_path, kind, listed):
    draft = create_table_draft(tmp_path, listed, TABLE_STUDIES[kind])
    for masked in (None, False):
        is_exact_and_masked = kind == "trees" and masked is None
        expected = [2, 3, 4, 5] if is_exact_and_masked else [2, 3, 3, 4]
        assert [plan(draft, sites, masked=masked).round.quorum for sites in (2, 3, 4, 5)] == expected


@pytest.mark.parametrize("listed", [1, 2, 3])
def test_exact_regression_needs_all_members(tmp_path, listed):
    draft = create_table_draft(tmp_path, listed, "--target died --no-privacy")
    regression = RegressionRequest(private=False)
    assert [plan(draft, sites, analysis=regression).round.quorum for sites in (2, 3, 4, 5)] == [2, 3, 4, 5]


@pytest.mark.parametrize("listed", [1, 2, 3])
def test_two_members_of_a_script_study_need_both(tmp_path, listed):
    assert plan(create_draft(tmp_path, listed, "--no-privacy"), sites=2).round.quorum == 2


def test_quorum_of_one_can_be_chosen(tmp_path):
    draft = create_table_draft(tmp_path, 1, "--target died")
    assert plan(draft, sites=2, changes={"round.quorum": 1}).round.quorum == 1


@pytest.mark.parametrize(
    ("sites", "quorum", "expected"), [(1, 1, [2, 3, 3, 4]), (2, 2, [2, 3, 3, 4]), (2, 1, [2] * 4), (5, 3, [2, 3, 3, 3])]
)
def test_derived_studies_fit_the_earlier_quorum(tmp_path, sites, quorum, expected):
    draft = create_table_draft(tmp_path, 1, "--target died")
    earlier = plan(draft, sites, masked=False, changes={"round.quorum": quorum})
    request = StudyRequest("next", purpose="A test", masked=False)
    form = from_study(earlier).draft
    rosters = [list_members(count) for count in (2, 3, 4, 5)]
    derived = [plan_next_study(earlier, list_members(sites), members, request) for members in rosters]
    from_form = [plan_first_study(form, "form", members, request, earlier=earlier) for members in rosters]
    assert [study.settings.round.quorum for study in derived] == expected
    assert [study.settings.round.quorum for study in from_form] == expected
