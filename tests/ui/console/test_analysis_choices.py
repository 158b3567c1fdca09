"""The form drops no choice in silence, and the preview states the whole analysis."""

import lxml.html
import pytest

from fedbucket.protocol.consortium.records import list_studies
from tests.support.ui.hospitals import AGE, DIED, KIDNEY, MONTHS, READMITTED, Hospitals
from tests.support.ui.study_form import MEMBERS, ODDS, SURVIVAL, check, post, propose, read_hidden
from tests.support.ui.visitor import ConsoleUser, text

PREDICTION = {"kind": "prediction", "target": DIED, "inputs": [AGE, KIDNEY]}


@pytest.fixture(scope="module")
def hospitals(tmp_path_factory):
    hospitals = Hospitals(tmp_path_factory.mktemp("choices"), MEMBERS, rows=150)
    hospitals.parent("start federation.toml --purpose Pilot --name pilot")
    return hospitals


@pytest.fixture(scope="module")
def office(hospitals):
    return ConsoleUser(hospitals.url)


@pytest.mark.parametrize(("index", "level"), [(0, "no"), (1, "yes")])
def test_a_prediction_has_the_chosen_event(hospitals, office, index, level):
    settings = propose(hospitals, office, event=f"{DIED}:{index}", **PREDICTION)
    assert settings.table.classes[1] == level


def test_a_survival_preview_has_every_term(office):
    terms = {"inputs": [AGE, KIDNEY], "logged": [AGE], "first": AGE, "second": KIDNEY, "main": KIDNEY, "horizon": "24"}
    summary, _ = text(check(office, **SURVIVAL | terms)).split("Propose it?")
    for fact in ("'log(age)'", "'log(age)' with 'kidney_disease'", "Main input: 'kidney_disease'", "Horizon: 24"):
        assert fact in summary


@pytest.mark.parametrize("has_pairs", [True, False])
def test_a_prediction_preview_names_its_pairs(office, has_pairs):
    page = check(office, event=f"{DIED}:1", settings=f"table.pairs={str(has_pairs).lower()}", **PREDICTION)
    assert page.status_code == 200
    assert ("chooses pairwise interactions" in text(page)) == has_pairs


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        (ODDS | {"inputs": [KIDNEY], "logged": [AGE]}, "'age' is no input"),
        (SURVIVAL | {"logged": [MONTHS]}, "'months' is no input"),
        (PREDICTION | {"event": f"{READMITTED}:1"}, "choose the level of 'died'"),
        (PREDICTION | {"event": f"{DIED}:1", "link": "log"}, "Link: applies only"),
        (
            {"kind": "validation", "validated": "a column", "predictions": AGE, "event": f"{DIED}:1", "time": MONTHS},
            "Horizon: is missing",
        ),
    ],
)
def test_a_choice_without_effect_is_an_error(office, fields, error):
    page = check(office, **fields)
    assert page.status_code == 422
    assert error in text(page)


def test_the_second_tab_gets_its_form_back(hospitals, office):
    first, second = (read_hidden(check(office, purpose=purpose)) for purpose in ("First", "Second"))
    assert post(office, "new/propose", first).status_code == 200
    studies = list_studies(hospitals.store, "cardio")
    page = post(office, "new/propose", second)
    assert page.status_code == 409
    assert "another study has taken the name cardio.count" in text(page)
    assert lxml.html.fromstring(page.text).get_element_by_id("purpose").value == "Second"
    assert list_studies(hospitals.store, "cardio") == studies
