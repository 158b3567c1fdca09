"""Every output shows the full text of every kind of notice. A notice is a warning or note about a study."""

import html
import io
import re
from dataclasses import replace

import docx
import pytest

from fedbucket import TableModel
from fedbucket.learners.results.stored_notices import read_notices, store_notices
from fedbucket.protocol.notices import FOLDED_IN_RESULTS, FOLDED_ON_SHEET, SEVERITIES, Notice
from fedbucket.reports.content.bucket import read_bucket
from fedbucket.reports.content.compared import compare
from fedbucket.reports.content.reader import read_result, read_settings
from fedbucket.reports.content.recorded import Recorded
from fedbucket.reports.content.study_notices import list_study_notices
from fedbucket.reports.render import page
from fedbucket.reports.render.word import write_document
from fedbucket.reports.runs.folder import RunFolder
from fedbucket.studies.approve.local_checks import LocalChecks
from fedbucket.studies.monitor import overview
from fedbucket.studies.propose.preparation import PreparedStudy
from fedbucket.ui.cli.consortium import approve
from fedbucket.ui.cli.output.compare import format_comparison
from fedbucket.ui.cli.output.results import results_in_words
from fedbucket.ui.cli.study.start_text import format_proposal
from fedbucket.ui.console import review as review_pages
from tests.support.studies.member_folders import PRIVACY, MemberFolders, run
from tests.support.ui.visitor import COUNT, ConsoleUser, finish

pytestmark = pytest.mark.lengthy

FILLER = "and so on " * 20  # makes each text long enough to reveal truncation
NOTICES = [
    Notice(
        code, f"Sentence {code} {FILLER}ends.", f"Detail {code} <b> {FILLER}ends.", f"Remedy {code}.", (f"fix({code})",)
    )
    for code in SEVERITIES
]


def flatten(text):
    return " ".join(text.split())


def read_page(source):
    """Return the text of a page, without its collapsed sections."""
    unfolded = re.sub(r"(?s)<details.*?</details>", " ", source)
    return html.unescape(re.sub(r"<[^>]+>", " ", unfolded))


@pytest.fixture(scope="module")
def grove(tmp_path_factory):
    """The consortium "grove", which has finished its study "grove.first"."""
    grove = MemberFolders(tmp_path_factory.mktemp("notices"))
    finish(grove, table=COUNT, rounds=1)
    return grove


@pytest.fixture(scope="module")
def outputs(grove):
    """The text of each output, by name, for a study that has all NOTICES."""
    settings = grove.start("next")
    client = grove.file("alder")
    summary, rounds = read_bucket(grove.bucket, "grove.first")
    summary |= store_notices(NOTICES)
    word = docx.Document(io.BytesIO(write_document(read_result(summary, rounds), "study")))
    with pytest.MonkeyPatch.context() as patch:
        for module in (approve, review_pages):
            patch.setattr(module, "run_local_checks", lambda *_: LocalChecks(None, "fits", notices=NOTICES))
        texts = {
            "approve": run("approve", client, "next").stdout,
            "console": read_page(ConsoleUser(client).post("review", "grove.next").text),
            "sheet": read_page(client.with_name("approval-grove.next.html").read_text()),
            "start": "\n".join(format_proposal("Proposed", PreparedStudy(settings, tuple(NOTICES), None))),
            "run": results_in_words(RunFolder(grove.root), summary),
            "report": read_page(page.render(summary, rounds)),
            "compare": format_comparison(compare(dict.fromkeys("ab", Recorded(summary, rounds, {})))),
            "word": "\n".join(paragraph.text for paragraph in word.paragraphs),
        }
    return {name: flatten(text) for name, text in texts.items()}


@pytest.mark.parametrize("output", ["approve", "console", "start", "run", "report", "word"])
def test_every_code_is_shown_whole(outputs, output):
    assert [notice.code for notice in NOTICES if f"{notice} {notice.snippet[0]}" not in outputs[output]] == []


def test_a_comparison_names_the_run_of_every_notice(outputs):
    assert [notice.code for notice in NOTICES if f"b: {notice}" not in outputs["compare"]] == []


def test_a_table_model_takes_its_warnings_as_text_too():
    model = TableModel(None, "none", is_fitted=True, warnings=("Old.",), notices=(Notice("unfinished", "New."),))
    # `replace` runs the constructor again, which must not duplicate the warnings.
    assert replace(model, is_fitted=False).warnings == ("New.", "Old.")
    assert [notice.code for notice in model.notices] == ["unfinished", "recorded"]  # a plain text gets "recorded"


def test_the_sheet_folds_only_the_listed_details(outputs):
    sheet = outputs["sheet"]
    for notice in NOTICES:
        assert notice.sentence in sheet, notice.code
        assert notice.remedy in sheet, notice.code
    assert {notice.code for notice in NOTICES if notice.detail not in sheet} == set(FOLDED_ON_SHEET)


