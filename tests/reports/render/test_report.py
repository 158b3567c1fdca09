"""The content of the report page, for usual and unusual runs.

The runs and their numbers are made up in tests/support/reports/report_runs.py. A page's "answer" is the sentence with
its main result.

`rows` holds the rows of all the page's tables. In the table of rounds, the columns are: 0 the round, 1 the number of
averaged sites, 2 the metric, 3 the change, 4 the norms, 5 the bytes, 6 the time, and from 7 on the missing sites.
"""

from __future__ import annotations

import math
import re
from functools import cache
from itertools import pairwise
from typing import Any

import pytest

from fedbucket.protocol.visible import is_visible
from fedbucket.reports.figures.charts import choose_axis
from fedbucket.reports.figures.svg import Scale
from fedbucket.reports.render.page import render
from tests.support.reports.report_runs import (
    RUNS,
    UNSCORED,
    comparison_fields,
    gain,
    hostile,
    make_privacy,
    make_summary,
    many_clients,
    names,
    page,
    page_with_changes,
    plain,
    private,
    regression,
    unscored,
    unstarted,
    untrained,
)

EPSILON_WITH_A_VALUE = r"ε\W{0,3}\d"
FULLY_STATED_EPSILON = (
    r"ε = [\d.]+ \(unit: one (?:example|client)(?:, [a-z-]+)?; δ = 1e-5\)"
    r"|ε = [\d.]+ and δ = 1e-5 for adding or removing one example"
    r"|ε = [\d.]+ per example, δ = 1e-5"
    # An ε in parentheses directly after a full statement shares that statement's unit and δ.
    r"|(?<=at one site \() ?ε = [\d.]+ if secure aggregation failed"
    r"|(?<=δ = 1e-5 \()ε = [\d.]+ if secure aggregation fails"
)
every_run = pytest.mark.parametrize("run", RUNS.values(), ids=RUNS)


def read_answer(report: Any) -> str:
    """Return the page's answer from its description, which is its last `content` attribute."""
    return report.attributes("content")[-1]


@cache
def page_of(run: Any) -> Any:
    """Return a run's page, which all tests share."""
    return page(run())


@pytest.mark.lengthy
@every_run
def test_every_element_of_the_page_is_closed_in_order(run: Any) -> None:
    assert page_of(run).open == []  # the elements that were left unclosed


@pytest.mark.lengthy
@every_run
def test_page_has_no_external_resources(run: Any) -> None:
    report = page_of(run)
    # Outside CSS comments and base64 data, "//" would be part of a URL.
    css_comment = r"/\*.*?\*/"  # such as /* print */
    base64_data = r';base64,[^"]*'  # such as ;base64,UEsD//8= up to the attribute's closing quotation mark
    assert "//" not in re.sub(f"{css_comment}|{base64_data}", "", report.source)
    assert not report.attributes("src")
    assert all(address.startswith(("#", "data:")) for address in report.attributes("href"))
    assert "url(" not in report.source
    assert "@import" not in report.source


@every_run
def test_content_security_policy_blocks_loading(run: Any) -> None:
    assert "default-src 'none'; style-src 'unsafe-inline'" in page_of(run).attributes("content")


@every_run
def test_no_script_runs_in_the_page(run: Any) -> None:
    report = page_of(run)
    assert not [tag for tag, _, _ in report.elements if tag == "script"]
    assert not [name for _, attrs, _ in report.elements for name in attrs if name.startswith("on")]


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
def test_sections_are_in_order(run: Any) -> None:
    sections = [attrs["id"] for tag, attrs, _ in page_of(run).elements if tag == "section"]
    order = ["account", "downloads", "folds", "privacy", "masks", "rounds", "identity"]
    assert sections == [section for section in order if section in sections]
    assert {"account", "identity"} <= set(sections)


@every_run
def test_no_epsilon_is_printed_without_its_unit_and_delta(run: Any) -> None:
    report = page_of(run)
    for text in (report.text, *report.attributes("content"), *report.attributes("aria-label")):
        values = re.findall(EPSILON_WITH_A_VALUE, text)
        stated = re.findall(FULLY_STATED_EPSILON, text)
        assert len(values) == len(stated)


