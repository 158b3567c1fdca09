"""Using a finished model in Chromium: typed numbers, the horizon of a risk, uploads, and personalised figures."""

import csv
import gzip
import re

import pytest

from fedbucket.protocol.public import read_settings
from fedbucket.ui.console.pages import REQUEST_LIMIT, UPLOAD_ROWS
from tests.support.data.workbooks import write_xlsx
from tests.support.ui import chromium
from tests.support.ui.hospitals import Hospitals
from tests.support.ui.person import visiting

pytestmark = pytest.mark.lengthy
browser = chromium.browser
german_browser = chromium.german_browser
SCORING = "studies/cardio.survival/score"  # an exact Cox model of age, with curves up to 24 of the 48 months


@pytest.fixture(scope="module")
def hospitals(browser, tmp_path_factory):
    hospitals = Hospitals(tmp_path_factory.mktemp("scoring"), ["lyon"], rows=600)
    hospitals.parent("start federation.toml --purpose Pilot --name pilot")
    with visiting(browser, hospitals.url) as office:
        for name, privacy in {"survival": "No differential privacy", "private": "Another ε"}.items():
            office.open("new")
            page = office.page
            page.get_by_role("radio", name="Survival").check()
            page.get_by_label("Purpose").fill("How long do they live?")
            page.locator("#event").select_option(label="died = yes")
            page.locator("#time").select_option(label="months")
            page.get_by_label("Estimate at").fill("12, 24")
            for column in ("kidney_disease", "readmitted"):
                page.get_by_role("group", name="Inputs").get_by_label(column).uncheck()
            page.get_by_role("group", name="Inputs").get_by_label("age").check()
            page.get_by_role("radio", name=privacy).check()
            if name == "private":
                page.get_by_label("ε", exact=True).fill("5")
            page.get_by_text("Name and other settings").click()
            page.get_by_label("Name", exact=True).fill(name)
            page.get_by_label("Other settings").fill("rounds=6")
            preview = office.click("Check the study")
            assert "Propose it?" in preview, preview
            for box in page.get_by_role("checkbox").all():
                box.check()
            office.click("Propose the study")
    for name in ("pilot", "private", "survival"):
        hospitals.approve(name, "lyon")
        hospitals.finish(f"cardio.{name}")
    return hospitals


@pytest.fixture(scope="module")
def member(browser, hospitals):
    with visiting(browser, hospitals.file("lyon")) as person:
        yield person


def score_case(person, age, horizon="24"):
    """Return the page's answer or error, with the risk that its download holds."""
    person.open(SCORING)
    person.replace(person.page.get_by_label("Age"), age)
    person.replace(person.page.locator("#case-horizon"), horizon)
    person.click("Score the case")
    if not person.page.locator(".answer").count():
        return person.page.inner_text(".problem"), None
    (row,) = download(person)
    return person.page.inner_text(".answer"), float(row["risk"])


def upload(person, content, name="rows.csv", horizon="24", decimal=None, sheets=""):
    person.open(SCORING)
    person.page.get_by_label("Table").set_input_files({"name": name, "mimeType": "", "buffer": content})
    person.replace(person.page.locator("#table-horizon"), horizon)
    person.page.get_by_label("Sheets").fill(sheets)
    if decimal:
        person.page.get_by_label("Decimal mark").select_option(label=decimal)
    return person.click("Score the file")


def download(person):
    with person.page.expect_download() as started:
        person.page.get_by_role("link", name="Download").click()
    return list(csv.DictReader(started.value.path().read_text().splitlines()))


@pytest.mark.slow
def test_a_case_takes_both_decimal_marks(member):
    _, risk = score_case(member, "22.5", "12.5")
    assert score_case(member, "22,5", "12,5")[1] == risk
    assert score_case(member, "22", "12.5")[1] != risk
    error, _ = score_case(member, "22,500")
    assert error.startswith("Age: 22,500 can be read in two ways")
    assert member.page.get_by_label("Age").input_value() == "22,500"


@pytest.mark.slow
def test_a_german_browser_reads_typed_numbers_alike(member, german_browser, hospitals):
    _, risk = score_case(member, "22.5", "12.5")
    with visiting(german_browser, hospitals.file("lyon"), locale="de-DE") as person:
        assert score_case(person, "22,5", "12,5")[1] == risk
        assert score_case(person, "22.5", "12.5")[1] == risk
        for age in ("22,500", "22.500"):  # here, the point separates thousands
            assert "can be read in two ways" in score_case(person, age)[0]
    with visiting(german_browser, hospitals.url, locale="de-DE") as office:
        office.open("studies/cardio.pilot/derive")
        office.page.get_by_label("Name", exact=True).fill("halb")
        office.replace(office.page.get_by_label("Privacy loss ε"), "0,5")
        office.click("Show the changes")
        office.click("Propose the study")
    assert read_settings(hospitals.store, "cardio.halb").guarantee.epsilon == 0.5


