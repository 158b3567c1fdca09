"""Without noise, `start` and the short review say what an absent site reveals."""

import pytest
import torch

import fedbucket
from fedbucket.protocol.privacy.absence_cost import warn_of_exposing_absence
from tests.support.federations.connected import Federation, run_successfully
from tests.support.settings import PRIVATE
from tests.support.studies.consortium import MASKED, Consortium
from tests.support.studies.member_folders import MemberFolders

SITES = ("alder", "cedar", "elm", "fir")


@pytest.mark.parametrize(
    ("changes", "count"), [({}, 1), ({"quorum": 4}, 0), ({"rounds": 1}, 0), ({"privacy": PRIVATE}, 0)], ids=str
)
def test_only_two_exact_sums_that_may_differ_by_a_site_warn(changes, count):
    settings = Consortium(SITES).settings(**MASKED | {"quorum": 3, "privacy": {"mechanism": "none"}} | changes)
    assert len(warn_of_exposing_absence(settings)) == count


@pytest.mark.lengthy
@pytest.mark.filterwarnings("ignore::fedbucket.StudyWarning")
def test_start_and_the_review_name_the_safe_quorum(tmp_path):
    sizes = dict.fromkeys(SITES, 16)
    draft = fedbucket.new_from_model(tmp_path / "loop", torch.nn.Linear(2, 2), sizes, epsilon=None, local_epochs=1)
    (tmp_path / "grove").mkdir()
    grove = MemberFolders(tmp_path / "grove", SITES, examples=16)
    options = ["--parent", grove.bucket.url, "--purpose", "A", "--set", "round.quorum=3", "--yes"]
    assert "A quorum of 4" in run_successfully("start", draft, *options)
    assert "A quorum of 4" in run_successfully("approve", grove.file("alder"), "--show")
    stand_alone = Federation(tmp_path, edit=lambda text: text.replace("quorum = 4", "quorum = 3"))
    assert "A quorum of 4" in stand_alone.start_output