def test_the_answer_compares_the_leading_metric_with_the_baselines() -> None:
    answer = read_answer(page(plain()))
    assert "significantly better" in answer
    assert "AUC was 0.994, against 0.810" in answer


def test_first_tables_have_all_metrics_and_gains() -> None:
    rows = page(plain()).rows
    assert rows[0] == ["AUC", "Federated", "Local-only", "Pooled"]
    assert rows[1] == ["On 449 common test rows", "0.994", "0.810", "0.997"]
    assert ["Measure", "Federated", "Local-only (mean)", "Pooled", "Majority class"] in rows
    values, gains = (" ".join(row) for row in rows if row[0] == "accuracy")
    assert values == "accuracy 93.1 % 47.3 % 95.0 % 10.2 %"
    assert gains == "accuracy +45.8 (43.8 to 47.8) −1.9 (−3.9 to 0.1) +82.9 (80.9 to 84.9)"


def test_lower_error_is_a_gain() -> None:
    rows = [" ".join(row) for row in page(regression()).rows]
    values, gains = (row for row in rows if row.startswith("MAE "))
    assert values.startswith("MAE 1.62 1.94 1.58")
    assert gains.startswith("MAE +0.32 (0.26 to 0.38) −0.04 (−0.10 to 0.02)")
    # For a numeric target, the constant baseline predicts the mean instead of the majority class.
    assert next(row for row in rows if row.startswith("Measure ")).endswith("Mean")


def test_the_page_opens_with_the_table_its_verdict_and_the_learning_curve() -> None:
    text = page(regression()).text
    parts = ("On each site's own held-out rows", "significantly better", " by round", " at each site")
    positions = [text.index(part) for part in parts]
    assert positions == sorted(positions)
    assert text.count("On each site's own held-out rows") == 1


def test_the_header_states_the_guarantee() -> None:
    header, _, _ = page(RUNS["masked"]()).text.partition("The federated model and its baselines")
    assert "ε = 2 per example, δ = 1e-5 (ε = 4.2 if secure aggregation fails)" in header
    assert "Privacy:" not in page(plain()).text


@every_run
def test_no_page_shows_backticks(run: Any) -> None:
    assert "`" not in page_of(run).text


def test_accuracy_is_shown_with_the_majority_class() -> None:
    report = page(plain())
    assert next(row for row in report.rows if row[0] == "accuracy")[-1] == "10.2 %"
    # The client has a row in the table of AUCs, and a second row in the table of accuracies.
    by_client = [row for row in report.rows if row[0] == "client-03"]
    assert by_client[1][:3] == ["client-03", "449", "10.2 %"]


def test_an_untrained_model_has_no_figures() -> None:
    report = page(untrained())
    assert "No round averaged an update, so there is no result." in report.text
    assert "56" not in report.text.split("Every round")[0]  # the initial model's accuracy is 56 %
    assert not report.figures[1:]  # only the timeline remains


def test_page_has_date_version_and_loading_code() -> None:
    text = page(plain()).text
    assert "· 9 March 2026" in text
    assert "computed with fedbucket 0.1.0" in text
    assert 'fedbucket.load("model.safetensors", task="federation/task.py")' in text


def test_axis_zooms_to_the_relevant_values() -> None:
    # The axis must cover the first list. It covers a value of the second list only if that value lies near.
    assert choose_axis([0.91, 0.94], [0.1, 0.9]) == Scale(0.9, 0.94)
    assert choose_axis([0.5, 0.9], [0.1]) == Scale(0.0, 1.0)
    assert choose_axis([3.0], []).low < 3 < choose_axis([3.0], []).high


