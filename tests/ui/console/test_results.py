"""A finished study in the console: its report, its downloads and its predictions."""

import csv
import io
import re
import tempfile
from base64 import b64decode
from zipfile import ZipFile

import pytest
from werkzeug.datastructures import FileStorage
from werkzeug.test import encode_multipart

import fedbucket
from fedbucket.protocol.public import FINAL
from fedbucket.reports.content.ending import warn_of_unfinished_model
from fedbucket.ui.console.pages import UPLOAD_LIMIT
from tests.support.data.tables import table_settings
from tests.support.studies.member_folders import TABLE, MemberFolders, run
from tests.support.ui.visitor import ORIGIN, ConsoleUser, finish, list_files, text

pytestmark = pytest.mark.lengthy


@pytest.fixture(scope="module")
def folders(tmp_path_factory):
    folders = MemberFolders(tmp_path_factory.mktemp("finished"))
    for client in ("alder", "birch"):
        path = folders.root / client / "rows.csv"
        header, *rows = path.read_text().splitlines()
        lines = [f"age,{header}"]
        for index, row in enumerate(rows):
            lowest_age = 70 if row.endswith("yes") else 30  # the sick are older
            lines.append(f"{lowest_age + index % 20},{row}")
        path.write_text("\n".join(lines))
    finish(folders, table=TABLE | {"columns": TABLE["columns"] | {"age": {"kind": "numeric", "range": [20, 100]}}})
    return folders


def upload(visitor, content, name="new.csv", **fields):
    return visitor.post("score/table", table=(io.BytesIO(content), name), **fields)


def score_case(visitor, age, smoker):
    """Submit the form for one case. The form numbers its inputs, and sends a category as the index of its level."""
    level_indices = {"no": "0", "yes": "1", None: ""}
    return visitor.post("score/case", input0=age, input1=level_indices[smoker])


def predictions(page):
    """Return the CSV text that a page embeds in its download link."""
    download_link = re.search(r'base64,(?P<encoded>[^"]+)', page.text)
    return b64decode(download_link["encoded"]).decode()


@pytest.mark.parametrize("client", ["alder", "birch"])
def test_upload_is_scored_like_predict_and_not_kept(folders, client, tmp_path, monkeypatch):
    # The IDs are a spreadsheet formula and an HTML tag. The file has semicolons and a decimal comma.
    content = b"id;age;smoker\n=1+1;71,5;yes\n<b>;33;no\n"
    table = tmp_path / "new.csv"
    table.write_bytes(content)
    expected = run("predict", folders.file(client), table, "--keep", "id").stdout
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    before = list_files(folders.root) | list_files(tmp_path)
    page = upload(ConsoleUser(folders.file(client)), content, "../../new.csv", keep="id")
    assert predictions(page) == expected
    assert "<td>&lt;b&gt;</td>" in page.text
    assert list_files(folders.root) | list_files(tmp_path) == before


def test_a_typed_case_gets_the_prediction_of_the_downloaded_model(alder, tmp_path):
    assert re.search(r"age The model knows [\d.]+ to [\d.]+ smoker Not known no yes", text(alder.get("score")))
    path = tmp_path / "model.safetensors"
    path.write_bytes(alder.get("model.safetensors").data)
    risks = fedbucket.load(path).predict_proba({"age": [71.125, 35], "smoker": ["yes", "no"]})[:, 1]
    pages = [score_case(alder, age="71.125", smoker="yes"), score_case(alder, age="35", smoker="no")]
    console_risks = []
    for page in pages:
        csv_file = io.StringIO(predictions(page))
        first_row = next(csv.DictReader(csv_file))
        console_risks.append(float(first_row["probability_yes"]))
    assert console_risks == pytest.approx(risks)
    assert console_risks[0] > console_risks[1]


def test_a_case_outside_the_range_or_with_a_gap_gets_a_warning(alder):
    assert "outside" in text(score_case(alder, age="400", smoker="yes"))
    assert 'class="problem"' in score_case(alder, age="", smoker="yes").text