def test_a_patients_values_stay_out_of_the_address_and_the_history(member):
    score_case(member, "61.25")
    assert member.page.url == f"{member.home}{SCORING}"
    member.click("Study cardio.survival")
    assert "61.25" not in member.back()
    assert member.page.get_by_label("Age").input_value() == ""
    response = member.page.reload()
    assert response.request.method == "GET"
    assert response.headers["cache-control"] == "no-store"


@pytest.mark.slow
def test_a_risk_names_its_horizon_on_the_page_and_in_the_download(member):
    risks = []
    for horizon in ("12", "24"):
        answer, risk = score_case(member, "70", horizon)
        assert answer.startswith(f"By months = {horizon},")
        assert f"Risk of died = yes by months = {horizon}" in upload(member, b"age\n70\n", horizon=horizon)
        (row,) = download(member)
        assert (float(row["risk"]), row["horizon_months"]) == (risk, horizon)
        risks.append(risk)
    assert risks[0] < risks[1]


def test_a_report_says_up_to_when_it_counts_events(member, hospitals):
    rows = csv.DictReader((hospitals.root / "lyon/rows.csv").read_text().splitlines())
    deaths = sum(row["died"] == "yes" for row in rows)
    assert f"{deaths} had died = yes." in member.open("studies/cardio.survival")  # an exact fit counts all follow-up
    assert "had died = yes by months = 24." in member.open("studies/cardio.private")


@pytest.mark.slow
def test_an_upload_can_state_its_decimal_mark(member):
    _, risk = score_case(member, "61.25")
    ambiguous = b"id;age\n1;61,250\n2;70,125\n"
    refusal = upload(member, ambiguous)
    assert "Choose its “Decimal mark”" in refusal
    assert "client.toml" not in member.page.inner_text(".problem")
    upload(member, ambiguous, decimal="Comma")
    assert float(download(member)[0]["risk"]) == risk

    page = upload(member, b"Export of May\n\nid;age\n1;61,25\n2;70,5\n")
    assert "The file was read with" in page
    assert not re.search(r"\[file|title_lines", page)
    member.errors.clear()  # the browser has logged the refusal's status
    member.check()


def test_an_upload_can_name_its_sheets(member, tmp_path):
    def hide_old(book):
        book["Old"].sheet_state = "hidden"

    header = ["id", "age"]
    sheets = {"May": [header, [1, 50], [2, 60]], "June": [header, [3, 70]], "Old": [header, [4, 80]]}
    workbook = write_xlsx(tmp_path / "rows.xlsx", hide_old, **sheets).read_bytes()
    upload(member, workbook, "rows.xlsx")
    refusal = member.page.inner_text(".problem")
    assert "the sheets 'May' and 'June' have the columns. Name each sheet to read: under “Sheets”" in refusal
    assert "client.toml" not in refusal

    page = upload(member, workbook, "rows.xlsx", sheets="May / June")
    assert "not read: 'Old' (hidden)" in page
    risks = download(member)
    upload(member, b"age\n50\n60\n70\n")
    assert download(member) == risks
    member.errors.clear()  # the browser has logged the refusal's status


@pytest.mark.slow
def test_too_many_rows_or_bytes_are_refused_on_the_consoles_page(member, tmp_path):
    limit = "The console takes up to 20 MB and 100,000 rows. fedbucket predict scores a file of any size."
    assert "up to 20 MB and 100,000 rows" in member.open(SCORING)
    assert f"Scored {UPLOAD_ROWS} rows" in upload(member, b"age\n" + b"70\n" * UPLOAD_ROWS)
    assert limit in upload(member, b"age\n" + b"70\n" * (UPLOAD_ROWS + 1))
    # The archive is damaged at its end, so only a refusal that comes early does not notice that.
    archive = gzip.compress(b"age\n" + b"70.123456\n" * 5_000_000, compresslevel=1)
    assert limit in upload(member, archive[:-100], "rows.csv.gz")

    page = member.page
    member.open(SCORING)
    (tmp_path / "large.csv").write_bytes(bytes(REQUEST_LIMIT))
    page.get_by_label("Table").set_input_files(tmp_path / "large.csv")
    assert limit in page.get_by_role("alert").inner_text()
    page.get_by_label("Table").evaluate("input => input.setCustomValidity('')")  # as in a browser without scripts
    assert limit in member.click("Score the file")
    assert page.get_by_role("link", name="Study cardio.survival").is_visible()


def test_a_personalised_models_figures_can_be_seen_again(member):
    member.open("studies/cardio.pilot/personalize")
    figures = member.click("Personalise the model")
    assert member.page.get_by_role("table").is_visible()
    member.click("Score with this model")
    assert member.back() == figures
    assert member.open("studies/cardio.pilot/personalize") == figures


def test_a_comparison_lists_only_settings_that_differ(member):
    member.open("compare?study=cardio.pilot&study=cardio.private")
    member.page.get_by_text("Settings that differ").click()
    rows = member.page.get_by_role("region", name="settings that differ").locator("tbody tr").all()
    settings = {row.locator("th").inner_text(): row.locator("td").all_inner_texts() for row in rows}
    assert "privacy.epsilon" in settings
    assert all(first != second for first, second in settings.values()), settings