def test_the_header_says_how_the_data_are_split_and_how_it_ended() -> None:
    text = page(plain()).text
    assert "Each site holds five of the ten classes." in text
    assert "Finished: all 40 rounds are done, in 41.2 s." in text


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("reason", "words"),
    [
        ("tolerance", "the model changed by less than the agreed tolerance"),
        ("patience", "the metrics that sites share had stopped improving"),
        ("void", "three rounds in a row were void"),
        ("something new", "something new"),
    ],
)
def test_early_stop_states_its_reason(reason: str, words: str) -> None:
    report = page_with_changes(plain(), rounds=100, finished={"reason": reason, "round": 40})
    assert f"Stopped after 40 of 100 rounds: {words}" in report.text


def test_running_study_is_not_called_finished() -> None:
    assert "Not finished: 40 of 100 rounds so far" in page_with_changes(plain(), rounds=100, finished=None).text


def test_page_without_dp_warns_of_leaks() -> None:
    report = page(plain())
    assert "Differential privacy is off: updates can leak training data." in report.text
    assert "guarantee" not in report.text
    assert "ε" not in report.text


def test_missing_privacy_record_means_no_privacy() -> None:
    assert "assume that there was none" in page_with_changes(plain(), privacy=None).text


def test_the_budget_is_printed_with_unit_adjacency_and_delta() -> None:
    assert "ε = 4 and δ = 1e-5 for adding or removing one example at one site" in page(private()).text
    assert "Ornstein-Uhlenbeck noise, clip norm 1" in page(private()).text


def test_identical_ledgers_share_one_row() -> None:
    # The columns of the ledger table are the sites, the ε spent, the ε left, the budget and δ.
    rows = [row for row in page(private()).rows if row[-1] == "1e-5"]
    assert rows == [["all ten sites", "3.991", "0.009", "4.000", "1e-5"]]


def test_different_ledgers_get_separate_rows() -> None:
    """The values of `spent` repeat over the three sites, so the first and the third site have spent the same."""
    report = page_with_changes(private(), privacy=make_privacy(names(3), spent=(3.0, 2.0)))
    assert [row[:3] for row in report.rows if row[-1] == "1e-5"] == [
        ["client-01 and client-03", "3.000", "1.000"],
        ["client-02", "2.000", "2.000"],
    ]


def test_spent_epsilon_rounds_up_and_the_remainder_down() -> None:
    report = page_with_changes(private(), privacy=make_privacy(names(10), spent=(3.9911,)))
    assert ["all ten sites", "3.992", "0.008", "4.000", "1e-5"] in report.rows


def test_unreadable_rounds_are_not_reported_as_uneventful() -> None:
    summary, _ = private()
    text = page((summary | {"limited": "read by a site"}, [])).text
    assert "Metrics shared openly not known" in text
    assert "none in this run" not in text


def test_page_lists_what_the_guarantee_does_not_cover() -> None:
    text = page(private()).text
    for outside in (
        "Metrics shared openly accuracy, by two sites in 40 rounds",
        "Timing",
        "Drop-outs and withdrawals one absence and one skipped round in this run",
        "Rejections and their reasons one rejection (non-finite)",
        "Settings chosen by trial",
        "Exact figures on test and held-out rows computed from the data itself",
    ):
        assert outside in text
    assert "is a claim, and is not a proof" in text


@pytest.mark.lengthy
@pytest.mark.parametrize("missing", ["epsilon", "delta", "unit"])
def test_a_budget_without_its_unit_or_delta_is_refused(missing: str) -> None:
    privacy = make_privacy(names(10)) | {missing: None, "by_client": {}}
    report = page_with_changes(private(), privacy=privacy)
    assert "the privacy guarantee cannot be stated" in report.text
    assert not re.search(EPSILON_WITH_A_VALUE, report.text)


def test_a_large_budget_is_called_weak() -> None:
    assert "weak guarantee" in page_with_changes(private(), privacy=make_privacy(names(10), epsilon=12.0)).text
    assert "weak guarantee" not in page(private()).text