@pytest.mark.parametrize("content", [b"", b"\x00\xff\x00", b"weight\n70\n", b"age,smoker\n" + b"900,yes\n" * 30])
def test_an_unusable_upload_is_refused_under_its_own_name(alder, content):
    page = upload(alder, content)
    assert page.status_code == 422
    assert "new.csv" in text(page)


def test_an_upload_over_the_limit_is_refused(alder):
    fields = {"csrf": alder.guard.csrf_token, "table": FileStorage(io.BytesIO(b"x" * (UPLOAD_LIMIT + 1)), "new.csv")}
    boundary, body = encode_multipart(fields)  # in memory: the test client would leave its temporary file open
    headers = ORIGIN | {"Content-Type": f"multipart/form-data; boundary={boundary}"}
    page = alder.browser.post(alder.address("score/table"), data=body, headers=headers)
    assert page.status_code == 413
    assert "up to 20 MB" in text(page)


def test_both_parties_get_the_report_and_tables(folders, alder, coordinator, tmp_path):
    run("report", "--parent", folders.bucket.url, "--out", tmp_path / "report.html")
    reports = (coordinator.get("report.html").text, (tmp_path / "report.html").read_text())
    # The reports must be equal apart from the embedded Word file, which contains its creation time.
    from_console, from_command = (re.sub(r"document;base64,[^\"]+", "", html) for html in reports)
    assert from_console == from_command
    for visitor in (alder, coordinator):
        assert "The model predicts sick = yes" in text(visitor.get())
        assert "Model (safetensors)" in text(visitor.get("details"))
        assert "Back to the study" in text(visitor.get("report"))
        download = visitor.get("results.zip")
        file_names = ZipFile(io.BytesIO(download.data)).namelist()
        assert "metrics.csv" in file_names
        assert "run.json" in file_names


def test_a_finished_study_cannot_be_left_or_stopped(alder, coordinator):
    for page in (alder.post("withdraw", decider="Dr Ash"), coordinator.post("stop")):
        assert page.status_code == 409
        assert "has already ended" in text(page)


def test_a_statistics_study_has_a_report_and_nothing_to_score(tmp_path):
    folders = MemberFolders(tmp_path)
    finish(folders, table=TABLE | {"model": "statistics"}, rounds=1, task=None)
    alder = ConsoleUser(folders.file("alder"))
    assert "no model to score with" in text(alder.get("details"))
    assert "no model to score with" in text(alder.get("score"))
    assert "smoker" in text(alder.get("report"))
    assert alder.get("results.zip").status_code == 200


def test_an_empty_case_is_refused(alder):
    page = score_case(alder, age=" ", smoker=None)
    assert page.status_code == 422
    assert "fill in at least one" in text(page)


def test_void_rounds_do_not_count_as_training():
    settings = table_settings(rounds=6)
    # Three void rounds in a row end a study. Here they are the last training round and both evaluation rounds.
    (notice,) = warn_of_unfinished_model({"round": str(settings.total_rounds), FINAL: "void"}, settings)
    assert "is unfinished and was never evaluated" in notice.sentence


def test_the_score_pages_say_that_a_study_ended_early(alder, tmp_path):
    assert "ended early" not in text(alder.get("score"))  # the fixture's study ran to its end
    folders = MemberFolders(tmp_path)
    folders.start(rounds=6)
    for client in ("alder", "birch"):
        folders.approve(client)
    folders.sweep("birch")
    folders.step(5)
    run("stop", "--parent", folders.bucket.url, "--yes")
    stopped = ConsoleUser(folders.file("alder"))
    # This study's only input is "smoker", and its level 1 is "yes".
    for page in (stopped.get("score"), stopped.post("score/case", input0="1")):
        assert re.search("ended early: the coordinator stopped it.* is unfinished and was never evaluated", text(page))
