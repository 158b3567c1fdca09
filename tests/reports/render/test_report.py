"""The report page: what its readers find on it, whatever the run left behind."""

from __future__ import annotations

import math
import re
from functools import cache
from itertools import pairwise
from typing import Any

import pytest

from fedbucket.protocol.visible import is_visible
from fedbucket.reports.figures.charts import readable
from fedbucket.reports.figures.svg import Scale
from fedbucket.reports.render.page import render
from tests.support.reports.report_runs import (
    RUNS,
    UNSCORED,
    changed,
    compared,
    crowd,
    gain,
    hostile,
    make_privacy,
    make_summary,
    names,
    page,
    plain,
    private,
    regression,
    unscored,
    unstarted,
    untrained,
)

STATED = (
    r"ε = [\d.]+ \(unit: one (?:example|client)(?:, [a-z-]+)?; δ = 1e-5\)"
    r"|ε = [\d.]+ and δ = 1e-5 for adding or removing one example"
    r"|(?<=at one site \() ?ε = [\d.]+ if secure aggregation failed"
)
every_run = pytest.mark.parametrize("run", RUNS.values(), ids=RUNS)


@cache
def page_of(run: Any) -> Any:
    """Return a run's page, which all tests share."""
    return page(run())


@every_run
def test_every_element_of_the_page_is_closed_in_order(run: Any) -> None:
    assert page_of(run).open == []


@every_run
def test_the_page_names_no_address_to_fetch_anything_from(run: Any) -> None:
    shown = page_of(run)
    assert "//" not in re.sub(r"/\*.*?\*/|;base64,[^\"]*", "", shown.source)
    assert not shown.attributes("src")
    assert all(address.startswith(("#", "data:")) for address in shown.attributes("href"))
    assert "url(" not in shown.source
    assert "@import" not in shown.source


@every_run
def test_the_browser_is_told_to_load_nothing(run: Any) -> None:
    assert "default-src 'none'; style-src 'unsafe-inline'" in page_of(run).attributes("content")


@every_run
def test_no_script_runs_in_the_page(run: Any) -> None:
    shown = page_of(run)
    assert not [tag for tag, _, _ in shown.elements if tag == "script"]
    assert not [name for _, attrs, _ in shown.elements for name in attrs if name.startswith("on")]


@every_run
def test_every_figure_has_a_role_and_a_label(run: Any) -> None:
    for attributes in page_of(run).figures:
        assert attributes["role"] == "img"
        assert len(attributes["aria-label"] or "") > 5


@every_run
def test_every_chart_is_described_by_its_numbers(run: Any) -> None:
    for attributes in page_of(run).figures:
        title, _, numbers = (attributes["aria-label"] or "").partition(". ")
        assert title
        assert re.search(r"\d.*\.$", numbers)


@every_run
def test_the_sections_come_in_the_order_of_a_reader_in_a_hurry(run: Any) -> None:
    sections = [attrs["id"] for tag, attrs, _ in page_of(run).elements if tag == "section"]
    order = ["account", "downloads", "folds", "privacy", "masks", "rounds", "identity"]
    assert sections == [each for each in order if each in sections]
    assert {"account", "identity"} <= set(sections)


@every_run
def test_no_epsilon_is_printed_without_its_unit_and_delta(run: Any) -> None:
    shown = page_of(run)
    for text in (shown.text, *shown.attributes("content"), *shown.attributes("aria-label")):
        values = re.findall(r"ε\W{0,3}\d", text)
        stated = re.findall(STATED, text)
        assert len(values) == len(stated)


def test_the_answer_compares_the_leading_metric_with_the_baselines() -> None:
    answer = "On 449 test rows, the federated model's AUC was 0.994, against 0.810 for local-only models and 0.997 for"
    assert page(plain()).attributes("content")[-1].startswith(answer)


