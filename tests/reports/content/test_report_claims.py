"""The report page claims no more than the sample size, the privacy bound and the run support.

The runs and their numbers are made up in tests/support/reports/report_runs.py. Each is a pair (summary, rounds), with
ten sites, 40 rounds and 449 test rows. `private` has a budget of ε = 4. In `evenly_spread`, the federated accuracy is
92.6 %, the local-only ones are 90.0 % to 92.7 %, and the intervals of the gains are ±3 points.
"""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from fedbucket.learners.results.exhibits import Axis, Figure, LinePlot, Row, Table
from fedbucket.learners.results.study import StudyResult
from fedbucket.reports.content import facts
from fedbucket.reports.content.baseline_exhibits import list_test_tables
from fedbucket.reports.content.privacy_section import _format_ledger
from fedbucket.reports.content.reader import _mark_small_counts
from fedbucket.reports.runs.folder import RunFolder
from fedbucket.ui.cli.output.results import results_in_words
from tests.support.reports.report_runs import (
    comparison_fields,
    evenly_spread,
    make_privacy,
    names,
    page,
    page_with_changes,
    plain,
    private,
)


def first_screen(text: str) -> str:
    """Return the page's text before its methods section."""
    return text.split("Methods We used")[0]


@pytest.mark.lengthy
def test_insignificant_gains_are_marked() -> None:
    text = page(evenly_spread()).text
    assert "too few to tell" in text
    assert "significantly better" not in text
    assert "significantly worse" not in text


def test_the_first_screen_names_the_test_sets_size() -> None:
    assert "On 449 common test rows" in first_screen(page(evenly_spread()).text)


@pytest.mark.lengthy
def test_first_screen_says_baselines_have_no_noise() -> None:
    assert "both without noise" in first_screen(page(private()).text)


@pytest.mark.lengthy
def test_baselines_are_not_claimed_to_have_converged() -> None:
    """The summary does not record whether a baseline was stopped early."""
    assert "until they stop improving or reach a training limit" in first_screen(page(plain()).text)


@pytest.mark.parametrize(("make_run", "has_note"), [(private, True), (plain, False)])
def test_private_test_table_is_marked_as_outside_the_guarantee(make_run, has_note) -> None:
    table = next(list_test_tables(facts.read(*make_run())))
    assert any("outside the privacy guarantee" in note for note in table.notes) == has_note


@pytest.mark.lengthy
def test_largest_losses_are_named_first() -> None:
    # Every local-only model beats the federated one, and later clients beat it by more.
    clients = names(10)
    local_only = {client: 0.94 + 0.002 * index for index, client in enumerate(clients)}
    scores = comparison_fields(
        federated={"accuracy": 0.931},
        alone={"accuracy": local_only},
        pooled={"accuracy": 0.95},
        constant={"accuracy": 0.1},
    )
    text = page_with_changes(plain(), **scores).text
    # The intervals are ±2 points here, and the last four sites lead by 2.1 to 2.7 points.
    assert "at 4 of 10 sites (client-10, client-09, client-08 and client-07)" in text


def test_run_without_a_complete_round_says_so() -> None:
    summary, rounds = plain()
    rounds = [line | {"cohort": names(10)[1:]} for line in rounds]
    assert "None of 40 rounds averaged the updates of all ten sites." in first_screen(page((summary, rounds)).text)


def test_the_first_screen_says_who_took_part_and_what_went_wrong() -> None:
    assert (
        "35 of 40 rounds averaged the updates of all ten sites; three void rounds (8 and 13–14), one absence, "
        "one skipped round, one rejection and one update left out." in first_screen(page(private()).text)
    )


def test_first_screen_names_clients_never_averaged() -> None:
    summary, rounds = plain()
    cohort = names(10)[2:]
    rounds = [line | {"cohort": cohort, "rejected": dict.fromkeys(names(2), "non-finite")} for line in rounds]
    assert "Never averaged: client-01 and client-02." in first_screen(page((summary, rounds)).text)


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("finished", "is_abnormal"), [("rounds", False), ("patience", False), ("void", True), (None, True)]
)
def test_abnormal_ending_is_highlighted(finished: str | None, is_abnormal: bool) -> None:
    report = page_with_changes(plain(), finished={"reason": finished, "round": 40})
    is_highlighted = 'class="ending wrong"' in report.source
    assert is_highlighted == is_abnormal


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("epsilon", "factor"), [(0.1, "1.11"), (0.5, "1.65"), (1.0, "2.72"), (2.0, "7.39"), (4.0, "55"), (8.0, "2 981")]
)
def test_the_factor_of_the_guarantee_is_never_rounded_down(epsilon: float, factor: str) -> None:
    """The factor is exp(ε), rounded up."""
    text = page_with_changes(private(), privacy=make_privacy(names(10), epsilon=epsilon)).text
    assert f"by a factor of at most {factor}, plus 1 in 100 000." in text
    assert float(factor.replace(" ", "")) >= math.exp(epsilon)


