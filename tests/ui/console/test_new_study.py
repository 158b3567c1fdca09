"""The coordinator proposes any table study in a form, which uses the same code as `start`."""

import html
import io
import json
import re
from types import SimpleNamespace

import lxml.html
import pytest
import tomlkit
from flask import Flask
from werkzeug.datastructures import MultiDict

from fedbucket.protocol.consortium.records import list_studies, read_members
from fedbucket.protocol.public import read_settings
from fedbucket.ui.console.new_study import _keep_earlier_sizes
from tests.support.studies.member_folders import TABLE, MemberFolders, run
from tests.support.ui.hospitals import AGE, DIED, DRAFT, KIDNEY, MONTHS, READMITTED, Hospitals
from tests.support.ui.study_form import MEMBERS, ODDS, SURVIVAL, check, post, propose, read_hidden
from tests.support.ui.visitor import ConsoleUser, text

pytestmark = pytest.mark.lengthy

SCORE = {"kind": "validation", "validated": "a score", "event": f"{READMITTED}:1"}


@pytest.fixture(scope="module")
def hospitals(tmp_path_factory):
    hospitals = Hospitals(tmp_path_factory.mktemp("form"), MEMBERS, rows=150)
    hospitals.parent("start federation.toml --purpose Pilot --name pilot")
    return hospitals


@pytest.fixture(scope="module")
def coordinator(hospitals):
    return ConsoleUser(hospitals.url)


def test_only_the_previewed_study_is_published_once(hospitals, coordinator):
    before = list_studies(hospitals.store, "cardio")
    hidden = read_hidden(check(coordinator, new_name="once"))
    assert post(coordinator, "new/propose", hidden.to_dict(flat=False) | {"purpose": "Other"}).status_code == 409
    assert list_studies(hospitals.store, "cardio") == before
    assert [post(coordinator, "new/propose", hidden).status_code for _ in range(2)] == [200, 200]
    assert list_studies(hospitals.store, "cardio") == sorted([*before, "cardio.once"])


@pytest.mark.parametrize("file", ["federation.toml", "cardio.invitation.json"])
def test_an_uploaded_file_gives_the_study_that_the_command_proposes(hospitals, coordinator, file):
    name = file.partition(".")[0]
    form = post(coordinator, "new", {"upload": (io.BytesIO((hospitals.root / "parent" / file).read_bytes()), file)})
    fields = {
        "draft": read_hidden(form)["draft"],
        "kind": "baseline",
        "described": [AGE, DIED, KIDNEY, MONTHS, READMITTED],
        "by": KIDNEY,
    }
    from_form = propose(hospitals, coordinator, new_name=name, **fields)
    # The form names no outcome for a baseline table, so it keeps the rows that lack one.
    options = "--statistics --by kidney_disease --set table.outcome_required=false"
    hospitals.parent(f"start federation.toml --purpose Why? --name {name}-2 {options}")
    from_command = read_settings(hospitals.store, f"cardio.{name}-2")
    assert from_form.model_dump(exclude={"name"}) == from_command.model_dump(exclude={"name"})


@pytest.mark.parametrize("content", [b"", b"\xff\x00", b"{}", b"name = 1", DRAFT.partition("[table]")[0].encode()])
def test_error_names_an_invalid_upload(coordinator, content):
    page = post(coordinator, "new", {"upload": (io.BytesIO(content), "notes.txt")})
    assert page.status_code == 422
    assert "Invitation or draft: notes.txt" in text(page)


