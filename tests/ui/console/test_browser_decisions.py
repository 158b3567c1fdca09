"""Deciding in Chromium: Back and double clicks, the state and cost after a withdrawal or a stop, and a lost folder."""

import re

import pytest

from fedbucket.aggregator.next_model import read_summary
from fedbucket.protocol import keys
from fedbucket.protocol.stores import exists
from fedbucket.studies.budget.balances import list_grants
from tests.support.studies.member_folders import PRIVACY, TABLE, MemberFolders, read_json, run, text
from tests.support.ui import chromium
from tests.support.ui.hospitals import Hospitals
from tests.support.ui.person import visiting
from tests.support.ui.visitor import STUDY, list_files

pytestmark = pytest.mark.lengthy
browser = chromium.browser
PAGE = f"studies/{STUDY}"
# Posts a button's form, and then clicks the button. A double click sends these two requests, and shows the second.
DOUBLE_CLICK = """async button => {
  await fetch(button.form.action, { method: "POST", body: new URLSearchParams(new FormData(button.form)) });
  button.click();
}"""


@pytest.fixture
def folders(tmp_path):
    return MemberFolders(tmp_path, clients=("alder", "cedar", "birch"))


@pytest.fixture
def member(browser, folders):
    with visiting(browser, folders.file("alder")) as person:
        yield person


@pytest.fixture
def office(browser, folders):
    with visiting(browser, folders.bucket.url) as person:
        yield person


def click_twice(person, name):
    with person.page.expect_navigation():
        person.page.get_by_role("button", name=name, exact=True).evaluate(DOUBLE_CLICK)
    return person.read()


def start_approved(folders, **sections):
    folders.start(**sections)
    for entry in folders.entries:
        assert folders.approve(entry.id).exit_code == 0
    folders.sweep("birch")


def withdraw(person):
    person.page.get_by_label("Your name").fill("Dr Elm")
    return click_twice(person, "Withdraw")


@pytest.mark.slow
def test_an_approval_survives_a_mistake_a_double_click_and_back(folders, member):
    folders.start()
    page = member.page
    member.open(PAGE)
    member.click("Review and decide")
    review_address = page.url
    page.get_by_label("fingerprint").fill("1234-5678")
    page.locator("#approver").fill("Dr Ash")
    assert "fingerprint" in member.click("Approve")
    assert page.locator(".problem").is_visible()
    assert page.get_by_label("fingerprint").input_value() == "1234-5678"

    page.get_by_label("fingerprint").fill(folders.fingerprint)
    assert "grove.first is approved" in click_twice(member, "Approve")
    assert len(folders.reservations("alder")) == 1
    page.reload()
    assert "grove.first is approved" in member.read()

    (folders.root / "alder/rows.csv").unlink()  # a GET shows the kept findings, and reads no row
    before = list_files(folders.root)
    for _ in range(2):  # the page with the mistake, and the first review
        review = member.back()
        assert page.url == review_address
        assert "Approved by Dr Ash" in review
        assert "Data fit Yes" in review
    assert list_files(folders.root) == before


def test_a_refusal_survives_a_double_click(folders, member):
    folders.start()
    member.open(PAGE)
    member.click("Review and decide")
    member.page.get_by_text("Decline…").click()
    member.page.locator("#decliner").fill("Dr Ash")
    assert "grove.first is declined" in click_twice(member, "Confirm and decline")
    assert "Declined by Dr Ash" in member.back()


def test_a_review_that_was_never_checked_offers_its_checks(folders, member):
    folders.start()
    member.open(f"{PAGE}/review")
    member.check()
    assert "Data fit Yes" in member.click("Show the review")


@pytest.mark.slow
def test_a_withdrawn_study_shows_what_the_ledger_has(folders, member, office):
    start_approved(folders)
    folders.step(2)
    member.open(PAGE)
    planned = re.search(r"Costs (\d+) %", member.click("Show the review"))[1]
    member.open(f"{PAGE}/withdraw")
    assert "alder has withdrawn" in withdraw(member)
    folders.step(3)

    left = re.search(r"(\d+) % left", member.open())[1]
    member.open(f"{PAGE}/details")
    cost = f"{100 - int(left)} % of the budget was spent, and {left} % is left"
    assert 0 < 100 - int(left) < int(planned)
    assert cost in member.click("Show the review")
    assert cost in text(run("approve", folders.file("alder"), "--study", "first", "--show"))
    for person in (member, office):
        assert "Abandoned" in person.open()
        assert "abandoned" in person.open(f"{PAGE}/details").lower()
    assert [study["state"] for study in read_json("studies", folders.file("alder"))["studies"]] == ["abandoned"]


