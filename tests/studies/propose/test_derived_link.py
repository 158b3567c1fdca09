"""A private model of a number that is derived without rows gets its link from the target's limits."""

import pytest

from fedbucket.protocol.consortium.records import MemberEntry, Members
from fedbucket.protocol.errors import SettingsError
from fedbucket.studies.propose.study_plan import StudyRequest, plan_first_study

PRIVATE = {"mechanism": "ornstein-uhlenbeck", "unit": "example", "epsilon": 4.0, "delta": 1e-5, "clip_norm": 1.0}
EXACT = {"mechanism": "none"}


def plan_link(changes, cost=None, privacy=PRIVATE, **table):
    columns = {"age": {"kind": "numeric"}, "cost": {"kind": "numeric", **(cost or {})}}
    table = {"version": 2, "task": "regression", "target": "age", "model": "additive", "columns": columns} | table
    draft = {"name": "costs", "rounds": 10, "round": {"deadline": "2h"}, "privacy": privacy, "table": table}
    entries = [MemberEntry(id=f"site-{n}", signing_key=f"ed25519:{n:064}", examples=1000) for n in range(2)]
    members = Members(consortium="net", id="1" * 64, members=tuple(entries))
    plan = plan_first_study(draft, "the draft", members, StudyRequest(purpose="Try", changes=changes))
    return plan.settings.table.link


@pytest.mark.parametrize(
    ("cost", "link"),
    [
        ({"plausible": [0, 9000]}, "log"),
        ({"range": [10, 9000]}, "log"),
        ({"range": [-900, 9000], "plausible": [0, 9000]}, "log"),
        ({"plausible": [-50, 50]}, "identity"),
    ],
)
def test_a_new_target_gets_the_link_of_its_limits(cost, link):
    assert plan_link({"table.target": "cost"}, cost) == link


@pytest.mark.parametrize("cost", [{}, {"plausible": [-100, 9000]}])
def test_limits_that_leave_the_link_open_need_a_choice(cost):
    with pytest.raises(SettingsError, match=r"table\.link: is missing"):
        plan_link({"table.target": "cost"}, cost)
    assert plan_link({"table.target": "cost", "table.link": "identity"}, cost) == "identity"


def test_a_private_draft_keeps_the_link_of_its_own_target():
    assert plan_link({}, never_negative=True) == "identity"


def test_an_exact_study_needs_no_link():
    assert plan_link({"table.target": "cost"}, privacy=EXACT) == "identity"


def test_an_exact_draft_of_an_amount_gets_the_log_link_with_privacy():
    assert plan_link({"privacy": PRIVATE}, privacy=EXACT, never_negative=True) == "log"