def test_the_meaning_of_the_guarantee_fits_its_unit() -> None:
    privacy = make_privacy(names(10)) | {"unit": "client", "adjacency": "replace-one"}
    text = page_with_changes(private(), privacy=privacy).text
    assert "ε = 4 and δ = 1e-5 for replacing all data of one site" in text
    assert "Changing the whole data set of one site changes the chance of whatever is seen" in text
    assert "by a factor of at most 55, plus 1 in 100 000" in text  # exp(ε) and δ
    assert "one example" not in text


def test_client_sampling_claims_no_amplification() -> None:
    sentence = (
        "Each round's sample of sites is public, so sampling does not lower ε. ε covers taking part in every round."
    )
    sampled_privacy = make_privacy(names(10)) | {"sample": 3}
    assert sentence in page_with_changes(private(), privacy=sampled_privacy).text
    assert sentence not in page(private()).text


def test_the_lines_of_the_curve_are_labelled_where_they_end() -> None:
    labels = re.findall(r'class="label \w+">(.*?)</text>', page(plain()).source)
    label_texts = {re.sub(r"<.*?>|\s", "", label) for label in labels}
    assert {"95.0%pooled", "47.3%local-only", "93.1%federated"} <= label_texts


@pytest.mark.lengthy
def test_close_labels_do_not_overlap() -> None:
    # The federated, local-only and pooled models have almost the same accuracy.
    scores = comparison_fields(
        {"accuracy": 0.931}, {"accuracy": {"client-01": 0.9305}}, {"accuracy": 0.9312}, {"accuracy": 0.1}
    )
    report = page_with_changes(plain(), **scores)
    heights = [float(y) for y in re.findall(r'x="100%" dx="20" y="([\d.]+)" class="label', report.source)]
    assert len(heights) == 3
    first, second, third = sorted(heights)
    assert min(second - first, third - second) > 14  # px


def test_void_rounds_are_marked_in_the_curve_and_in_the_table() -> None:
    report = page(private())
    assert report.source.count('class="void"') == 3
    assert "three void rounds (8 and 13–14)" in report.text
    assert [row[0] for row in report.rows if "void" in row] == ["8", "13", "14"]
    assert re.findall(r"round (\d+): void", report.source) == ["8", "13", "14"]


def test_the_curve_counts_rounds_from_one() -> None:
    numbers = re.findall(r"<title>round (\d+): ", render(*plain()))
    assert (numbers[0], numbers[-1]) == ("1", "40")


@pytest.mark.lengthy
def test_a_round_without_a_score_leaves_a_gap_in_the_curve() -> None:
    summary, rounds = plain()
    segment_count = render(summary, rounds).count('class="curve"')
    rounds[20] |= {"metrics": {}}
    # The segments before and after round 20 are missing.
    assert render(summary, rounds).count('class="curve"') == segment_count - 2


def test_clients_that_lose_are_named_first() -> None:
    report = page(regression())
    # valley's loss in r² is not significant.
    assert "better than a local one at 2 of 3 sites and on average." in report.text
    row_labels = [row[0] for row in report.rows]
    listed_sites = [label for label in row_labels if label in {"north", "south", "valley"}]
    assert listed_sites[:3] == ["valley", "north", "south"]


def test_the_table_says_who_was_missing_and_why() -> None:
    rows = {row[0]: row for row in page(private()).rows}
    assert rows["4"][1] == "9/10"
    assert rows["4"][-2:] == ["absent", "client-03"]
    assert "".join(rows["10"][7:]) == "skippedclient-02;left outclient-04;rejectedclient-05 (non-finite)"
    assert rows["40"][1:4] == ["10/10", "93.1 %", "1.0 %"]


def test_resumed_round_has_no_time_and_a_note() -> None:
    report = page(private())
    assert {row[0]: row for row in report.rows}["12"][6] == "—"
    assert "Time —: resumed after a crash." in report.text


def test_page_shows_time_and_traffic() -> None:
    assert "total 41.2 s median round 0.96 s transferred 2.46 MB per site and round 6.15 kB" in page(plain()).text


def test_bytes_per_client_count_only_those_that_answered() -> None:
    summary, rounds = plain()
    three_answers = {"cohort": names(3), "withdrawn": names(10)[3:], "bytes": {"updates_up": 2000}}
    text = page((summary, [line | three_answers for line in rounds])).text
    assert "per site and round 667 B" in text  # 2,000 bytes from three sites


