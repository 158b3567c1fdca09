"""The coordinator's forms in Chromium. Each test proposes the earlier study that it needs, and none runs it."""

import re

import pytest

from fedbucket.protocol.consortium.records import list_studies
from fedbucket.protocol.public import read_settings
from tests.support.ui import chromium
from tests.support.ui.hospitals import Hospitals
from tests.support.ui.person import visiting

pytestmark = pytest.mark.lengthy
browser = chromium.browser


@pytest.fixture(scope="module")
def hospitals(tmp_path_factory):
    hospitals = Hospitals(tmp_path_factory.mktemp("forms"), ["basel", "genoa", "lyon"], rows=150)
    hospitals.parent("start federation.toml --purpose Pilot --name pilot")
    return hospitals


@pytest.fixture(scope="module")
def office(browser, hospitals):
    with visiting(browser, hospitals.url) as person:
        yield person


def begin(office, kind, source="pilot", **choices):
    """Open the form for a new study, and choose its kind and the labels of some lists, by their ids."""
    office.open(f"new?source={source}")
    office.page.get_by_role("radio", name=re.compile(f"^{kind}")).check()
    office.page.get_by_label("Purpose").fill("Why?")
    for field, label in choices.items():
        office.page.locator(f"#{field}").select_option(label=label)


def propose(office, hospitals):
    """Propose the study of the open preview, and return its settings."""
    for box in office.page.get_by_role("checkbox").all():
        box.check()
    office.click("Propose the study")
    return read_settings(hospitals.store, office.page.inner_text("h1").removesuffix(" is proposed"))


@pytest.mark.slow
def test_every_number_of_a_new_study_takes_a_decimal_comma(office, hospitals):
    page = office.page
    begin(office, "Survival", event="died = yes", time="months")
    page.get_by_label("Column 1").select_option(label="age")
    page.get_by_label("Condition 1").select_option("<")
    office.replace(page.get_by_label("Value 1"), "80,5")
    office.replace(page.get_by_label("Estimate at"), "0,5; 12; 24,5")
    office.replace(page.get_by_label("Expected share"), "12,5")
    page.get_by_role("radio", name="Another ε").check()
    office.replace(page.get_by_label("ε", exact=True), "1,105")
    assert "ε: 1,105 can be read in two ways: type 1105, or 1,1050" in office.click("Check the study")

    office.replace(page.get_by_label("ε", exact=True), "0,5")
    page.get_by_text("Name and other settings").click()
    page.get_by_label("Other settings").fill("privacy.delta=0,000002")
    assert "if 12 % have the outcome" in office.click("Check the study")
    settings = propose(office, hospitals)
    assert settings.guarantee.epsilon == 0.5
    assert settings.guarantee.delta == 2e-6
    assert settings.table.survival.grid == (0.5, 12, 24.5)
    assert settings.table.include["age"].below == 80.5


@pytest.mark.slow
def test_an_exact_baseline_table_lends_its_outcomes_but_not_its_criteria(office, hospitals):
    page = office.page
    begin(office, "Baseline table")
    page.get_by_label("Column 1").select_option(label="age")
    page.get_by_label("Condition 1").select_option("<")
    page.get_by_label("Value 1").fill("65")
    page.get_by_role("radio", name="No differential privacy").check()
    office.click("Check the study")
    baseline = propose(office, hospitals)
    assert baseline.table.columns["died"].levels == ("no", "yes", "")

    begin(office, "Odds ratios", source=baseline.name, event="died = no")
    assert page.get_by_label("Value 1").input_value() == ""
    preview = office.click("Check the study")
    assert "Event: 'died' = 'no'" in preview
    assert "rows where" not in preview
    office.back()
    office.click("Copy its criteria")
    assert "Only rows where age < 65" in office.click("Check the study")
    odds = propose(office, hospitals).table
    assert odds.columns["died"].levels == ("no", "yes")
    assert odds.positive_class == "no"
    assert odds.outcome_required


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(("link", "sentence"), [("Log", "Log link: effects multiply"), ("Identity", "Identity link")])
def test_the_preview_and_the_review_state_the_link(browser, office, hospitals, link, sentence):
    begin(office, "Prediction", target="months")
    office.page.get_by_label("Link", exact=True).select_option(link.lower())
    assert sentence in office.click("Check the study")
    settings = propose(office, hospitals)
    assert settings.table.has_log_link == (link == "Log")
    with visiting(browser, hospitals.file("lyon")) as member:
        member.open(f"studies/{settings.name}")
        assert sentence in member.click("Review and decide")


def test_a_hidden_field_does_not_block_the_form(office):
    page = office.page
    begin(office, "Survival")
    page.get_by_label("Expected share").fill("250")
    page.get_by_label("Horizon").fill("-1")
    page.get_by_role("radio", name="Another ε").check()
    page.get_by_label("ε", exact=True).fill("-1")
    page.get_by_role("radio", name="Differential privacy, as suggested").check()
    page.get_by_role("radio", name="Count").check()
    assert "Propose it?" in office.click("Check the study")


def test_back_returns_to_the_filled_form_and_proposes_nothing_twice(office, hospitals):
    page = office.page
    begin(office, "Odds ratios", event="readmitted = yes")
    page.get_by_role("group", name="Inputs").get_by_label("months").uncheck()
    office.click("Check the study")
    propose(office, hospitals)
    proposed = list_studies(hospitals.store, "cardio")
    page.reload()
    for _ in range(2):  # the preview's address, and the form's
        office.back()
        assert page.get_by_label("Purpose").input_value() == "Why?"
        assert page.get_by_role("radio", name="Odds ratios").is_checked()
        assert not page.get_by_role("group", name="Inputs").get_by_label("months").is_checked()
    assert list_studies(hospitals.store, "cardio") == proposed


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize(
    ("kind", "choices"),
    [
        ("Prediction", {}),
        ("Odds ratios", {"event": "readmitted = yes", "main": "age"}),
        ("Survival", {"event": "died = yes", "time": "months"}),
    ],
)
def test_a_derived_study_drops_an_input(office, hospitals, kind, choices):
    page = office.page
    begin(office, kind, **choices)
    if kind == "Survival":
        page.get_by_label("Estimate at").fill("12, 24")
    office.click("Check the study")
    earlier = propose(office, hospitals)

    office.open(f"studies/{earlier.name}/derive")
    page.get_by_label("Name", exact=True).fill(f"{earlier.name.partition('.')[2]}-ageless")
    office.replace(page.get_by_label("Privacy loss ε"), "0,5")
    page.get_by_role("group", name="Inputs").get_by_label("age").uncheck()
    page.get_by_label("Fitting rounds").fill("9")
    office.click("Show the changes")
    office.back()
    assert not page.get_by_role("group", name="Inputs").get_by_label("age").is_checked()
    office.click("Show the changes")
    derived = propose(office, hospitals)
    assert derived.guarantee.epsilon == 0.5
    assert set(derived.table.features) == set(earlier.table.features) - {"age"}
    assert derived.rounds == 9


def test_a_study_with_fixed_rounds_offers_none_to_derive(office, hospitals):
    hospitals.parent("start federation.toml --purpose 'How many?' --name eligible --statistics --counts")
    form = office.open("studies/cardio.eligible/derive")
    assert "Privacy loss ε" in form
    assert "Fitting rounds" not in form