@pytest.mark.slow
def test_a_study_that_a_member_left_before_its_start_was_not_declined(folders, member, office):
    folders.start()
    folders.approve("alder")
    member.open(f"{PAGE}/withdraw")
    withdraw(member)
    folders.step()
    pages = [person.open(path) for person in (member, office) for path in ("", PAGE)]
    commands = [text(run(command, "--parent", folders.bucket.url)) for command in ("studies", "status")]
    for output in (*pages, *commands):
        assert not re.search(r"declined|failed|\.\.", output, re.IGNORECASE)
        assert "too few sites remained" in output.lower()
        assert not re.search(r"[.;] has not answered", output, re.IGNORECASE)


def test_a_withdrawal_that_is_not_delivered_yet_says_so(folders, member, tmp_path):
    folders.start()
    folders.approve("alder")
    folders.step()
    shared = folders.bucket.root
    shared.rename(tmp_path / "away")
    run("withdraw", folders.file("alder"), "--study", "first", "--yes")
    (tmp_path / "away").rename(shared)
    assert "withdrawn; the coordinator has not been informed yet" in member.open(PAGE)
    folders.step()
    assert "not been informed" not in member.open(PAGE)


def test_a_stop_survives_a_double_click_and_back(folders, office):
    start_approved(folders)
    folders.step(2)
    office.open(PAGE)
    office.click("Stop")
    outcome = click_twice(office, "Stop the study")
    assert "Stop of grove.first requested" in outcome
    assert ".." not in outcome
    assert "stopped" in office.back().lower()
    assert not office.page.get_by_role("button", name="Stop the study").count()
    assert read_json("status", "--parent", folders.bucket.url)["finished"] == "stopped"


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("ending", "state"), [("stop", "Stopped"), ("withdraw", "Abandoned")])
def test_a_round_that_lacks_shares_ends_at_once(browser, tmp_path, ending, state):
    clients = ["basel", "genoa", "lyon"]
    hospitals = Hospitals(tmp_path, clients, rows=150)
    hospitals.parent("start federation.toml --purpose Masked --name masked --secure-aggregation --set round.quorum=3")
    hospitals.approve("masked", *clients)
    hospitals.poll()
    hospitals.poll(*clients)
    hospitals.poll("basel")  # only basel sends its shares
    assert exists(hospitals.store, str(keys.Cohort("cardio.masked", 0)))

    with visiting(browser, hospitals.url if ending == "stop" else hospitals.file("lyon")) as person:
        assert "Round 1 of" in person.open()
        person.open(f"studies/cardio.masked/{ending}")
        if ending == "stop":
            assert "the open round was discarded" in person.click("Stop the study")
        else:
            withdraw(person)
            hospitals.parent("parent run --once", status=4)  # nothing was averaged
        assert state in person.open()
    assert not read_summary(hospitals.store, "cardio.masked", 0).averaged
    hospitals.parent("verify --study masked")


def test_a_granted_budget_takes_a_decimal_comma(folders, member):
    rows = folders.root / "alder/rows.csv"
    heading, *lines = rows.read_text().splitlines()
    rows.write_text("\n".join([f"{heading},id", *(f"{line},p{number}" for number, line in enumerate(lines))]))
    folders.start(privacy=PRIVACY | {"unit": "person", "epsilon": 0.4}, table=TABLE | {"person": "id"})
    member.open(PAGE)
    member.click("Review and decide")
    member.replace(member.page.locator("#other-budget"), "0,5")
    member.click("Continue")
    member.page.get_by_label("fingerprint").fill(folders.fingerprint)
    member.page.locator("#approver").fill("Dr Ash")
    for box in member.page.get_by_role("checkbox").all():
        box.check()
    member.click("Approve")
    assert sorted(budget.epsilon for budget in list_grants(folders.member("alder")).values()) == [0.5, folders.budget]


@pytest.mark.parametrize("has_mount_point", [False, True])
def test_a_withdrawal_waits_for_an_absent_folder(folders, member, office, has_mount_point):
    start_approved(folders)
    folders.step()
    shared = folders.root / "parent"
    unmounted = shared.rename(folders.root / "unmounted")
    if has_mount_point:
        shared.mkdir()

    assert "is missing or empty" in office.open()
    overview = member.open()
    assert "is missing or empty" in overview
    assert "No study" not in overview
    member.click("withdraw from grove.first")
    outcome = withdraw(member)
    command = text(run("withdraw", folders.file("cedar"), "--study", "first", "--yes"))
    for message in (outcome, command):
        assert "has been informed" not in message
        assert "not been informed yet" in message
    assert folders.reservations("alder") == folders.reservations("cedar") == []
    assert shared.exists() == has_mount_point
    assert not list(shared.glob("*"))

    unmounted.replace(shared)
    folders.sweep("alder")
    assert exists(folders.bucket, str(keys.Departure(STUDY, "alder")))
    member.page.reload()
    assert "has been informed" in member.read()