def test_the_first_tables_have_every_metric_of_every_model_and_what_is_gained_over_it() -> None:
    rows = page(plain()).rows
    assert rows[0] == ["Measure", "Federated", "Local-only (mean)", "Pooled", "Majority class"]
    assert rows[2] == ["accuracy", "93.1 %", "47.3 %", "95.0 %", "10.2 %"]
    assert " ".join(rows[5]) == "accuracy +45.8 (43.8 to 47.8) −1.9 (−3.9 to 0.1) +82.9 (80.9 to 84.9)"


def test_of_an_error_less_is_better() -> None:
    rows = [" ".join(row) for row in page(regression()).rows]
    values, gains = (row for row in rows if row.startswith("MAE "))
    assert values.startswith("MAE 1.62 1.94 1.58")
    assert gains.startswith("MAE +0.32 (0.26 to 0.38) −0.04 (−0.10 to 0.02)")
    assert next(row for row in rows if row.startswith("Measure ")).endswith("Mean")


def test_the_learning_curve_comes_before_every_table() -> None:
    shown = page(regression())
    assert shown.text.index(" by round") < shown.text.index(" at each site")
    assert shown.rows[0][0] == "Site"


@every_run
def test_no_page_shows_backticks(run: Any) -> None:
    assert "`" not in page_of(run).text


def test_the_majority_class_stands_wherever_an_accuracy_does() -> None:
    shown = page(plain())
    assert shown.rows[2][-1] == "10.2 %"
    by_client = [row for row in shown.rows if row[0] == "client-03"]
    assert by_client[1][:3] == ["client-03", "449", "10.2 %"]


def test_an_untrained_model_has_no_figures() -> None:
    shown = page(untrained())
    assert "No round averaged an update: the last model is the first one, untrained." in shown.text
    assert "56" not in shown.text.split("Every round")[0]
    assert not shown.figures[1:]  # but the time line


def test_the_page_has_a_date_a_version_and_the_way_to_use_the_model() -> None:
    text = page(plain()).text
    assert "· 9 March 2026" in text
    assert "computed with fedbucket 0.1.0" in text
    assert 'fedbucket.load("model.safetensors", task="federation/task.py")' in text


def test_an_axis_begins_where_what_matters_can_be_read() -> None:
    assert readable([0.91, 0.94], [0.1, 0.9]) == Scale(0.9, 0.94)
    assert readable([0.5, 0.9], [0.1]) == Scale(0.0, 1.0)
    assert readable([3.0], []).low < 3 < readable([3.0], []).high


def test_the_header_says_how_the_data_are_split_and_how_it_ended() -> None:
    text = page(plain()).text
    assert "Each client holds five of the ten classes." in text
    assert "Finished: all 40 rounds are done, in 41.2 s." in text


@pytest.mark.parametrize(
    ("reason", "words"),
    [
        ("tolerance", "the model changed by less than the agreed tolerance"),
        ("patience", "the metrics that clients share had stopped improving"),
        ("void", "three rounds in a row were void"),
        ("something new", "something new"),
    ],
)
def test_an_early_end_is_told_in_words(reason: str, words: str) -> None:
    shown = changed(plain(), rounds=100, finished={"reason": reason, "round": 40})
    assert f"Stopped after 40 of 100 rounds: {words}" in shown.text


def test_a_run_that_goes_on_is_not_called_finished() -> None:
    assert "Not finished: 40 of 100 rounds so far" in changed(plain(), rounds=100, finished=None).text


def test_without_a_mechanism_the_page_says_plainly_that_updates_reveal() -> None:
    shown = page(plain())
    assert "Differential privacy is off: updates can leak training data." in shown.text
    assert "guarantee" not in shown.text
    assert "ε" not in shown.text


def test_a_run_that_says_nothing_of_privacy_is_taken_to_have_none() -> None:
    assert "assume that there was none" in changed(plain(), privacy=None).text


def test_the_budget_is_printed_with_unit_adjacency_and_delta() -> None:
    assert "ε = 4 and δ = 1e-5 for adding or removing one example at one site" in page(private()).text
    assert "Ornstein-Uhlenbeck noise, clip norm 1" in page(private()).text


def test_identical_ledgers_share_one_row() -> None:
    rows = [row for row in page(private()).rows if row[-1] == "1e-5"]
    assert rows == [["all ten clients", "3.991", "0.009", "4.000", "1e-5"]]


