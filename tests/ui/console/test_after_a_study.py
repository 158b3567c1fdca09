"""What the pages and commands say of studies that have ended: their models, their files, and outages."""

import io
from contextlib import contextmanager
from types import SimpleNamespace

import lxml.html
import pytest

from fedbucket.protocol.public import read_settings
from fedbucket.reports.render.svg_files import list_files
from fedbucket.reports.runs.lookup import read_recorded_run
from fedbucket.ui.console.case import present_case
from tests.support.ui.hospitals import AGE, DIED, MONTHS, READMITTED, Hospitals
from tests.support.ui.study_form import propose
from tests.support.ui.visitor import ConsoleUser, text

pytestmark = pytest.mark.lengthy
ODDS = "cardio.odds"


@pytest.fixture(scope="module")
def hospitals(tmp_path_factory):
    """One site with an exact regression, an exact Cox model and a stopped prediction. "age" has no agreed range."""
    hospitals = Hospitals(tmp_path_factory.mktemp("ended"), ["lyon"], rows=300)
    draft = hospitals.root / "parent/federation.toml"
    draft.write_text(draft.read_text().replace("range = [18, 100], centre = 70, scale = 12, ", ""))
    hospitals.parent("start federation.toml --purpose Pilot --name pilot")
    office = ConsoleUser(hospitals.url)
    exact = {"included": ["lyon"], "privacy": "none", "inputs": [AGE], "settings": "rounds=5"}
    adults = {"column": AGE, "condition": ">=", "value": "18"}
    propose(hospitals, office, kind="odds", event=f"{READMITTED}:1", **exact, **adults)
    propose(hospitals, office, kind="survival", event=f"{DIED}:1", time=MONTHS, grid="12, 24", horizon="12", **exact)
    for name in ("odds", "survival"):
        hospitals.approve(name, "lyon")
    hospitals.finish("cardio.survival")
    hospitals.approve("pilot", "lyon")
    while not list((hospitals.root / "bucket/cardio/public/pilot/models").glob("000006*")):
        hospitals.poll("lyon")
    hospitals.parent("stop --study pilot --yes")
    hospitals.poll("lyon")
    hospitals.poll("lyon")
    return hospitals


@pytest.fixture
def lyon(hospitals):
    return ConsoleUser(hospitals.file("lyon"))


@contextmanager
def edited(path, change):
    original = path.read_text()
    path.write_text(change(original))
    yield
    path.write_text(original)


def upload(visitor, content, **fields):
    return visitor.post("score/table", ODDS, table=(io.BytesIO(content), "new.csv"), **fields)


def test_a_validation_is_private_and_names_its_model(hospitals, lyon):
    output = hospitals.parent("start --validate odds --name check --yes")
    settings = read_settings(hospitals.store, "cardio.check")
    assert settings.guarantee.epsilon == 2
    name = f"glm model of cardio.odds (SHA-256 {settings.table.validation.model.sha256[:12]})"
    assert name in output
    assert name in hospitals.approve("check", "lyon")
    hospitals.finish("cardio.check")
    result = read_recorded_run(hospitals.url, "cardio.check").result
    assert name in " ".join(result.methods)
    for _, _, svg in list_files(result):
        assert name in " ".join(lxml.html.fromstring(svg.encode()).itertext())
    page = text(lyon.get("score", ODDS))
    assert "Validated by cardio.check" in page
    assert "the AUC was" in page
    assert "accuracy is not known" not in page
    assert "Validated by" not in text(lyon.get("score", "cardio.survival"))


@pytest.mark.parametrize(("option", "horizon"), [("", 12), ("--horizon 24", 24)])
def test_a_validation_takes_the_studys_horizon(hospitals, option, horizon):
    options = f"--name at-{horizon} --set privacy.mechanism=none --yes {option}"
    preview = hospitals.parent(f"start --validate survival {options}")
    assert f"up to the horizon {horizon}" in preview
    assert "horizon” is no longer set" not in preview
    assert read_settings(hospitals.store, f"cardio.at-{horizon}").table.validation.horizon == horizon


@pytest.mark.parametrize(
    ("options", "is_private"),
    [("--validate odds --set privacy.mechanism=none", False), ("--from odds --counts", True), ("--from odds", False)],
)
def test_only_another_kind_of_study_turns_privacy_on(hospitals, options, is_private):
    name = f"derived-{len(options)}"
    hospitals.parent(f"start {options} --name {name} --yes")
    assert read_settings(hospitals.store, f"cardio.{name}").uses_dp == is_private


