"""A printed page has every figure of its tables. A wide table is split, as in the Word document."""

import io
import re
from string import ascii_lowercase

import docx
import pytest

from fedbucket.reports.content.bucket import read_bucket
from fedbucket.reports.content.recorded import Recorded
from fedbucket.reports.render.page import render
from fedbucket.reports.render.serving import render_recorded
from fedbucket.reports.render.word import write_document
from tests.support.reports.recorded_runs import command_output, write_run
from tests.support.reports.report_runs import hostile, private, regression
from tests.support.ui import chromium
from tests.support.ui.chromium import open_all
from tests.support.ui.hospitals import Hospitals
from tests.support.ui.printing import assert_printed_whole

pytestmark = pytest.mark.lengthy
browser = chromium.browser
show = chromium.show
SITES = ["basel", "genoa", "lyon", "porto", "universitaetsklinikumschleswigholstein"]
STUDIES = {"private": "", "exact": """--set 'privacy={mechanism="none"}'"""}


@pytest.fixture(scope="module")
def hospitals(tmp_path_factory):
    hospitals = Hospitals(tmp_path_factory.mktemp("printing"), SITES, rows=1500)
    for name, privacy in STUDIES.items():
        options = f"--statistics --per-site --by kidney_disease {privacy}"
        hospitals.parent(f"start federation.toml --purpose Who --name {name} {options}")
        hospitals.approve(name, *SITES)
        hospitals.finish(f"cardio.{name}")
    return hospitals


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("study", STUDIES)
def test_a_table_by_site_is_printed_whole(hospitals, study, show, tmp_path):
    recorded = Recorded(*read_bucket(hospitals.store, f"cardio.{study}"), scores={})
    path = tmp_path / "report.html"
    path.write_text(render_recorded(recorded), encoding="utf-8")
    page = show(path.as_uri())
    open_all(page)
    assert "(continued)" not in page.inner_text("main")
    paper = assert_printed_whole(page, at_least=500)
    parts = len(re.findall(r"Characteristics by site", paper))
    assert paper.count("Characteristics by site (continued)") == parts - 1 > 0

    document = docx.Document(io.BytesIO(write_document(recorded.result, recorded.title)))
    assert any(paragraph.text.endswith("Characteristics by site (continued)") for paragraph in document.paragraphs)


@pytest.mark.sampled(cases=1)
@pytest.mark.parametrize("run", [private, hostile, regression])
def test_a_local_runs_report_is_printed_whole(run, show, tmp_path):
    path = tmp_path / "report.html"
    path.write_text(render(*run()), encoding="utf-8")
    page = show(path.as_uri())
    open_all(page)
    assert_printed_whole(page, at_least=10)


def test_the_table_of_all_cells_has_the_headings_of_its_table(hospitals, show, tmp_path):
    path = tmp_path / "report.html"
    path.write_text(render_recorded(Recorded(*read_bucket(hospitals.store, "cardio.exact"), {})), encoding="utf-8")
    page = show(path.as_uri())
    open_all(page)
    by_site = page.locator("#baseline-by-site-cells .scroll thead th").all_inner_texts()
    assert by_site[1:4] == ["basel", "basel, Kidney disease: no", "basel, Kidney disease: yes"]
    assert "genoa" in by_site
    overall = page.locator("#baseline-cells .scroll thead th").all_inner_texts()
    assert overall[1:4] == ["All", "Kidney disease: no", "Kidney disease: yes"]


def test_a_comparison_of_many_runs_is_printed_whole(show, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    names = [f"a-run-with-learning-rate-{number}" for number in range(1, 10)]
    for number, name in enumerate(names, start=1):
        folder = write_run(name, correct=80 + number, spent=number, train={"learning_rate": number / 8})
        summary = folder / "summary.json"
        summary.write_text(summary.read_text().replace('"orchard"', f'"{"m" * 20}{ascii_lowercase[number]}"'))
    command_output("compare", *names, "--page", "compared.html")
    assert_printed_whole(show((tmp_path / "compared.html").as_uri()), at_least=50)