def test_each_client_finds_what_it_spent_where_ledgers_differ() -> None:
    shown = changed(private(), privacy=make_privacy(names(3), spent=(3.0, 2.0)))
    assert [row[:3] for row in shown.rows if row[-1] == "1e-5"] == [
        ["client-01 and client-03", "3.000", "1.000"],
        ["client-02", "2.000", "2.000"],
    ]


def test_spent_is_rounded_up_and_left_down() -> None:
    shown = changed(private(), privacy=make_privacy(names(10), spent=(3.9911,)))
    assert ["all ten clients", "3.992", "0.008", "4.000", "1e-5"] in shown.rows


def test_what_lies_outside_the_guarantee_stands_next_to_it_with_what_happened() -> None:
    text = page(private()).text
    for outside in (
        "Metrics shared openly accuracy, by two clients in 40 rounds",
        "Timing",
        "Drop-outs and withdrawals one absence and one skipped round in this run",
        "Rejections and their reasons one rejection (non-finite)",
        "Settings chosen by trial",
        "Exact figures on test and held-out rows computed from the data itself",
    ):
        assert outside in text
    assert "is a claim, and is not a proof" in text


@pytest.mark.parametrize("missing", ["epsilon", "delta", "unit"])
def test_a_budget_without_its_unit_or_delta_is_refused(missing: str) -> None:
    privacy = make_privacy(names(10)) | {missing: None, "by_client": {}}
    shown = changed(private(), privacy=privacy)
    assert "none means anything without the others" in shown.text
    assert not re.search(r"ε\W{0,3}\d", shown.text)


def test_a_large_budget_is_called_weak() -> None:
    assert "weak guarantee" in changed(private(), privacy=make_privacy(names(10), epsilon=12.0)).text
    assert "weak guarantee" not in page(private()).text


def test_the_meaning_of_the_guarantee_fits_its_unit() -> None:
    privacy = make_privacy(names(10)) | {"unit": "client", "adjacency": "replace-one"}
    text = changed(private(), privacy=privacy).text
    assert "ε = 4 and δ = 1e-5 for replacing all data of one site" in text
    assert "Changing the whole data set of one client changes the chance of whatever is seen" in text
    assert "by a factor of at most 55, plus 1 in 100 000" in text
    assert "one example" not in text


def test_a_draw_of_clients_is_said_to_give_no_privacy() -> None:
    told = "Which clients a round asks is public, so that the draw hides nobody: ε is that of all rounds."
    assert told in changed(private(), privacy=make_privacy(names(10)) | {"sample": 3}).text
    assert told not in page(private()).text


def test_the_lines_of_the_curve_are_labelled_where_they_end() -> None:
    labels = re.findall(r'class="label \w+">(.*?)</text>', page(plain()).source)
    shown = {re.sub(r"<.*?>|\s", "", label) for label in labels}
    assert {"95.0%pooled", "47.3%local-only", "93.1%federated"} <= shown


def test_labels_of_lines_that_end_close_together_keep_apart() -> None:
    scores = compared({"accuracy": 0.931}, {"accuracy": {"client-01": 0.9305}}, {"accuracy": 0.9312}, {"accuracy": 0.1})
    shown = changed(plain(), **scores)
    heights = [float(y) for y in re.findall(r'x="100%" dx="20" y="([\d.]+)" class="label', shown.source)]
    assert len(heights) == 3
    first, second, third = sorted(heights)
    assert min(second - first, third - second) > 14


def test_void_rounds_are_marked_in_the_curve_and_in_the_table() -> None:
    shown = page(private())
    assert shown.source.count('class="void"') == 3
    assert "three void rounds (7 and 12–13)" in shown.text
    assert [row[0] for row in shown.rows if "void" in row] == ["7", "12", "13"]


def test_a_round_without_a_score_leaves_a_gap_in_the_curve() -> None:
    summary, rounds = plain()
    whole = render(summary, rounds).count('class="curve"')
    rounds[20] |= {"metrics": {}}
    assert render(summary, rounds).count('class="curve"') == whole - 2


