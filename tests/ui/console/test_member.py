"""A member approves, declines or withdraws in the console, under the same rules as on the command line.

Alder uses `client run`, and birch uses a cloud function.

By default, a study has ε = 4, which takes half of a member's budget of ε = 6. The console refuses a decision with the
status 409.
"""

import re
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

from fedbucket.client.consortium.approvals import find_approval
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import Decision
from fedbucket.protocol.documents import find
from fedbucket.protocol.errors import StoreUnavailable
from fedbucket.protocol.stores.file import FileStore
from fedbucket.studies.members.member_access import read_own_decision
from tests.support.studies.member_folders import PRIVACY, MemberFolders, read_json, run
from tests.support.studies.newer_studies import NEWER_STUDY, publish_newer_study
from tests.support.ui.visitor import STUDY, ConsoleUser, approval_form, text


def decision(folders, client="alder"):
    return read_own_decision(folders.member(client), STUDY)


@pytest.mark.lengthy
@pytest.mark.parametrize("client", ["alder", "birch"])
def test_an_approval_records_the_name_and_reserves_the_budget(folders, client):
    settings = folders.start()
    visitor = ConsoleUser(folders.file(client))
    assert "1 study needs your decision" in text(visitor.overview())
    assert "The local data fit" in text(visitor.post("review"))
    assert visitor.post("approve", **approval_form(folders, settings)).status_code == 200
    approval = find_approval(folders.member(client), STUDY)
    assert approval.approver == "Dr Ash"
    assert approval.expires_at - approval.decided_at == timedelta(days=30).total_seconds()
    assert "50 % left 0 % used, 50 % reserved" in text(visitor.overview())
    assert "Shares add up, and ε values do not" in text(visitor.overview())


def test_the_fingerprint_is_only_on_its_own_page(folders, alder):
    """People must get the fingerprint from another member, instead of copying it from the approval page."""
    form = approval_form(folders, folders.start()) | {"fingerprint": "0000"}
    assert folders.fingerprint not in alder.post("review").text + alder.post("approve", **form).text
    assert folders.fingerprint.replace("-", " ") in text(alder.post("fingerprint"))


@pytest.mark.lengthy
@pytest.mark.parametrize(
    "wrong", [{"digest": "0" * 64}, {"fingerprint": ""}, {"fingerprint": "1234"}, {"decider": " "}, {"days": "0"}]
)
def test_an_approval_with_a_wrong_answer_records_nothing(folders, alder, wrong):
    assert alder.post("approve", **approval_form(folders, folders.start()) | wrong).status_code == 409
    assert decision(folders) == "undecided"
    assert folders.reservations("alder") == []


def test_partial_approval_must_confirm_the_current_rounds(tmp_path):
    folders = MemberFolders(tmp_path, budget=3.5)
    form = approval_form(folders, folders.start(round={"quorum": 1, "deadline": "1h"}))
    alder = ConsoleUser(folders.file("alder"))
    rounds = read_json("approve", folders.file("alder"), "--show")["cost"]["affordable_rounds"]
    total = read_json("status", folders.file("alder"))["rounds"]

    def question(affordable, total):
        return f"The budget pays for only {affordable} of {total} rounds. Approve those?"

    assert question(rounds, total) in text(alder.post("review"))
    assert alder.post("approve", **form, confirmed=question(rounds + 1, total)).status_code == 409
    assert alder.post("approve", **form, confirmed=question(rounds, total)).status_code == 200
    assert find_approval(folders.member("alder"), STUDY).rounds == rounds


def test_another_unit_needs_a_budget_of_its_own(folders, alder):
    form = approval_form(folders, folders.start(privacy=PRIVACY | {"adjacency": "replace-one"}))
    assert "Total ε to grant" in text(alder.post("review"))
    assert alder.post("approve", **form).status_code == 409
    assert alder.post("approve", **form, other_budget="5").status_code == 200
    assert find_approval(folders.member("alder"), STUDY).other_budget.epsilon == 5


