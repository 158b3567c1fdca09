"""The console in Chromium: with a mouse on a laptop, and with only a keyboard at a phone's width."""

import csv
import re

import pytest

from fedbucket.protocol.documents import sha256
from fedbucket.ui.console.pages import UPLOAD_LIMIT
from fedbucket.ui.console.server import serve_console
from tests.support.neural.task_file import TORCH_TASK
from tests.support.studies.member_folders import TABLE, MemberFolders
from tests.support.ui.chromium import PHONE, browser  # noqa: F401 - a fixture
from tests.support.ui.hospitals import Hospitals
from tests.support.ui.person import Person

pytestmark = pytest.mark.lengthy
_MAX_WORDS_IN_VIEW = 160  # depends on the installed fonts: narrower ones bring a further line into view
_WORDS_ON_UNKNOWN_ORIGIN = 22  # the note that the privacy of the initial weights is unknown
SCREEN = {"width": 1280, "height": 800}
# A script that returns the visible words above the window's lower edge. A word has at least one letter or digit.
_WORDS_IN_VIEW = """() => {
  const words = [], walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT), range = new Range();
  while (walker.nextNode()) {
    const node = walker.currentNode;
    if (!node.parentElement.checkVisibility()) continue;
    for (const word of node.data.matchAll(/\\S*[\\p{L}\\d]\\S*/gu)) {
      range.setStart(node, word.index);
      range.setEnd(node, word.index + word[0].length);
      if (range.getBoundingClientRect().top < innerHeight) words.push(word[0]);
    }
  }
  return words;
}"""


def test_member_approves_and_scores_by_keyboard(browser, folders):  # noqa: F811
    settings = folders.start()
    folders.approve("birch")
    table = folders.root / "new.csv"
    table.write_text("smoker\n" + "yes\nno\n" * 15)
    screen = {"viewport": {"width": PHONE, "height": 800}, "color_scheme": "dark"}
    with serve_console(str(folders.file("alder"))) as console, browser.new_context(**screen) as context:
        person = Person(context, console.link, has_mouse=False)
        page = person.page
        assert "secret" not in page.url  # the link's ?secret=… must not stay in the address bar
        person.check()
        person.follow("link", "Who falls ill?")
        person.follow("button", "Review and decide")
        assert page.get_by_label("fingerprint").input_value() == ""
        person.type("fingerprint", folders.fingerprint.replace("-", " "))
        person.type("Your name", "Dr Ash")
        person.follow("button", "Approve")
        assert "Approved by Dr Ash" in page.inner_text("main")
        person.follow("link", "Go to the study")

        folders.sweep("birch")
        folders.step(settings.total_rounds + 1)
        page.get_by_role("heading", name="Methods").wait_for()  # the page becomes the report by itself
        person.check()
        person.follow("link", "Score a case or a file")
        person.type("smoker", "y")  # selects "yes"
        person.follow("button", "Score the case")
        assert "against an average of" in page.inner_text(".answer")
        person.follow("link", "Study grove.first", check_page=False)
        person.follow("link", "Score a case or a file", check_page=False)
        # Lower the page's upload limit to 0, so that a file of one byte is too large.
        page.get_by_label("Table").set_input_files({"name": "a.csv", "mimeType": "", "buffer": b"x"})
        page.get_by_label("Table").evaluate(
            "input => { input.dataset.limit = 0; input.dispatchEvent(new Event('change')) }"
        )
        assert "takes up to" in page.get_by_label("Table").evaluate("input => input.validationMessage")
        page.reload()
        assert page.get_by_label("Table").get_attribute("data-limit") == str(UPLOAD_LIMIT)
        with page.expect_file_chooser() as chooser:
            person.press(page.get_by_label("Table"), "Space")
        chooser.value.set_files(table)
        person.follow("button", "Score the file")
        with page.expect_download() as download:
            person.press(page.get_by_role("link", name="Download the predictions"))
        rows = list(csv.DictReader(download.value.path().read_text().splitlines()))
        assert [row["prediction"] for row in rows] == ["yes", "no"] * 15


@pytest.mark.slow
def test_the_coordinator_derives_and_stops_a_study_with_a_keyboard(browser, folders):  # noqa: F811
    folders.start()
    screen = {"viewport": {"width": PHONE, "height": 800}}
    with serve_console(folders.bucket.url) as console, browser.new_context(**screen) as context:
        person = Person(context, console.link, has_mouse=False)
        person.check()
        person.follow("link", "Who falls ill?")
        person.follow("link", "Derive a further study")
        person.type("Name", "second")
        person.type("Other settings", "privacy.epsilon=2\nround.deadline=2h")
        person.follow("button", "Show the changes")
        person.follow("button", "Propose the study")
        person.follow("link", "New study")
        person.reach(person.page.get_by_role("radio", name="Count"))
        person.page.keyboard.press("ArrowRight")  # selects the next kind of study, a baseline table
        person.type("Purpose", "Who are they?")
        person.follow("button", "Check the study")
        assert "Baseline table grove.baseline" in person.page.inner_text(".kind")
        person.follow("link", "Studies", check_page=False)
        person.page.goto(f"{person.page.url}studies/grove.second")
        person.follow("link", "Stop")
        person.follow("button", "Stop the study")
        assert person.page.inner_text("h1") == "Stop of grove.second requested"