def test_exhausted_budget_is_stated() -> None:
    """The remaining 0.0001 is rounded down to three decimals, and so counts as nothing."""
    assert "Each site has spent its whole budget: ε = 4 (unit" in (
        page_with_changes(private(), privacy=make_privacy(names(10), spent=(3.9999,))).text
    )


def test_clients_with_exhausted_budgets_are_named() -> None:
    text = page_with_changes(private(), privacy=make_privacy(names(3), spent=(4.0, 2.0, 1.0))).text
    assert "Sites have spent from ε = 1 (unit: one example, add-or-remove; δ = 1e-5) to ε = 4" in text
    assert "client-01 has nothing left." in text


def test_the_terminal_has_the_tables_of_the_page() -> None:
    text = results_in_words(RunFolder(Path("runs/level")), evenly_spread()[0], verbose=True)
    lines = [" ".join(line.split()) for line in text.splitlines()]
    assert "Performance on 449 test rows" in lines
    accuracy_lines = [line for line in lines if line.startswith("accuracy")]
    assert any(line.endswith("+82.6 (79.6 to 85.6)") for line in accuracy_lines)
    assert "client-10 449 10.0 % 92.7 % 92.6 % 94.0 % −0.1 (−3.1 to 2.9)" in lines
    assert lines.count("On 449 common test rows 92.6 % 91.3 % 94.0 %") == 1


def test_a_site_misses_only_rounds_that_asked_it() -> None:
    """client-01 is in no round's cohort, but only round 0 asked it and so lists it as absent."""
    summary, rounds = plain()
    rounds = [line | {"cohort": names(10)[1:4]} for line in rounds]
    rounds[0] |= {"cohort": names(10)[1:3], "absent": ["client-01"]}
    assert "client-01 missed 1." in page((summary, rounds)).text


def test_stored_absences_of_a_sampled_study_include_unsampled_rounds() -> None:
    row_flow = {"rounds": {"fitting": 40}, "missing_sites": {"client-01": {"fitting": 28}}}
    text = page_with_changes(private(), privacy=make_privacy(names(10)) | {"sample": 3}, row_flow=row_flow).text
    assert "client-01 missed or was not sampled for 28." in text


def test_small_count_in_the_details_gets_a_notice() -> None:
    """A dagger marks an exact count from 1 to 4."""
    table = Table("at-risk", "At risk", ("Year", "Rows"), (Row("5", ("3†",)),))
    result = _mark_small_counts(StudyResult("Survival", details=(table,)))
    assert [notice.code for notice in result.notices] == ["small-counts"]


def test_small_group_size_below_a_curve_gets_a_notice() -> None:
    plot = LinePlot("Survival", Axis("days"), Axis("share"), (), footer=(("a (n = 3†)", ()),))
    result = _mark_small_counts(StudyResult("Survival", exhibits=(Figure("curves", "Curves", (plot,)),)))
    assert [notice.code for notice in result.notices] == ["small-counts"]


def test_delta_is_never_understated() -> None:
    text = page_with_changes(private(), privacy=make_privacy(names(10)) | {"delta": 6e-5}).text
    assert "plus 1 in 16 666." in text  # 1/δ = 16 666.7, rounded down


def test_limited_report_names_members_that_took_no_part() -> None:
    summary, _ = plain()
    summary |= {"limited": "a site's view", "not_taking_part": ["north declined"]}
    assert "Not every member took part (north declined)." in page((summary, [])).text


@pytest.mark.parametrize(("budget", "left"), [(math.log(3), "0.998"), (0.3, "0.200"), (0.1, "0.000"), (0.05, "0.000")])
def test_remaining_budget_is_rounded_down(budget: float, left: str) -> None:
    assert _format_ledger("lyon", spent=0.1, budget=budget, delta=1e-5).left == left