def test_each_kind_gets_its_fields_and_its_epsilon(hospitals, coordinator):
    """The suggested ε is 0.5 for a count, 1 for a baseline table and 2 for a validation."""
    at_least_65 = {"column": [AGE, ""], "condition": [">=", "="], "value": ["65", ""]}  # the second row is blank
    count = propose(hospitals, coordinator, per_site="yes", **at_least_65)
    assert count.table.model == "counts"
    assert count.guarantee.epsilon == 0.5
    assert count.secure_aggregation is None  # it would hide the per-site counts
    assert count.table.include["age"].at_least == 65
    baseline = propose(hospitals, coordinator, kind="baseline", described=[AGE, KIDNEY])
    assert list(baseline.table.columns) == ["age", "kidney_disease"]
    assert baseline.guarantee.epsilon == 1
    assert count.table.outcome is None
    assert baseline.table.outcome is None
    odds = propose(hospitals, coordinator, **ODDS | {"event": f"{DIED}:0", "main": KIDNEY, "site_effects": "yes"}).table
    assert odds.target == "died"
    assert odds.positive_class == "no"
    assert list(odds.features) == ["age", "kidney_disease"]
    assert odds.glm.main_input == "kidney_disease"
    assert sorted(odds.glm.site_effects) == MEMBERS
    curves = propose(hospitals, coordinator, **SURVIVAL, privacy="other", epsilon="3")
    assert curves.table.survival.grid == (12, 24)
    assert list(curves.table.features) == ["kidney_disease"]  # months is ticked too, but it is the follow-up time
    assert curves.guarantee.epsilon == 3
    assert curves.secure_aggregation is not None
    model = propose(hospitals, coordinator, kind="prediction", target=DIED, inputs=[AGE, READMITTED], source="pilot")
    assert model.table.target == "died"
    assert list(model.table.features) == ["age", "readmitted"]
    score = propose(hospitals, coordinator, **SCORE, score='link = "logit"\ncoefficients = { age = 0.01 }')
    assert score.table.validation.score.coefficients == {"age": 0.01}
    assert score.guarantee.epsilon == 2


def test_form_restores_the_criteria_of_an_earlier_study(hospitals, coordinator):
    criteria = {"column": [KIDNEY, AGE], "condition": ["in", "<"], "value": ["no, yes", "90"]}
    earlier = propose(hospitals, coordinator, **SURVIVAL, **criteria, new_name="narrow")
    form = check(coordinator, source="narrow", copy_criteria="yes").text
    values = [html.unescape(value) for value in re.findall(r'name="value" value="([^"]*)"', form)]
    indices = {name: str(index) for index, name in enumerate(earlier.table.columns)}
    resubmitted = {"column": [indices[name] for name in earlier.table.include], "value": values}
    resubmitted["condition"] = ["in" if name == "kidney_disease" else "<" for name in earlier.table.include]
    fields = {"kind": "baseline", "described": list(indices.values()), "source": "narrow"}
    assert propose(hospitals, coordinator, **fields, **resubmitted).table.include == earlier.table.include


def test_preview_shows_the_forecast_and_the_review(coordinator):
    page = text(check(coordinator, **ODDS, event_rate="2", site_effects="yes"))
    assert re.search(r"Intervals are likely to be withheld.* 2 %", page)
    assert page.count("likely to be withheld") == 1
    assert "Site effects make each site's size" in page
    assert "Leaves us Sums with noise" in page


def test_regression_adjusts_for_site_despite_much_noise(coordinator):
    form = coordinator.browser.get(f"{coordinator.guard.prefix}/new?source=pilot").text
    assert re.search(r'name="site_effects"[^>]*value="auto"[^>]*checked', form)
    noisy = text(check(coordinator, **ODDS, event_rate="2", site_effects="auto"))
    assert "Site effects make each site's size" in noisy
    assert "likely to be withheld" in noisy
    assert "reveals each site's size" in text(check(coordinator, **ODDS, privacy="none", site_effects="auto"))
    assert "own estimate" in text(check(coordinator, **ODDS, main=KIDNEY, privacy="none", per_site="yes"))


def test_weaker_protection_than_the_source_must_be_accepted(coordinator):
    preview = check(coordinator, privacy="none", new_name="exact")
    assert "This study has no differential privacy" in text(preview)
    assert "weaker protection" in text(post(coordinator, "new/propose", read_hidden(preview)))


