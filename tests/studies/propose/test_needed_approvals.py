"""How many members must approve a study, and how many absences a derived study allows."""

import pytest

from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.privacy.absence_cost import describe_needed_approvals
from fedbucket.protocol.public import read_settings
from fedbucket.studies.propose.needed_approvals import choose_approvals
from fedbucket.studies.propose.quorum_choice import choose_quorum, list_derived_quorums
from fedbucket.studies.propose.study_request import StudyRequest
from tests.support.studies.consortium import MASKED, Consortium
from tests.support.studies.parties import Parties

NO_PRIVACY = {"mechanism": "none"}


def make_consortium(members):
    return Consortium([f"site-{number:02}" for number in range(members)])


@pytest.mark.parametrize(
    ("members", "quorum", "needed"), [(3, 3, 3), (9, 8, 9), (10, 8, 9), (15, 12, 14), (20, 16, 18)]
)
def test_the_default_is_the_quorum_and_half_of_the_absences(members, quorum, needed):
    consortium = make_consortium(members)
    drafted = consortium.settings(quorum=quorum, **MASKED)
    settings = choose_approvals(drafted, consortium.bucket)
    assert settings.needed_to_start == needed
    assert (settings.sha256 == drafted.sha256) == (needed == members)
    assert (b"approvals" in settings.published) == (needed < members)


def test_other_studies_keep_their_rule():
    consortium = make_consortium(10)
    exact = consortium.settings(quorum=8, privacy=NO_PRIVACY, **MASKED)
    unmasked = consortium.settings(quorum=6)
    demanded = consortium.settings(quorum=8, terms={"approvals": "all"}, **MASKED)
    needed = [choose_approvals(settings, consortium.bucket).needed_to_start for settings in (exact, unmasked, demanded)]
    assert needed == [10, 6, 10]
    assert describe_needed_approvals(unmasked).startswith("6 of the 10 members must approve")


def test_a_proposed_study_keeps_needing_all():
    consortium = make_consortium(10)
    proposed = consortium.start(quorum=8, **MASKED)
    assert choose_approvals(proposed, consortium.bucket).sha256 == proposed.sha256


@pytest.mark.parametrize(
    ("approvals", "sections"), [(7, MASKED), (11, MASKED), (9, {}), (9, MASKED | {"privacy": NO_PRIVACY})]
)
def test_an_unsafe_number_is_refused(approvals, sections):
    with pytest.raises(SettingsError, match=r"study\.approvals"):
        make_consortium(10).settings(quorum=8, terms={"approvals": approvals}, **sections)


@pytest.mark.lengthy
def test_derived_studies_keep_their_share_of_absences_and_a_demand_for_all(tmp_path):
    parties = Parties(tmp_path)
    parties.invite()
    parties.admit(*(f"site-{number:02}" for number in range(20)))

    def start(name, options):
        parties.parent(f"start {options} --name {name} --purpose Test --yes")
        settings = read_settings(parties.store, f"cardio.{name}")
        return len(settings.client), settings.round.quorum, settings.needed_to_start

    without = " ".join(f"--without site-0{number}" for number in range(4))
    assert start("first", "federation.toml --set round.quorum=16") == (20, 16, 18)
    assert start("fewer", f"--from first {without}") == (16, 13, 15)
    assert start("strict", "--from first --set study.approvals=all") == (20, 16, 20)
    assert start("next", f"--from strict {without}") == (16, 13, 16)


@pytest.mark.parametrize(
    ("members", "quorum", "sections", "new_members", "new_quorum"),
    [
        (12, 10, MASKED, 11, 9),  # the default, as in a new draft
        (17, 14, MASKED, 15, 12),
        (12, 11, MASKED, 11, 10),  # a chosen quorum keeps its share
        (10, 8, MASKED, 12, 9),  # the default of 10 would raise the ε if secure aggregation fails
        (12, 10, MASKED | {"privacy": NO_PRIVACY}, 11, 11),  # a repeated round would reveal an update
        (12, 7, {}, 9, 5),  # the default, a majority
        (12, 8, {}, 9, 8),
    ],
)
def test_a_derived_quorum_suits_the_new_members(members, quorum, sections, new_members, new_quorum):
    earlier = make_consortium(members).settings(quorum=quorum, **sections)
    content = make_consortium(new_members).settings(quorum=new_members, **sections).model_dump(exclude_none=True)
    quorums = list_derived_quorums(content, "derived", earlier, StudyRequest(), None)
    plan = choose_quorum(content, "derived", quorums, masked=bool(sections))
    assert plan.settings.round.quorum == new_quorum