def test_clients_that_are_better_off_alone_come_first_and_are_named() -> None:
    shown = page(regression())
    assert "local-only model (significantly): valley (−0.07). Two clients gain significantly" in shown.text
    assert [row[0] for row in shown.rows if row[0] in {"north", "south", "valley"}][:3] == ["valley", "north", "south"]


def test_the_table_says_who_was_missing_and_why() -> None:
    rows = {row[0]: row for row in page(private()).rows}
    assert rows["3"][1] == "9/10"
    assert rows["3"][-2:] == ["absent", "client-03"]
    assert "".join(rows["9"][7:]) == "skippedclient-02;left outclient-04;rejectedclient-05 (non-finite)"
    assert rows["39"][1:4] == ["10/10", "93.1 %", "1.0 %"]


def test_a_round_resumed_after_a_crash_has_no_time_and_the_page_says_why() -> None:
    shown = page(private())
    assert {row[0]: row for row in shown.rows}["11"][6] == "—"
    assert "Time —: resumed after a crash." in shown.text


def test_what_the_run_took_is_told_in_four_numbers() -> None:
    assert "total 41.2 s median round 0.96 s transferred 2.46 MB per client and round 6.15 kB" in page(plain()).text


def test_the_bytes_of_a_client_are_of_those_that_answered_and_whole() -> None:
    summary, rounds = plain()
    few = {"cohort": names(3), "withdrawn": names(10)[3:], "bytes": {"updates_up": 2000}}
    text = page((summary, [line | few for line in rounds])).text
    assert "per client and round 667 B" in text


def test_a_hundred_clients_and_rounds_stay_a_page_that_a_browser_draws_at_once() -> None:
    shown = page(crowd())
    drawn = [tag for tag, _, depth in shown.elements if depth and tag not in {"title", "desc", "tspan"}]
    assert len(drawn) < 3000
    assert len(shown.source) < 600_000


def test_the_time_line_names_the_parents_steps_apart_and_the_slowest_clients_where_no_client_has_room() -> None:
    shown = page(crowd())
    places = [float(y) for y in re.findall(r'y="([\d.]+)" class="name end">', shown.source)]
    assert len(places) == 4
    assert min(low - high for high, low in pairwise(places)) > 12  # px, the height of a letter
    assert re.search(r"A round of median length; slowest: (client-\d+ 0.22 s, ){2}client-\d+ 0.22 s", shown.text)


def test_what_a_mouse_shows_over_the_curve_stands_in_the_table_too() -> None:
    shown = page(private())
    rows = {row[0]: row for row in shown.rows}
    over = re.findall(r"<title>round (\d+): (.*?)</title>", shown.source)
    assert len(over) == 43
    assert all(" ".join(value.split()) in rows[at] for at, value in over)


def test_the_facts_identify_the_run() -> None:
    text = page(plain()).text
    for fact in ("5e" * 32, "a7" * 32, "Training seed 0", "41.2 s"):
        assert fact in text


def test_hostile_names_are_shown_and_not_obeyed() -> None:
    shown = page(hostile())
    assert "<script>alert(1)</script> (<b>bad</b>)" in shown.text
    assert not {tag for tag, _, _ in shown.elements} & {"script", "img"}


def test_a_character_that_nobody_sees_is_written_out_on_the_page() -> None:
    summary, rounds = plain()
    summary["metrics"]["federated"] |= {"accuracy\u200b": 1.0, "\u202eycarucca": 1.0}
    shown = page((summary, rounds))
    assert is_visible(shown.source)
    assert r"accuracy\u200b" in shown.text
    assert r"\u202eycarucca" in shown.text


def test_without_a_test_set_the_page_says_so_and_draws_no_empty_chart() -> None:
    shown = page(unscored())
    assert "its quality was not measured" in shown.text
    assert not [label for label in shown.attributes("aria-label") if "by round" in label]