def test_review_fits_on_the_first_screen(browser, tmp_path):  # noqa: F811
    folders = MemberFolders(tmp_path, clients=("alder", "birch", "cedar"), budget=10.0)
    task = tmp_path / "alder/tasks/task.py"
    task.parent.mkdir()
    task.write_text(TORCH_TASK)
    terms = {"purpose": "Does the published readmission score work at each hospital?", "coordinator": "Heart network"}
    count_table = TABLE | {"model": "counts", "method": 2, "per_site": True, "include": {"smoker": {"one_of": ["yes"]}}}
    folders.start("sites", terms, table=count_table, rounds=1)
    folders.start("exact", terms, privacy={"mechanism": "none"})
    folders.start("torch", terms | {"task_sha256": sha256(task.read_bytes())}, task=task, table=None)
    warnings = {"sites": "own figures", "exact": "can reconstruct single rows", "torch": "Custom code runs"}
    with serve_console(str(folders.file("alder"))) as console, browser.new_context(viewport=SCREEN) as context:
        person = Person(context, console.link, has_mouse=True)
        home = person.page.url
        for study, warning in warnings.items():
            person.page.goto(f"{home}studies/grove.{study}")
            person.follow("button", "Review and decide")
            words = person.page.evaluate(_WORDS_IN_VIEW)
            origin_words = _WORDS_ON_UNKNOWN_ORIGIN if study == "torch" else 0
            assert len(words) <= _MAX_WORDS_IN_VIEW + origin_words
            assert warning in " ".join(words)
            assert {"Approve", "Decline…"} <= set(words)
            assert "member list is new" in " ".join(words)


STUDIES = [  # the kind, the purpose, choices by label, the inputs to untick, and words of the answer
    ("Count", "How many patients are eligible?", {}, [], "patients"),
    ("Baseline table", "Who are our patients?", {"Compare groups by": "readmitted"}, [], "patients"),
    ("Odds ratios", "Does kidney disease matter?", {"Main input": "kidney_disease"}, ["died", "months"], "odds"),
    (
        "Survival",
        "How long do they live?",
        {"Outcome or event": "died = yes", "Follow-up time": "months"},
        [],
        "36 months",
    ),
    ("Prediction", "Who will be readmitted?", {}, ["died", "months"], "The model predicts readmitted"),
    ("Validation", "Does the model work?", {"Model": "cardio.prediction"}, [], "AUC"),
]


def fill_in(page, kind, purpose, choices, unticked):
    page.get_by_role("radio", name=re.compile(f"^{kind}")).check()
    page.get_by_label("Purpose").fill(purpose)
    for label, option in choices.items():
        page.get_by_label(label, exact=True).select_option(label=option)
    for column in unticked:
        page.get_by_role("group", name="Inputs").get_by_label(column).uncheck()
    if kind == "Survival":
        page.get_by_label("Estimate at").fill("12, 24, 36")


@pytest.mark.slow
def test_six_studies_run_without_the_command_line(browser, tmp_path):  # noqa: F811
    hospitals = Hospitals(tmp_path, ["lyon"], rows=5000)
    with (
        serve_console(hospitals.url) as coordinator_console,
        serve_console(str(hospitals.file("lyon"))) as member_console,
        browser.new_context(viewport=SCREEN) as context,
    ):
        coordinator = Person(context, coordinator_console.link, has_mouse=True)
        member = Person(context, member_console.link, has_mouse=True)
        for number, (kind, purpose, choices, unticked, answer) in enumerate(STUDIES):
            is_first = number == 0
            coordinator.follow("link", "New study", check_page=is_first)
            if is_first:
                coordinator.page.get_by_label("Invitation or draft").set_input_files(hospitals.invitation)
                coordinator.follow("button", "Use this file")
            fill_in(coordinator.page, kind, purpose, choices, unticked)
            coordinator.follow("button", "Check the study", check_page=kind == "Odds ratios")
            coordinator.follow("button", "Propose the study", check_page=False)
            study = coordinator.page.inner_text("h1").removesuffix(" is proposed")

            member.follow("link", "Studies", check_page=False)
            member.follow("button", re.compile("^Review by"), check_page=False)
            assert len(member.page.evaluate(_WORDS_IN_VIEW)) <= _MAX_WORDS_IN_VIEW
            # No study may be flagged as having weaker protection than an earlier study.
            assert "Weaker" not in member.page.inner_text(".split")
            if is_first:
                member.type("fingerprint", hospitals.members.fingerprint)
            member.type("Your name", "Dr Ash")
            member.follow("button", "Approve", check_page=False)
            hospitals.finish(study)
            member.follow("link", "Studies", check_page=False)
            member.follow("link", purpose, check_page=False)
            assert answer in member.page.inner_text(".answer")
        assert member.errors == coordinator.errors == []
        member.follow("link", "Studies")
        # This is the share of lyon's privacy budget that remains after the six studies.
        assert "27 % left" in " ".join(member.page.inner_text("#budgets").split())
        coordinator.follow("link", "Studies")
        coordinator.follow("link", "Compare studies")
        for purpose in ("Who will be readmitted?", "Does the model work?"):
            coordinator.page.get_by_label(purpose).check()
        coordinator.follow("button", "Compare")
        assert coordinator.page.locator(".compared table").count() == 2