@pytest.mark.lengthy
def test_page_of_a_hundred_clients_stays_small() -> None:
    report = page(many_clients())
    # `svg_depth` is 0 for an element outside the figures.
    drawn = [tag for tag, _, svg_depth in report.elements if svg_depth and tag not in {"title", "desc", "tspan"}]
    assert len(drawn) < 3000
    assert len(report.source) < 610_000


@pytest.mark.lengthy
def test_crowded_timeline_names_steps_and_slowest_clients() -> None:
    report = page(many_clients())
    label_ys = [float(y) for y in re.findall(r'y="([\d.]+)" class="name end">', report.source)]
    assert len(label_ys) == 4  # the steps publish, record, aggregate and evaluate
    label_gaps = [below - above for above, below in pairwise(label_ys)]
    assert min(label_gaps) > 12  # px, the height of a letter
    assert re.search(r"A round of median length; slowest: (client-\d+ 0.22 s, ){2}client-\d+ 0.22 s", report.text)


def test_tooltips_match_the_table() -> None:
    report = page(private())
    rows = {row[0]: row for row in report.rows}
    tooltips = re.findall(r"<title>round (\d+): (.*?)</title>", report.source)
    assert len(tooltips) == 43  # 40 scores and 3 marks of void rounds
    for round_, tooltip in tooltips:
        with_plain_spaces = " ".join(tooltip.split())
        assert with_plain_spaces in rows[round_]


def test_the_facts_identify_the_run() -> None:
    text = page(plain()).text
    for fact in ("5e" * 32, "a7" * 32, "Training seed 0", "41.2 s"):  # the first two are SHA-256 digests
        assert fact in text


def test_hostile_names_are_escaped() -> None:
    report = page(hostile())
    assert "<script>alert(1)</script> (<b>bad</b>)" in report.text
    assert not {tag for tag, _, _ in report.elements} & {"script", "img"}


def test_invisible_characters_are_escaped() -> None:
    summary, rounds = plain()
    summary["metrics"]["federated"] |= {"accuracy\u200b": 1.0, "\u202eycarucca": 1.0}
    report = page((summary, rounds))
    assert is_visible(report.source)
    assert r"accuracy\u200b" in report.text
    assert r"\u202eycarucca" in report.text


def test_unscored_run_has_a_note_and_no_empty_chart() -> None:
    report = page(unscored())
    assert "its quality was not measured" in report.text
    assert not [label for label in report.attributes("aria-label") if "by round" in label]


def test_held_out_scores_are_shown_without_a_test_set() -> None:
    summary, _ = plain()
    # "own" means that a site's scores come from its own held-out rows.
    by_client = {client: scores | {"own": True} for client, scores in summary["by_client"].items()}
    report = page_with_changes(plain(), metrics={}, gains={}, test_examples=None, by_client=by_client)
    assert ["Site", "Rows", "Majority class", "Local-only", "Federated", "Pooled"] in [row[:6] for row in report.rows]
    assert [row[0] for row in report.rows[:2]] == ["AUC", "On each site's own held-out rows"]


@pytest.mark.parametrize(("rows", "uses_site_rows"), [(45, True), (44, False)])
def test_answer_uses_site_rows_unless_the_test_set_is_larger(rows, uses_site_rows) -> None:
    """Ten sites with 45 rows each have more rows than the test set's 449. With 44 rows each, they have fewer."""
    summary, _ = plain()
    by_client = {}
    for number, client in enumerate(summary["by_client"]):
        alone = 0.7 if number < 3 else 0.9
        metrics = {"alone": {"accuracy": alone}, "federated": {"accuracy": 0.8}}
        gains = {"accuracy": {"gain": 0.8 - alone, "low": 0.75 - alone, "high": 0.85 - alone}}
        by_client[client] = {"rows": rows, "own": True, "metrics": metrics, "gains": gains}
    report = page_with_changes(plain(), by_client=by_client)
    answer = read_answer(report)
    assert answer.startswith("On their own rows") == uses_site_rows
    # The local-only mean is (3 × 70 % + 7 × 90 %) / 10 = 84 %.
    states_site_means = "was 80.0 %, against 84.0 %" in " ".join(answer.split())
    assert states_site_means == uses_site_rows
    assert "at 3 of 10 sites, and significantly worse at 7 of 10 sites" in report.text
    assert "On 449 common test rows" in report.text