@pytest.mark.parametrize(
    ("fields", "problem"),
    [
        ({"purpose": " "}, "Purpose: is missing"),
        ({"new_name": "A b"}, "Name: expected lower-case"),
        ({"new_name": "pilot"}, "Name: cardio.pilot exists already"),
        ({"included": []}, "Members: tick at least one"),
        ({"table": "births"}, "Table: 'births' is not offered by basel, genoa and lyon"),
        ({"column": AGE, "condition": ">=", "value": "old"}, "Include only rows where: .*expected a number"),
        ({"column": "", "condition": ">=", "value": "65"}, "Include only rows where: give each"),
        ({"privacy": "other", "epsilon": "nan"}, "ε: expected a number such as"),
        ({"privacy": "other", "epsilon": "0"}, "ε: expected a number above 0"),
        ({"settings": "privacy.epsilon=3"}, "Other settings: privacy.epsilon has a field"),
        ({"settings": "study.table=x"}, "study.table: cannot be set"),
        (ODDS | {"inputs": [READMITTED]}, "Inputs: tick at least one"),  # the outcome cannot be an input
        (ODDS | {"main": MONTHS}, "Main input: tick 'months'"),
        (SURVIVAL | {"grid": ""}, "Estimate at: is missing"),
        (SURVIVAL | {"grid": "24 12"}, "Estimate at: "),
        ({"kind": "prediction", "target": DIED, "inputs": [AGE], "method": "trees"}, r"Model: trees .*\(see Privacy\)"),
        (SCORE | {"score": "link ="}, "Published score: expected TOML"),
        (SCORE | {"score": 'link = "logit"\ncoefficients = { weight = 1 }'}, "Published score: .*got 'weight'"),
        ({"kind": "validation", "validated": "cardio.pilot"}, "has not finished"),
    ],
)
def test_error_names_the_field_instead_of_a_flag(coordinator, fields, problem):
    page = check(coordinator, **fields)
    alert_element = re.search(r'role="alert">(?P<message>.*?)</p>', page.text, re.DOTALL)
    alert = html.unescape(alert_element["message"])
    assert page.status_code == 422
    assert "Check the study" in page.text
    assert re.search(problem, alert)
    assert "--" not in alert


def read_form(page):
    """Return the fields that a browser would post from the form of a new study."""
    form = next(form for form in lxml.html.fromstring(page.text).forms if "purpose" in form.inputs)
    return MultiDict(form.form_values()).to_dict(flat=False)


TERMS = {"inputs": ["kidney_disease", "log(age)"], "interactions": [["log(age)", "kidney_disease"]], "version": 2}
ANALYSES = {
    "logistic": {"glm": TERMS | {"family": "binomial", "main_input": "log(age)", "site_effects": ["c0"], "ridge": 2.0}},
    "cox": {
        "survival": TERMS
        | {"time": "months", "event": "yes", "grid": [12.3456789], "group": "kidney_disease", "ties": "breslow"}
    },
    "poisson": {"glm": TERMS | {"family": "poisson", "robust": True}},
}


@pytest.mark.parametrize("name", ANALYSES)
def test_the_form_keeps_the_whole_of_an_uploaded_draft(hospitals, coordinator, name):
    draft = tomlkit.parse(DRAFT).unwrap() | {"rounds": 13, "privacy": {"mechanism": "none"}}
    draft |= {"client": [{"id": "c0", "examples": 100}], "round": {"quorum": 1, "deadline": "3h"}}
    table = draft["table"]
    table.pop("holdout", None)
    (model,) = ANALYSES[name].keys()  # an analysis has one section, which is named after its model
    table |= ANALYSES[name] | {"model": model, "noun": "patient"}
    if name == "poisson":
        table |= {"task": "regression", "target": "months"}
    used = {"age", "kidney_disease", table["target"]}
    if name == "cox":
        used.add("months")
    table["columns"] = {heading: column for heading, column in table["columns"].items() if heading in used}
    table["columns"]["kidney_disease"] |= {"label": "CKD", "reference": "yes"}
    file = hospitals.root / "parent" / f"{name}.toml"
    file.write_text(tomlkit.dumps(draft))
    hospitals.parent(f"start {file.name} --purpose Why? --name {name}-2")
    form = read_form(post(coordinator, "new", {"upload": (io.BytesIO(file.read_bytes()), file.name)}))
    from_form = propose(hospitals, coordinator, **form | {"purpose": "Why?", "new_name": name})
    from_command = read_settings(hospitals.store, f"cardio.{name}-2")
    assert from_form.model_dump(exclude={"name"}) == from_command.model_dump(exclude={"name"})


