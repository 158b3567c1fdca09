"""`fedbucket compare`: the settings that differ between runs, and the gains with their intervals."""

import json
from pathlib import Path

import pytest

from tests.support.reports.recorded_runs import command_output, make_scores, write_run
from tests.support.reports.report_runs import Page
from tests.support.settings import PRIVATE


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def test_only_differing_settings_are_listed() -> None:
    write_run("slow")
    write_run("fast", train={"learning_rate": 0.5})
    assert json.loads(command_output("compare", "slow", "fast", "--json"))["settings"] == {
        "train.learning_rate": {"slow": 0.1, "fast": 0.5}
    }
    assert "train.learning_rate   0.1   0.5" in command_output("compare", "slow", "fast")


def test_no_listed_setting_is_equal_or_looks_equal() -> None:
    for name, epsilon in (("loose", 4.0), ("tight", 2.0)):
        summary = write_run(name, spent=1.0, privacy=PRIVATE | {"epsilon": epsilon}) / "summary.json"
        long_inbox = f"gs://inbox-of-the-first-{name}-hospital-in-the-north"
        summary.write_text(summary.read_text().replace("gs://client-01", long_inbox))
    _, settings = command_output("compare", "loose", "tight").split("settings that differ\n")
    table, _ = settings.split("\n\n", 1)
    assert [row.split() for row in table.splitlines()[1:]] == [
        ["client.client-01.inbox", "…e-first-loose-hospita…", "…e-first-tight-hospita…"],
        ["privacy.epsilon", "4.0", "2.0"],
    ]


def test_gain_is_reported_only_on_the_same_test_rows() -> None:
    write_run("one", correct=80)
    write_run("same-rows", correct=90)
    # `answer` is the number of test rows in the majority class. A different number implies a different test set.
    write_run("other-rows", correct=90, answer=31)
    runs = json.loads(command_output("compare", "one", "same-rows", "other-rows", "--json"))["runs"]
    gain = runs["same-rows"]["gains_over_the_first"]["accuracy"]
    assert gain["gain"] == pytest.approx(0.1)
    assert 0 < gain["low"] < 0.1 < gain["high"] < 0.2
    assert runs["other-rows"]["gains_over_the_first"] == {}
    assert "No gains" in command_output("compare", "one", "other-rows")


def test_unknown_test_rows_are_not_said_to_differ() -> None:
    write_run("one")
    (write_run("unknown-rows") / "comparison.json").unlink()
    assert "not known to share the same test rows" in command_output("compare", "one", "unknown-rows")


def test_held_out_rows_replace_a_missing_test_set() -> None:
    for name, correct in (("one", 80), ("two", 90)):
        folder = write_run(name, correct)
        federated = {"a": make_scores(correct), "b": make_scores(correct - 20)}
        constant = {"a": make_scores(30), "b": make_scores(40)}
        (folder / "comparison.json").write_text(json.dumps({"federated": federated, "constant": constant}))
        summary = json.loads((folder / "summary.json").read_text())
        by_client = {client: {"rows": 100, "own": True, "metrics": {}} for client in federated}
        (folder / "summary.json").write_text(json.dumps(summary | {"metrics": {}, "by_client": by_client}))
    runs = json.loads(command_output("compare", "one", "two", "--json"))["runs"]
    accuracies = [run["metrics"]["accuracy"] for run in runs.values()]
    assert accuracies == pytest.approx([0.7, 0.8])  # the means over the sites a and b
    gain = runs["two"]["gains_over_the_first"]["accuracy"]
    assert gain["gain"] == pytest.approx(0.1)
    assert 0.05 < gain["low"] < 0.1 < gain["high"] < 0.15
    assert "the sites' held-out rows" in command_output("compare", "one", "two")


def test_epsilon_is_shown_with_unit_and_delta() -> None:
    write_run("plain")
    write_run("private", spent=3.25, privacy=PRIVATE)
    write_run("tighter", spent=1.5, privacy=PRIVATE | {"epsilon": 2.0})
    lines = command_output("compare", "plain", "private", "tighter").splitlines()
    _header, plain_row, private_row, *_ = lines
    assert "no guarantee" in plain_row
    *_, epsilon, unit, delta = private_row.split("  ")
    assert epsilon == "3.25 spent"
    # The unit and δ come from the spending that `write_run` records, and not from the settings in PRIVATE.
    assert unit == "one example, add-or-remove"
    assert delta == "1e-6"
    differing_privacy_settings = [line.split()[0] for line in lines if " privacy." in line]
    # The plain run lacks the parameters of DP, so they all differ. These two come last in the alphabet.
    assert differing_privacy_settings[-2:] == ["privacy.time", "privacy.unit"]
    assert any("privacy.delta" in line for line in lines)


@pytest.mark.parametrize(("spent", "shown"), [(3.254, "3.26 spent"), (4.00000001, " 4 spent")])
def test_spent_epsilon_is_rounded_up(spent: float, shown: str) -> None:
    """ε is rounded up to three digits, but a tiny excess from calibrating the noise is ignored."""
    write_run("plain")
    write_run("private", spent=spent, privacy=PRIVATE)
    assert shown in command_output("compare", "plain", "private")


def test_the_page_has_a_curve_for_each_run_and_escapes_their_names() -> None:
    write_run("one")
    write_run("<b>two")
    command_output("compare", "one", "<b>two", "--page", "both.html")
    page = Page(Path("both.html").read_text())
    assert not page.open  # no HTML tag is left unclosed
    # The made-up learning curve of every run ends at 93.1 %.
    assert "accuracy by round. one 93.1 %, <b>two 93.1 %." in (page.figures[0]["aria-label"] or "").replace("\xa0", " ")


def test_compare_needs_two_existing_runs() -> None:
    write_run("one")
    assert "found one" in command_output("compare", "one", "two", status=1)  # "one" is the name of the existing run
    assert "name two runs or more" in command_output("compare", "one", "one", status=2)
