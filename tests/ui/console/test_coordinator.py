"""The coordinator follows, stops and derives studies in the console.

To derive a study is to copy an earlier one with changes. Posting "derive" only shows a preview, with the digest of the
new settings. Posting "propose" with that digest publishes them. `folders.start()` proposes the study "first", at ε = 4.
"""

import re

import pytest

from fedbucket.protocol.consortium.records import list_studies
from fedbucket.protocol.public import read_settings
from tests.support.studies.member_folders import read_json, run
from tests.support.ui.visitor import list_files, text

FORM = {"new_name": "second", "included": ["alder", "birch"], "privacy.epsilon": "2"}


def shown_digest(page):
    form_field = re.search(r'name="digest" value="(?P<digest>\w+)"', page.text)
    return form_field["digest"]


@pytest.mark.lengthy
def test_coordinator_follows_and_stops_a_study(folders, coordinator):
    folders.start()
    folders.approve("alder")
    assert "Members of grove" in text(coordinator.overview())
    assert "alder approved birch awaited has not answered" in text(coordinator.get())
    folders.approve("birch")
    folders.sweep("birch")
    run("parent", "run", "--parent", folders.bucket.url, "--once")
    folders.sweep("alder")
    assert "Waiting for the update of birch" in text(coordinator.get())
    assert "live.js" in coordinator.get().text  # the script that refreshes the page of a running study
    assert coordinator.post("stop").status_code == 200
    assert "Stop of grove.first requested" in text(coordinator.post("stop"))  # a repeat succeeds too
    assert read_json("status", "--parent", folders.bucket.url)["finished"] == "stopped"
    assert "live.js" not in coordinator.get().text


def test_derived_study_matches_its_preview_and_the_command(folders, coordinator):
    folders.start()
    page = coordinator.post("derive", **FORM, settings="round.deadline = 2h\r\n")
    assert "falls from 4 to 2" in text(page)
    assert list_studies(folders.bucket, "grove") == ["grove.first"]
    form = FORM | {"digest": shown_digest(page), "settings": "round.deadline=2h"}
    edited_after_preview = form | {"privacy.epsilon": "3"}
    assert coordinator.post("propose", **edited_after_preview).status_code == 409
    assert coordinator.post("propose", **form).status_code == 200
    assert read_settings(folders.bucket, "grove.second").sha256 == form["digest"]

    # Proposing identical settings again, with the command or the form, succeeds and changes no file.
    before = list_files(folders.root / "parent/grove/public/second")
    assert before
    changes = ["--set", "privacy.epsilon=2", "--set", "round.deadline=2h"]
    assert run("start", "--parent", folders.bucket.url, "--from", "first", "--name", "second", *changes).exit_code == 0
    assert coordinator.post("propose", **form).status_code == 200
    assert list_files(folders.root / "parent/grove/public/second") == before
    assert list_studies(folders.bucket, "grove") == ["grove.first", "grove.second"]


def test_weaker_protection_must_be_accepted(folders, coordinator):
    folders.start()
    form = FORM | {"privacy.epsilon": "8"}
    form["digest"] = shown_digest(coordinator.post("derive", **form))
    assert "weaker protection" in text(coordinator.post("propose", **form))
    assert list_studies(folders.bucket, "grove") == ["grove.first"]
    assert coordinator.post("propose", **form, allow_weaker="yes").status_code == 200


@pytest.mark.lengthy
@pytest.mark.parametrize(
    "wrong", [{"new_name": "first"}, {"new_name": "A b"}, {"settings": "rounds"}, {"rounds": "x"}, {"included": []}]
)
def test_a_wrong_change_returns_the_form_with_the_problem(folders, coordinator, wrong):
    folders.start()
    page = coordinator.post("derive", **FORM | wrong)
    assert page.status_code == 422
    assert 'role="alert"' in page.text
    assert 'value="2"' in page.text  # the ε that was typed is kept


def test_a_field_and_a_setting_that_differ_are_refused(folders, coordinator):
    folders.start()
    form = FORM | {"rounds": "3", "purpose": "Why"}
    for setting, (in_field, in_setting) in {
        "privacy.epsilon = 3": ("2", "3"),
        "privacy={epsilon=3}": ("2", "3"),
        "rounds=5": ("3", "5"),
        "study.purpose=How": ("Why", "How"),
        "name=third": ("second", "third"),
    }.items():
        page = coordinator.post("derive", **form, settings=setting)
        assert page.status_code == 422
        assert f"given twice, as {in_field} and as {in_setting}" in text(page)
    assert coordinator.post("derive", **form, settings="privacy.epsilon=2.0").status_code == 200


def test_a_study_needs_a_member_and_may_have_only_one(folders, coordinator):
    folders.start()
    assert "tick at least one" in text(coordinator.post("derive", **FORM | {"included": []}))
    assert re.search(r"to suit 1 site\b", text(coordinator.post("derive", **FORM | {"included": ["alder"]})))