def test_without_a_test_set_each_client_still_sees_all_models_on_its_own_rows() -> None:
    summary, _ = plain()
    own = {client: found | {"own": True} for client, found in summary["by_client"].items()}
    shown = changed(plain(), metrics={}, gains={}, test_examples=None, by_client=own)
    assert ["Site", "Rows", "Majority class", "Local-only", "Federated", "Pooled"] in [row[:6] for row in shown.rows]
    assert "On their own held-out rows" in shown.text


@pytest.mark.parametrize(("rows", "is_first"), [(45, True), (44, False)])
def test_the_sites_own_rows_lead_if_they_are_as_many_as_the_test_set_even_if_most_sites_lose(rows, is_first) -> None:
    summary, _ = plain()
    by_client = {}
    for number, client in enumerate(summary["by_client"]):
        alone = 0.7 if number < 3 else 0.9
        metrics = {"alone": {"accuracy": alone}, "federated": {"accuracy": 0.8}}
        gains = {"accuracy": {"gain": 0.8 - alone, "low": 0.75 - alone, "high": 0.85 - alone}}
        by_client[client] = {"rows": rows, "own": True, "metrics": metrics, "gains": gains}
    shown = changed(plain(), by_client=by_client)
    answer = shown.attributes("content")[-1]
    assert answer.startswith("On their own held-out rows, 3 of 10 sites did better") == is_first
    assert ("was 80.0 %, against 84.0 % for local-only" in " ".join(answer.split())) == is_first
    assert ("significant at 3 of the sites, and a loss at 7" in shown.text) == is_first
    assert "On 449 test rows" in shown.text


@pytest.mark.parametrize(("make_run", "is_private"), [(plain, False), (private, True)])
def test_ties_are_named_and_exact_scores_of_a_private_study_are_marked(make_run, is_private) -> None:
    metrics = {"alone": {"auc": 0.644}, "federated": {"auc": 0.644}}
    scores = {"rows": 500, "own": True, "metrics": metrics, "gains": {"auc": {"gain": 0.0}}}
    shown = changed(make_run(), by_client=dict.fromkeys(make_run()[0]["by_client"], scores))
    assert "both scored the same" in shown.text
    assert "+0.0" not in shown.text.split("AUC at each site")[1].split("Measured on")[0]
    assert ("The figures in this table have no noise" in shown.text) == is_private


def test_without_baselines_there_is_the_majority_class_to_compare_with() -> None:
    metrics = {"federated": {"accuracy": 0.931}, "constant": {"accuracy": 0.102}}
    shown = changed(plain(), metrics=metrics, gains={"constant": {"accuracy": gain(0.829)}}, by_client={})
    assert shown.rows[0] == ["Measure", "Federated", "Majority class"]
    assert "local-only" not in shown.text


def test_a_run_before_its_first_round_names_everything_as_not_yet_there() -> None:
    shown = page(unstarted())
    assert "No round has closed yet." in shown.text
    assert "Not finished: no round has closed yet." in shown.text
    assert shown.figures == []


def test_numbers_that_are_not_finite_are_shown_as_missing() -> None:
    summary, rounds = plain()
    rounds[5] |= {"metrics": {"accuracy": math.nan}, "relative_change": math.inf}
    shown = page((summary, rounds))
    assert {row[0]: row for row in shown.rows}["5"][2:4] == ["—", "—"]
    assert not re.search(r"\b(nan|inf)\b", shown.source)


def test_an_empty_summary_still_makes_a_page() -> None:
    assert page(({}, [])).open == []


def test_a_round_that_carries_only_its_number_still_makes_a_row() -> None:
    shown = page((make_summary(names(2), []), [{"round": 0}]))
    assert ["0", "0/2", "—", "—", "—", "—", "nobody"] in shown.rows


def test_a_run_that_goes_on_shows_the_metrics_of_its_rounds_so_far() -> None:
    shown = changed(plain(), finished=None, source="parent bucket", **UNSCORED)
    assert "Not finished: 40 rounds so far" in shown.text
    assert "the baselines follow once the run has finished" in shown.text
    assert "as clients shared it" not in shown.text
    assert any((figure["aria-label"] or "").startswith("accuracy by round") for figure in shown.figures)