@pytest.mark.parametrize(("make_run", "is_private"), [(plain, False), (private, True)])
def test_ties_and_exact_scores_are_marked(make_run, is_private) -> None:
    metrics = {"alone": {"auc": 0.644}, "federated": {"auc": 0.644}}
    scores = {"rows": 500, "own": True, "metrics": metrics, "gains": {"auc": {"gain": 0.0}}}
    summary, _ = make_run()
    report = page_with_changes(make_run(), by_client=dict.fromkeys(summary["by_client"], scores))
    assert "was not tested" in report.text
    _, after_heading, *_ = report.text.split("AUC at each site")
    site_table, _, _ = after_heading.partition("A positive gain")
    assert "+0.0" not in site_table
    is_marked_exact = "The figures in this table have no noise" in report.text
    assert is_marked_exact == is_private


def test_majority_class_remains_without_baselines() -> None:
    metrics = {"federated": {"accuracy": 0.931}, "constant": {"accuracy": 0.102}}
    report = page_with_changes(plain(), metrics=metrics, gains={"constant": {"accuracy": gain(0.829)}}, by_client={})
    assert report.rows[0] == ["Accuracy", "Federated", "Majority class"]
    assert "local-only" not in report.text


def test_page_before_the_first_round() -> None:
    report = page(unstarted())
    assert "No round has closed yet." in report.text
    assert "Not finished: no round has closed yet." in report.text
    assert report.figures == []


def test_numbers_that_are_not_finite_are_shown_as_missing() -> None:
    summary, rounds = plain()
    rounds[5] |= {"metrics": {"accuracy": math.nan}, "relative_change": math.inf}
    report = page((summary, rounds))
    assert {row[0]: row for row in report.rows}["6"][2:4] == ["—", "—"]
    assert not re.search(r"\b(nan|inf)\b", report.source)


def test_an_empty_summary_still_makes_a_page() -> None:
    assert page(({}, [])).open == []


def test_a_round_that_carries_only_its_number_still_makes_a_row() -> None:
    report = page((make_summary(names(2), []), [{"round": 0}]))
    assert ["1", "0/2", "—", "—", "—", "—", "nobody"] in report.rows


def test_running_study_shows_its_metrics_so_far() -> None:
    report = page_with_changes(plain(), finished=None, source="parent bucket", **UNSCORED)
    assert "Not finished: 40 rounds so far" in report.text
    assert "the baselines follow once the run has finished" in report.text
    assert "as reported by the sites" not in report.text
    assert any((figure["aria-label"] or "").startswith("accuracy by round") for figure in report.figures)


@pytest.mark.parametrize(
    ("own_sites", "rows"),
    [(10, "their own held-out rows"), (0, "449 test rows"), (4, "their own held-out rows or else 449 test rows")],
)
def test_a_count_of_sites_names_its_rows(own_sites, rows) -> None:
    summary, _ = plain()
    by_client = {}
    for number, client in enumerate(summary["by_client"]):
        alone = 0.7 if number < 3 else 0.9
        metrics = {"alone": {"accuracy": alone}, "federated": {"accuracy": 0.8}}
        gains = {"accuracy": {"gain": 0.8 - alone}}
        by_client[client] = {"rows": 10, "own": number < own_sites, "metrics": metrics, "gains": gains}
    report = page_with_changes(plain(), by_client=by_client)
    assert read_answer(report).startswith("On the common test rows")
    assert ("On their own rows" in report.text) == bool(own_sites)
    assert f"at each site, on {rows.replace('their', 'its')}" in report.text