def test_the_form_sets_labels_and_reference_levels(hospitals, coordinator):
    labels = {f"label-{AGE}": "Age at entry", f"unit-{AGE}": "years", f"reference-{KIDNEY}": "1"}
    columns = propose(hospitals, coordinator, **ODDS, **labels).table.columns
    assert columns["age"].label == "Age at entry"
    assert columns["age"].unit == "years"
    assert columns["kidney_disease"].reference == "yes"


def test_another_table_does_not_get_the_columns_of_this_one(hospitals, coordinator):
    for member in MEMBERS:
        data = hospitals.root / member / "wards.csv"
        data.write_text(f"age,{member}\n50,no\n")
        environment = {"XDG_STATE_HOME": str(data.parent)}
        run("offer", data.with_name("client.toml"), "--table", "wards", "--data", data, "--yes", env=environment)
    # No study has used "wards" yet, so the user must confirm with `same_columns` that the pilot's columns apply.
    assert "not of 'wards'" in text(check(coordinator, table="wards"))
    fields = {"kind": "baseline", "described": [AGE, KIDNEY], "same_columns": "yes", "new_name": "wards"}
    propose(hospitals, coordinator, table="wards", **fields)
    # Now that a study has used the table, the form takes its columns from that study.
    assert read_form(check(coordinator, table="wards"))["source"] == ["cardio.wards"]


def test_prediction_has_pairs_and_site_effects_by_default(hospitals, coordinator):
    fields = {"kind": "prediction", "target": READMITTED, "inputs": [AGE, KIDNEY]}
    default = propose(hospitals, coordinator, **fields).table
    plain = propose(hospitals, coordinator, **fields, no_pairs="yes", no_site_effects="yes").table
    assert default.pairs == "auto"
    assert default.site_effects is True
    assert plain.pairs is False
    assert plain.site_effects is False


def test_a_network_from_an_older_one_declares_all_rows(tmp_path):
    grove = MemberFolders(tmp_path, examples=320)
    roster = [{"id": entry.id, "examples": 360} for entry in grove.entries]  # the default of version 0.10.0
    earlier = grove.start(table=TABLE | {"model": "logistic", "holdout": "divided"}, client=roster)
    source = SimpleNamespace(earlier=earlier, table_label="")
    with Flask(__name__).test_request_context(method="POST"):
        sizes = _keep_earlier_sizes(source, read_members(grove.bucket, "grove"), ["alder"])
    assert sizes == {"client.alder.examples": 400}


def test_a_private_model_of_a_number_gets_its_link_from_the_limits_or_the_form(hospitals, coordinator):
    months = {"kind": "prediction", "target": MONTHS, "inputs": [AGE, KIDNEY]}
    assert propose(hospitals, coordinator, **months).table.link == "log"
    assert propose(hospitals, coordinator, **months, link="identity").table.link == "identity"

    draft = tomlkit.parse(DRAFT).unwrap()
    del draft["table"]["columns"]["months"]["range"]
    refusal = check(coordinator, **months, draft=json.dumps(draft))
    assert refusal.status_code == 422
    assert "Link: is missing" in text(refusal)
