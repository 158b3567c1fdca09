"""Studies stored by earlier releases show their answer on the page, in the terminal and in the exports.

The *answer* is the headline result. The studies are fixtures of tests/compatibility, named by the commit that wrote
them. A study whose name ends in "-exact" has no differential privacy.
"""

import base64
import io
import json
import re
from pathlib import Path
from threading import Thread
from urllib.request import urlopen
from xml.etree import ElementTree
from zipfile import ZipFile

import docx
import pytest

from fedbucket.reports.render.serving import page_server, render_recorded
from fedbucket.reports.runs.folder import RunFolder
from fedbucket.reports.runs.lookup import read_recorded_run
from fedbucket.ui.cli.output.results import MAX_LINES, results_in_words
from tests.compatibility.make_fixtures import open_fixture
from tests.compatibility.table_studies import CONSORTIUMS, COUNTING, STUDIES
from tests.support.studies.member_folders import run

DEFAULT_COMMIT = "92789b4a"
STORED_RUNS = [(commit, name) for commit, names in STUDIES.items() for name in names]
STORED_STUDIES = [(commit, name) for commit, name in STORED_RUNS if name not in CONSORTIUMS]
AUC_WITH_INTERVAL = r"0\.\d\d \(95 % CI 0\.\d\d to 0\.\d\d\)"  # 0.81 (95 % CI 0.75 to 0.86)
PERCENT_WITH_INTERVAL = r"\d+ % \(95 % CI \d+ to \d+\)"  # 62 % (95 % CI 58 to 66)
ANSWERS = {
    "additive": rf"predicts outcome = well with an AUC of {AUC_WITH_INTERVAL} on about \d+ held-out",
    "glm-exact": r"For outcome = well, 2 of 2 odds ratios have a 95 % CI that excludes 1, not adjusted for site",
    "survival-exact": rf"At \d+ days, unadjusted event-free survival was {PERCENT_WITH_INTERVAL} with route = in",
    "validation-exact": r"In 1,500 rows, the AUC was 0\.\d\d \(95 % CI .*\), and observed over expected was",
    "statistics-exact": r"Of 1,500 rows, 48 % had route = ",
    "counts": r"About 1,\d\d0 rows \(± 30\) are eligible",
}


def plain(text):
    return str(text).replace("\N{NO-BREAK SPACE}", " ")


@pytest.fixture
def unpack(tmp_path, monkeypatch):
    """Return a function that unpacks a stored study, and returns its run folder."""
    monkeypatch.chdir(tmp_path)

    def unpack(name, commit=DEFAULT_COMMIT, state="finished"):
        with open_fixture(f"{commit}/{name}-{state}") as content:
            content.extractall()
        if name in COUNTING:  # run by `fedbucket statistics`, which writes into a subfolder
            return str(next(Path("run").glob("study-counts-*")))
        return "run"

    return unpack


@pytest.mark.sampled(cases=4)
@pytest.mark.lengthy
@pytest.mark.parametrize(("commit", "name"), STORED_STUDIES)
def test_page_leads_with_the_answer_and_folds_the_protocol(commit, name, unpack):
    study = read_recorded_run(unpack(name, commit))
    page = render_recorded(study)
    result = study.result
    sections = ['class="answer"', 'class="journal"', 'id="flow"', 'id="methods"', 'id="downloads"', "SHA-256"]
    if result.comparison:  # the table of models comes before its verdict
        sections[:2] = reversed(sections[:2])
    if not result.flow:
        sections.remove('id="flow"')
    positions = [page.index(section) for section in sections]
    assert positions == sorted(positions)
    assert page.index('<details id="protocol">') < page.index("SHA-256")
    assert len(plain(result.answer).split()) <= 40
    privacy_statements = re.findall(r"ε = [\d.]+ and δ", " ".join(result.methods))
    assert len(privacy_statements) == (0 if name.endswith("-exact") else 1)
    assert "None" not in " ".join([str(result.answer), *result.context, *result.methods])


@pytest.mark.parametrize("name", ANSWERS)
def test_the_answer_states_the_studys_own_figure(name, unpack):
    assert re.search(ANSWERS[name], plain(read_recorded_run(unpack(name)).result.answer))


@pytest.mark.lengthy
@pytest.mark.parametrize("name", [name for name in STUDIES[DEFAULT_COMMIT] if name not in (*COUNTING, "consortium")])
def test_a_run_ends_in_fifteen_lines_besides_its_warnings(name, unpack):
    folder = RunFolder(Path(unpack(name)).resolve())
    summary = json.loads(folder.summary.read_text())
    lines = [line for line in results_in_words(folder, summary).splitlines() if not line.startswith("warning: ")]
    assert len(lines) <= MAX_LINES == 15
    assert max(map(len, lines)) <= 100
    assert sum(line.startswith("Privacy") for line in lines) == 1
    assert lines[-1].startswith("next: fedbucket ")
    assert "Methods" in results_in_words(folder, summary, verbose=True)