def test_a_double_click_approves_once(folders, alder):
    form = approval_form(folders, folders.start())
    with ThreadPoolExecutor(2) as pool:
        responses = pool.map(lambda _: alder.post("approve", **form), range(2))
        assert all("grove.first is approved" in text(response) for response in responses)
    refused = alder.post("approve", **form | {"days": "60"})  # another decision is no repeat
    assert refused.status_code == 409
    assert "already decided on grove.first: approved" in text(refused)
    assert len(folders.reservations("alder")) == 1


def test_a_study_that_ended_during_the_review_is_not_approved(folders, alder):
    form = approval_form(folders, folders.start())
    alder.post("review")
    run("stop", "--parent", folders.bucket.url, "--yes")
    assert "no longer waits for approvals" in text(alder.post("approve", **form))
    assert decision(folders) == "undecided"
    assert folders.reservations("alder") == []


def test_a_refusal_reaches_the_coordinator_with_its_code(folders, alder, coordinator):
    form = approval_form(folders, folders.start())
    assert alder.post("decline", **form, code="ready").status_code == 400  # "ready" is the code for an approval
    assert alder.post("decline", **form | {"digest": ""}, code="data").status_code == 409
    assert alder.post("decline", **form, code="data").status_code == 200
    assert "alder declined (data)" in text(coordinator.get())


def test_withdrawal_works_while_the_bucket_is_unreachable(folders, alder, monkeypatch):
    alder.post("approve", **approval_form(folders, folders.start()))

    def fail_on_parent_bucket(method):
        def call(store, *arguments, **options):
            if store.url == folders.bucket.url:
                raise StoreUnavailable(f"{store.url}: no answer")
            return method(store, *arguments, **options)

        return call

    for name in ("read", "list", "stat", "create"):
        monkeypatch.setattr(FileStore, name, fail_on_parent_bucket(getattr(FileStore, name)))
    assert "can still withdraw from grove.first" in text(alder.overview())
    for page in (alder.get(), alder.post("review")):
        assert page.status_code == 503
        assert "cannot be reached" in text(page)
    assert "It cannot rejoin" in text(alder.get("withdraw"))
    assert "has not been informed yet" in text(alder.post("withdraw", decider="Dr Ash"))
    assert decision(folders) == "withdrawn"
    assert folders.reservations("alder") == []


@pytest.mark.lengthy
@pytest.mark.parametrize(("quorum", "warning"), [(2, "This ends the study for all"), (1, "If too few remain")])
def test_a_withdrawal_says_what_it_ends_and_shows_who_decided(folders, alder, quorum, warning):
    alder.post("approve", **approval_form(folders, folders.start(round={"quorum": quorum, "deadline": "1h"})))
    assert warning in text(alder.get("withdraw"))
    alder.post("withdraw", decider="Dr Elm")
    timestamp = r"[\d-]+ [\d:]+ UTC"  # such as "2026-03-01 14:05 UTC"
    for page in (alder.post("review"), alder.get("sheet")):
        assert re.search(f"Withdrawn by Dr Elm on {timestamp}.* given by Dr Ash", text(page))


def test_repeated_rows_get_a_question_and_its_consequence(folders, alder):
    """The table has 400 rows and only two yes/no columns, so many of its rows are identical."""
    folders.start()
    assert re.search(r"one person\? If so, a person with \d+ rows", text(alder.post("review")))


@pytest.mark.parametrize("client", ["alder", "birch"])
def test_a_member_can_decline_a_study_that_needs_a_newer_version(folders, client):
    digest = publish_newer_study(folders, folders.start())
    visitor = ConsoleUser(folders.file(client))
    for page in (visitor.get(study=NEWER_STUDY), visitor.post("review", study=NEWER_STUDY)):
        assert re.search("needs fedbucket 9.1.0.*Decline without upgrading", text(page))
        assert f'value="{digest}"' in page.text
    form = {"code": "declined", "decider": "Dr Ash"}
    assert visitor.post("decline", study=NEWER_STUDY, digest="0" * 64, **form).status_code == 409
    assert visitor.post("decline", study=NEWER_STUDY, digest=digest, **form).status_code == 200
    folders.sweep(client)
    assert find(folders.bucket, str(keys.Decision(NEWER_STUDY, client)), Decision).answer == "declined"
    assert "Decline without" not in text(visitor.get(study=NEWER_STUDY))