def test_both_overviews_mark_every_notice(grove, monkeypatch):
    read_findings = overview.read_findings
    monkeypatch.setattr(
        overview, "read_findings", lambda *arguments: replace(read_findings(*arguments), notices=NOTICES)
    )
    notes = [notice.sentence.rstrip(".") for notice in NOTICES if notice.severity == "note"]
    marks = [f"{len(NOTICES) - len(notes)} warnings", *notes]
    for output in (run("studies", grove.bucket.url).stdout, read_page(ConsoleUser(grove.bucket.url).overview().text)):
        assert [mark for mark in marks if mark not in flatten(output)] == []
    overview_page = flatten(ConsoleUser(grove.bucket.url).overview().text)
    highlighted = re.findall('<small class="warn">(.*?)</small>', overview_page)
    assert f"Sentence unstated-privacy {FILLER}ends." in highlighted
    assert f"See {marks[0]} in the report." in highlighted
    assert not any(note in text for note in notes for text in highlighted)


def test_a_sound_study_has_no_notice(grove):
    assert read_result(*read_bucket(grove.bucket, "grove.first")).notices == ()


def test_stored_notices_load_across_versions():
    assert read_notices(store_notices(NOTICES)) == tuple(NOTICES)
    other = {"model_warnings": ["Old."], "notices": [{"code": "unheard-of", "sentence": "New."}]}
    assert [notice.line for notice in read_notices(other)] == ["warning: New.", "warning: Old."]


TASK = {
    "model": "logistic",
    "task": "classification",
    "target": "sick",
    "columns": {
        "sick": {"kind": "category", "levels": ["no", "yes"]},
        "smoker": {"kind": "category", "levels": ["no", "yes"]},
    },
}
# For each notice's code, the settings that cause the notice.
SETTINGS_BY_CODE = {
    "per-site": {"table": COUNT | {"per_site": True}},
    # An ε above 10 is weak. The ε of 9.5 rises above that limit only if secure aggregation fails.
    "weak-epsilon": {"privacy": PRIVACY | {"epsilon": 11.0}},
    "weak-fallback": {"privacy": PRIVACY | {"epsilon": 9.5}, "secure_aggregation": {}},
    "no-collusion": {"secure_aggregation": {"colluding": 0}},
    "open-metrics": {"table": TASK, "metrics": {"share": "open"}},
}


@pytest.mark.parametrize("code", SETTINGS_BY_CODE)
def test_review_notices_appear_once_in_the_result(grove, code):
    summary, rounds = read_bucket(grove.bucket, "grove.first")
    summary["settings"] |= SETTINGS_BY_CODE[code]
    # Add a third site, for the cases with secure aggregation.
    summary["settings"]["client"].append({"id": "cedar", "examples": 100})
    summary["settings"]["round"]["quorum"] = 3
    reviewed = {notice.code for notice in list_study_notices(read_settings(summary))}
    reported = [notice.code for notice in read_result(summary, rounds).notices]
    assert code in reviewed
    assert reviewed - FOLDED_IN_RESULTS.keys() <= set(reported)
    # A result omits "weak-fallback", because its privacy line already states the ε if secure aggregation fails.
    assert reported.count(code) == (0 if code == "weak-fallback" else 1)


def test_excessive_noise_is_flagged_at_every_stage(tmp_path):
    grove = MemberFolders(tmp_path)
    grove.start(privacy=PRIVACY | {"epsilon": 0.001}, rounds=1, table=TASK)
    assert "two warnings on its terms" in flatten(run("studies", grove.bucket.url).stdout)
    for entry in grove.entries:
        reviewed = flatten(grove.approve(entry.id).stdout)
        assert "does not tune itself" in reviewed
        assert "Nothing will be learned" in reviewed
    grove.sweep("birch")
    grove.step(3)
    assert "two warnings in the report" in flatten(run("studies", grove.bucket.url).stdout)
    assert "two warnings in the report" in flatten(read_page(ConsoleUser(grove.bucket.url).overview().text))
    assert "almost only noise" in read_page(page.render(*read_bucket(grove.bucket, "grove.first")))


@pytest.mark.parametrize(("metric", "warnings"), [("mae", 1), ("r2", 0)])
def test_early_stopping_on_an_error_metric_causes_a_warning(tmp_path, monkeypatch, metric, warnings):
    """Early stopping keeps the model with the highest value of its metric."""
    monkeypatch.chdir(tmp_path)
    lines = ["x,y\n"]
    for row in range(200):
        # Arbitrary fractions, so that both columns are numeric.
        x = row % 37 / 3
        y = row % 41 / 7
        lines.append(f"{x},{y}\n")
    (tmp_path / "a.csv").write_text("".join(lines))
    (tmp_path / "b.csv").write_text("".join(lines[:-1]))
    run("new", "study", "--model", "mlp", "--target", "y", "--no-privacy", "--from", "a.csv", "b.csv")
    for file in tmp_path.glob("study/clients/*.toml"):
        file.write_text(file.read_text().replace("[[agreement]]", "[[agreement]]\nshare_metrics = true"))
    stopping = ("--set", "metrics.share=open", "--set", "stop.patience=2", "--set", f"stop.metric={metric}")
    finished = run("run", "study/federation.toml", "--simulate", "--no-baselines", "--rounds", 1, *stopping)
    assert finished.exit_code == 0, finished.output
    assert flatten(finished.output).count("that is the worst model") == warnings