@pytest.mark.lengthy
@pytest.mark.parametrize("name", ANSWERS)
def test_word_and_svg_exports_match_the_page(name, unpack):
    folder = unpack(name)
    result = read_recorded_run(folder).result
    assert run("export", folder, "--to", "docx", "--out", "paper.docx").exit_code == 0
    document = docx.Document("paper.docx")
    assert " ".join(result.methods) in [paragraph.text for paragraph in document.paragraphs]
    first_table = next(result.list_tables())
    written = [[cell.text for cell in row.cells] for row in document.tables[0].rows]
    head, *body = written
    assert head == list(first_table.head)
    # Subheadings have a label and no cells, and are not compared.
    written_rows = [row for row in body if row[1]]
    expected_rows = [[row.label, *row.cells] for row in first_table.rows if row.cells]
    assert written_rows == expected_rows

    files = run("export", folder, "--to", "svg", "--out", "figures").stdout.split()
    assert "figures/flow.svg" in files
    assert len(files) > 1
    embedded = [part.blob for part in document.part.package.iter_parts() if part.content_type == "image/svg+xml"]
    assert len(document.inline_shapes) == len(embedded) > 1
    exported = {Path(file).read_bytes() for file in files}
    assert set(embedded) <= exported
    for file in files:
        # The drawing itself must use neither CSS classes nor sizes in per cent.
        _root, _title, _background, *drawing = ElementTree.parse(file).iter()
        for element in drawing:
            assert "class" not in element.attrib
            assert "%" not in "".join(element.attrib.values())


def test_svg_plots_include_ratios_and_numbers_at_risk(unpack):
    study = read_recorded_run(unpack("survival-exact"))
    run("export", "run", "--to", "svg")
    forest, curves = (
        [element.text for element in ElementTree.parse(f"run/svg/{name}.svg").iter()]
        for name in ("hazard-ratios", "survival-curves")
    )
    ratio_table = next(study.result.list_tables())
    ratios = {row.cells[0] for row in ratio_table.rows}
    assert ratios <= set(forest)
    assert "Follow-up, days" in curves
    first_point, *_ = study.summary["regression"]["curves"]
    at_risk = round(first_point["at_risk"])
    assert f"{at_risk:,}" in curves


def test_the_downloads_are_inside_the_page(unpack):
    page = render_recorded(read_recorded_run(unpack("glm-exact")))
    files = dict(re.findall(r'download="(.*?)" href="data:.*?;base64,(.*?)"', page))
    assert list(files) == ["study.docx", "study-odds-ratios.svg", "study-flow.svg", "study-csv.zip"]
    run("export", "run", "--to", "csv")
    with ZipFile(io.BytesIO(base64.b64decode(files["study-csv.zip"]))) as archive:
        archived = {name: archive.read(name) for name in archive.namelist()}
        exported = {path.name: path.read_bytes() for path in Path("run/csv").glob("*.csv")}
        assert archived == exported


def test_the_live_page_of_a_statistics_study_has_its_table(unpack):
    folder = unpack("statistics")
    with page_server(lambda: read_recorded_run(folder), pause=1) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        try:
            with urlopen(f"http://127.0.0.1:{server.server_port}/") as response:
                assert "Median (IQR)" in response.read().decode()
        finally:
            server.shutdown()


def test_an_unfinished_study_has_no_answer_and_exports_no_document(unpack):
    folder = unpack("glm", commit="0bbc65ba9", state="unfinished")
    assert read_recorded_run(folder).result.answer is None
    refused = run("export", folder, "--to", "docx")
    assert refused.exit_code == 1
    assert not list(Path().rglob("*.docx"))


@pytest.mark.parametrize(("commit", "warning_count"), [("d0f592f", 1), (DEFAULT_COMMIT, 0)])
def test_a_private_regression_of_version_1_is_warned_of_once(commit, warning_count, unpack):
    """Only the older commit, d0f592f, stored a study with version 1 of the regression method."""
    warnings = read_recorded_run(unpack("glm", commit)).result.warnings
    assert sum("version 1" in warning for warning in warnings) == warning_count


def test_outdated_holdout_rule_reports_its_true_epsilon(unpack):
    """Under its old hold-out rule, this study's guarantee is weaker than the ε in its settings."""
    result = read_recorded_run(unpack("additive")).result
    assert any("ε = 6.0" in warning for warning in result.warnings)
    assert "ε = 6.0" in result.methods[-1]


def test_a_running_fit_is_reported_as_unfinished(unpack):
    folder = RunFolder(Path(unpack("glm-exact")))
    # Return the bucket to its state after three rounds, when it held the models 0 to 3.
    later_models = sorted(Path("run").rglob("public/models/*"))[4:]
    for path in [*later_models, *Path("run").rglob("public/finished*")]:
        path.unlink()
    exported = run("export", folder.parent.url, "--to", "csv", "--out", "exported")
    assert "Not finished" in exported.output