def test_a_cox_model_names_the_opt_out(hospitals):
    assert "--set privacy.mechanism=none" in hospitals.parent("start --validate survival --horizon 12", status=1)


def test_a_stopped_study_claims_no_calibration(hospitals, lyon):
    report = text(lyon.get("report", "cardio.pilot"))
    assert "We fitted an additive model" in report
    assert "observed total" not in report
    assert "We report no measure of performance: the model has not been evaluated" in report
    completed = sum(not round_.void for round_ in read_recorded_run(hospitals.url, "cardio.pilot").run.rounds)
    assert f"Stopped after {completed} of" in report
    assert f"{completed}/" in hospitals.run("lyon", "studies client.toml").split("cardio.pilot")[1].split()[1]
    assert "predict client.toml --study cardio.pilot" in report


@pytest.mark.parametrize("page", ["/studies/cardio.pilot/personalize", "/compare?study=cardio.pilot&study=cardio.odds"])
def test_a_stopped_study_is_not_shown_as_finished(lyon, page):
    assert "the coordinator stopped it" in text(lyon.browser.get(lyon.guard.prefix + page))


@pytest.mark.parametrize("study", [ODDS, "cardio.survival"])
@pytest.mark.parametrize(("age", "is_unusual"), [("-50", True), ("10", True), ("110", True), ("70", False)])
def test_an_exact_regression_checks_the_sites_own_range(lyon, study, age, is_unusual):
    page = text(lyon.post("score/case", study, input0=age))
    assert ("'age' is outside the range of your site's own rows" in page) == is_unusual


def test_predict_warns_of_the_own_range_but_scores(hospitals):
    (hospitals.root / "lyon/young.csv").write_text("age\n" + "20\n" * 30)
    output = hospitals.run("lyon", "predict client.toml young.csv --study odds")
    assert "30 of 30 values outside the range of your site's own rows" in output


def test_the_form_starts_with_the_studys_horizon(lyon):
    page = lxml.html.fromstring(lyon.get("score", "cardio.survival").text)
    assert page.get_element_by_id("case-horizon").value == "12"


def test_a_case_without_a_prediction_names_what_it_lacks():
    model = SimpleNamespace(required_inputs=("age", "size"))
    case = {"age": "70", "size": "", "optional": ""}
    answer = present_case(model, SimpleNamespace(label=str), case, [float("nan")], None, None).answer
    assert str(answer) == "This case has no prediction, because this model needs a value of size."


def test_empty_lines_miss_no_criterion(lyon):
    page = text(upload(lyon, b"age;note\n70;a\n10;b\n;\n;\n"))
    assert "1 of 4 rows do not meet" in page
    assert "values missing" not in page


def test_an_error_keeps_the_boxes(lyon):
    page = upload(lyon, b"age\n70\n", keep="absent", allow_out_of_range="yes")
    assert page.status_code == 422
    assert lxml.html.fromstring(page.text).xpath("//input[@checked]/@name") == ["allow_out_of_range"]


def test_the_overview_names_the_file_that_a_study_used(hospitals, lyon):
    with edited(hospitals.file("lyon"), lambda settings: settings.replace("rows.csv", "next.csv")):
        (row,) = lxml.html.fromstring(lyon.overview().text).xpath("//tr[th/small='cardio.odds']")
    assert "rows.csv" in row.text_content()


def test_an_outage_stops_only_what_needs_the_bucket(hospitals, lyon):
    bucket = hospitals.root / "bucket"
    before = text(lyon.post("score/case", ODDS, input0="70"))
    bucket.rename(hospitals.root / "away")
    try:
        assert text(lyon.post("score/case", ODDS, input0="70")) == before
        assert "scored 300 rows" in hospitals.run("lyon", "predict client.toml rows.csv --study odds")
        assert "cardio.odds" in text(lyon.overview())
        assert "Odds ratios" in text(lyon.get("", ODDS))
        choice = text(lyon.browser.get(f"{lyon.guard.prefix}/compare"))
        assert "cardio cannot be read" in choice
        assert "cardio.survival" in choice
    finally:
        (hospitals.root / "away").rename(bucket)
