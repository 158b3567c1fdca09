"""A decision has one state on every page, and a total of ε counts only a member's own studies."""

import time
from types import SimpleNamespace

import pytest

from fedbucket.aggregator.diagnostics.inspection import Standing
from fedbucket.protocol.privacy.guarantee import gaussian_epsilon, gaussian_mu
from fedbucket.studies.monitor.spending import sum_spending
from tests.support.studies.member_folders import PRIVACY, read_json
from tests.support.ui.visitor import COUNT, approval_form, finish, text


@pytest.mark.lengthy
def test_an_approval_of_too_few_rounds_is_refused(folders, alder):
    settings = folders.start(privacy=PRIVACY | {"epsilon": 12.0})
    review = alder.post("review")
    assert "cannot start without alder" in text(review)
    assert '<option value="budget" selected>' in review.text
    assert alder.post("approve", **approval_form(folders, settings)).status_code == 409
    assert folders.approve("alder", "--partial").exit_code == 1
    folders.step()
    status = read_json("status", "--parent", folders.bucket.url)
    assert status["waiting"]
    assert {standing["state"] for standing in status["decisions"]} == {"undecided"}


def test_an_expired_approval_has_one_state_and_the_button(folders, alder, monkeypatch):
    folders.start()
    folders.approve("alder", "--expires", "1h")
    later = time.time() + 7200
    monkeypatch.setattr(time, "time", lambda: later)
    page = text(alder.get())
    assert "Your decision: expired" in page
    assert "alder approval expired" in page
    assert "0 of 2 approved" in page
    assert "Withdraw" in page
    assert "Our decision Expired on" in text(alder.post("review"))
    assert "has withdrawn" in text(alder.post("withdraw", decider="Dr Ash"))
    assert "Withdraw " not in text(alder.get())


def test_a_refused_decline_keeps_its_reason(folders, alder):
    page = alder.post("decline", digest=folders.start().sha256, code="budget", decider=" ")
    assert page.status_code == 409
    assert '<option value="budget" selected>' in page.text


@pytest.mark.lengthy
def test_the_newest_result_is_a_study_that_has_one(folders, coordinator):
    finish(folders, study="counted", table=COUNT, rounds=1)
    folders.start("refused")
    folders.approve("alder", "--decline", "data")
    folders.step(2)
    assert "No study is open. Open grove.counted" in text(coordinator.overview())


@pytest.mark.parametrize("absence", ["started without", "withdrawn", "not on the roster"])
def test_spending_is_the_largest_total_of_any_member(folders, absence):
    settings = folders.start(table=COUNT, rounds=1, round={"quorum": 1, "deadline": "1h"})
    studies = []
    for absent in settings.roster:
        status = SimpleNamespace(waiting=False, finished="rounds", round=1, quorum=1, started_without=[], decisions=[])
        own_settings = settings
        if absence == "started without":
            status.started_without = [absent]
        elif absence == "withdrawn":
            status.decisions = [Standing(absent, "withdrawn")]
        else:
            others = tuple(entry for entry in settings.client if entry.id != absent)
            own_settings = settings.model_copy(update={"client": others})
        studies.append(SimpleNamespace(settings=own_settings, status=status))
    (spending,) = sum_spending(studies * 2)
    (total,) = spending.totals
    assert total.studies == 2
    assert total.epsilon == pytest.approx(gaussian_epsilon(2**0.5 * gaussian_mu(4, 1e-5), 1e-5))
