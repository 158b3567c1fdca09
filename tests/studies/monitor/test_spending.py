"""The coordinator's view of what studies have spent."""

import pytest

from fedbucket.studies.monitor.overview import read_details
from fedbucket.studies.monitor.spending import sum_spending
from tests.support.studies.member_folders import MemberFolders, run


@pytest.mark.lengthy
@pytest.mark.parametrize(("approvers", "expected"), [(("alder", "birch"), [("grove.first",)]), ((), [])])
def test_stopped_study_without_dp_is_listed_if_it_had_started(tmp_path, approvers, expected):
    grove = MemberFolders(tmp_path)
    grove.start(privacy={"mechanism": "none"})
    for member in approvers:
        grove.approve(member)
        grove.sweep(member)
    grove.step()
    run("stop", grove.bucket.url, "--study", "grove.first", "--yes")
    grove.step()
    details = read_details(grove.bucket, "grove.first", client=None)
    assert details.status.finished == "stopped"
    assert details.status.round <= 1
    # Each table that was used has one entry, which names its studies without DP.
    assert [table.without_dp for table in sum_spending([details])] == expected
