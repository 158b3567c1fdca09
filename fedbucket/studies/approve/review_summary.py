"""The short summary that a member sees first when it reviews a study. `review_text` has the full review.

Only the purpose and the organisation's name are free text from the coordinator. All other lines are derived from the
settings, and use the columns' real names. The coordinator's labels are not shown, because they could make the study
look different from the one that actually runs. A unit is only quoted, beside the member's own quartiles.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from fedbucket.learners.kinds import kind_of
from fedbucket.learners.results.rounding import format_percent
from fedbucket.networks.tasks.site_steps import MAX_REPEATS, has_unequal_steps
from fedbucket.protocol.moment_weights import allows_moment_weights
from fedbucket.protocol.notices import Notice, list_warning_texts, without_repeats
from fedbucket.protocol.privacy.absence_cost import describe_absence_cost, describe_needed_approvals
from fedbucket.protocol.privacy.promise import TotalEpsilon, state_total_epsilon
from fedbucket.protocol.privacy.rounding import format_spent
from fedbucket.protocol.settings import FederationSettings, Table
from fedbucket.protocol.settings.client import DEFAULT_TABLE
from fedbucket.protocol.settings.private_score import SCORING_ROUNDS
from fedbucket.protocol.settings.self_tuning import can_fit_scales
from fedbucket.protocol.settings.tables.cohort import describe_criteria
from fedbucket.reports.content.study_notices import list_study_notices
from fedbucket.studies.approve.local_checks import LocalChecks
from fedbucket.studies.approve.review import Payment, Review
from fedbucket.studies.approve.review_notices import list_review_notices, warn_of_custom_code
from fedbucket.studies.approve.study_text import (
    BRIEF_CODES,
    describe_agreed_names,
    describe_analysis,
    describe_level_labels,
)
from fedbucket.studies.budget.balances import Balance
from fedbucket.studies.budget.budget_text import describe_total_epsilon, format_left
from fedbucket.wording import capitalize_first, count, format_compact, full_stop, join_first_few, series

# The headings of the summary's lines.
ASKED = "Asked"
TABLE = "Table"
LEAVES = "Leaves us"
COSTS = "Costs"
FIT = "Data fit"

_MAX_PURPOSE_WORDS = 16  # a longer purpose is cut
_MAX_NAME_WORDS = 6  # a longer name of the coordinator is cut
_MAX_UNIT_WORDS = 3  # a longer unit is cut
_MAX_NAMED_COLUMNS = 30  # the most columns that one list names
_NO_DP_CODES = ("no-privacy", "reconstruction")  # notices of a study without differential privacy
_SITE_EFFECT_CODES = ("site-effects", "noised-site-effects")  # notices of a model that shows each site's outcomes
_LETTERS_PER_WORD = 12  # turns a limit on words into one on characters, so that text without spaces is cut too


class SummaryLine(NamedTuple):
    """A statement: its emphasised start (`key`), the `rest` of it, and `notes` in smaller type.

    `tone` selects the style. "exact" marks a disclosure without noise.
    """

    key: str
    rest: str = ""
    notes: tuple[str, ...] = ()
    tone: Literal["plain", "good", "warn", "exact"] = "plain"

    def __str__(self) -> str:
        return " ".join([self.key + self.rest, *self.notes])


@dataclass(frozen=True)
class ReviewSummary:
    """The facts that matter most for the decision on a study.

    Attributes:
        kind: the kind of study, such as "Baseline table".
        purpose, coordinator: the coordinator's words, shortened and in quotation marks.
        notices: every warning and note. They are never shortened.
        facts: the summary's lines, by heading.
    """

    kind: str
    purpose: str
    coordinator: str | None
    notices: tuple[Notice, ...]
    facts: dict[str, SummaryLine]

    @property
    def danger(self) -> Notice | None:
        """The notice of a study without differential privacy, which comes before all else."""
        for notice in self.notices:
            if notice.code in _NO_DP_CODES:
                return notice
        return None

    @property
    def warnings(self) -> tuple[Notice, ...]:
        """All notices except `danger`."""
        return tuple(notice for notice in self.notices if notice != self.danger)


def summarize_study(settings: FederationSettings, notices: Sequence[Notice] | None = None) -> ReviewSummary:
    """Return the part of the summary that all members share. By default, `notices` are derived from the settings."""
    if notices is None:
        notices = list_study_notices(settings)
    study = settings.study
    assert study is not None, "only a study is reviewed"
    coordinator = study.coordinator
    if coordinator:
        coordinator = f"“{shorten(coordinator, _MAX_NAME_WORDS)}”"
    return ReviewSummary(
        kind=name_kind(settings),
        purpose=f"“{shorten(study.purpose, _MAX_PURPOSE_WORDS)}”",
        coordinator=coordinator,
        notices=without_repeats([*notices, *warn_of_custom_code(settings)]),
        facts={
            ASKED: _describe_question(settings),
            TABLE: SummaryLine(study.table or "Each member's default table", _format_column_count(settings)),
            LEAVES: _describe_updates(settings),
            COSTS: _describe_guarantee(settings, state_total_epsilon(settings)),
        },
    )


def summarize_review(review: Review) -> ReviewSummary:
    """Return the summary for one member. It may quote the local data, so it must not go on the printable sheet."""
    common = summarize_study(review.settings, list_review_notices(review))
    facts = common.facts | {TABLE: _describe_table(review), COSTS: _describe_guarantee(review.settings, review.total)}
    if review.starting_point:
        facts[ASKED] = facts[ASKED]._replace(notes=(*facts[ASKED].notes, review.starting_point))
    if review.payment is not None:  # the study would be charged to a privacy ledger
        facts[COSTS] = _describe_cost(review, review.payment, str(facts[COSTS]))
    if review.checks is not None and review.table.current is not None:  # the checks ran, and a table is offered
        facts[FIT] = _describe_fit(review)._replace(notes=tuple(_compare_units(review.settings.table, review.checks)))
    return replace(common, facts=facts)


def name_kind(settings: FederationSettings) -> str:
    """Return the title of a study's result, such as "Odds ratios"."""
    return kind_of(settings).present({}).title  # {}: the title needs no results


def shorten(text: str, most_words: int) -> str:
    """Return a text on one line, cut with an ellipsis after `most_words` words, or sooner if they are long."""
    words = text.split()
    most_letters = most_words * _LETTERS_PER_WORD
    line = " ".join(words[:most_words])
    if len(words) <= most_words and len(line) <= most_letters:
        return line
    return f"{line[:most_letters]}…"


def _describe_question(settings: FederationSettings) -> SummaryLine:
    question = full_stop(kind_of(settings).describe().model)
    table = settings.table
    if table is None:
        names = describe_agreed_names(settings, _MAX_NAMED_COLUMNS)
        return SummaryLine("", question, ("The code decides what is read.", *names))  # "": no emphasised start
    notes = [*describe_analysis(settings, _MAX_NAMED_COLUMNS), *describe_level_labels(table, BRIEF_CODES)]
    if table.person is not None:
        notes.append(f"Person column: {table.person!r}.")
    if table.include:
        notes.append(f"Only rows where {describe_criteria(table.include, table.columns)}.")
    return SummaryLine("", question, tuple(notes))


def _format_column_count(settings: FederationSettings) -> str:
    if settings.table:
        return f", {count(len(settings.table.read_columns), 'column')}"
    return ""


def _describe_updates(settings: FederationSettings) -> SummaryLine:
    """Return the line on what leaves the member, how often, and how much of it the coordinator sees."""
    rounds = settings.total_rounds
    times = {1: "once", 2: "twice"}.get(rounds, f"{rounds} times")
    absences = capitalize_first(describe_absence_cost(settings))
    notes: tuple[str, ...] = (f"The coordinator sees {_describe_visible_updates(settings)}.", f"{absences}.")
    if settings.needed_to_start < len(settings.client):
        notes += (describe_needed_approvals(settings),)
    if settings.metrics.share == "open":
        notes += ("Our metrics also leave, without noise.",)
    if settings.metrics.private_score:
        notes += (f"The last {SCORING_ROUNDS} score the model on held-out examples, covered by ε.",)
    if not settings.uses_dp:
        if settings.table is None and can_fit_scales(settings):
            notes += ("If the study scales the inputs or the targets, the first ones are exact histograms of those.",)
        if allows_moment_weights(settings):
            notes += ("Model updates also hold the sizes of our gradients, which doubles the uploads.",)
        if allows_moment_weights(settings) and has_unequal_steps(settings):
            notes += (f"A site below the mean size repeats its rows, for up to {MAX_REPEATS} times the work.",)
        if settings.uses_sums:
            key = "Exact sums"
        else:
            key = "Model updates without noise"
        return SummaryLine(key, f", {times}.", notes, "exact")
    if settings.uses_sums:
        key = "Sums with noise"
    else:
        key = "Model updates with noise"
    return SummaryLine(key, f", {times}. No rows.", notes)


def _describe_visible_updates(settings: FederationSettings) -> str:
    if settings.secure_aggregation is None:
        return "ours separately"
    notices = kind_of(settings).describe().notices
    if any(notice.code in _SITE_EFFECT_CODES for notice in notices):
        return "their total over members, which shows our own outcome rate"
    return "only their total over members"


def _describe_guarantee(settings: FederationSettings, total: TotalEpsilon | None) -> SummaryLine:
    guarantee = settings.guarantee
    if guarantee is None or total is None:
        return SummaryLine(
            "Unlimited privacy loss.", " No budget covers this study, so the ledger's ε no longer holds.", tone="exact"
        )
    return SummaryLine(describe_total_epsilon(total, guarantee, has_rows=settings.table is not None), ".")


def _describe_table(review: Review) -> SummaryLine:
    """Return the line on the member's table: the approved one, or the current one if it differs or none is approved."""
    if review.table.changes:
        table = review.table.current
    else:
        table = review.table.approved or review.table.current
    if table is None:
        return SummaryLine(f"{review.table.label!r} is not offered here.", tone="warn")
    columns = _format_column_count(review.settings)
    if table.name == DEFAULT_TABLE:
        return SummaryLine(table.source, columns)
    return SummaryLine(table.name, f" ({table.source}){columns}")


def _describe_cost(review: Review, payment: Payment, guarantee_text: str) -> SummaryLine:
    """Return the line on the study's cost: its share of the budget or, if no share is known, the new total ε."""
    cost = payment.cost
    ledger_title = repr(payment.dataset)
    notes: tuple[str, ...] = (guarantee_text,)
    for balance in review.balances:
        if balance.dataset == payment.dataset:
            ledger_title = balance.title
            notes += tuple(_list_caveats(balance))
    if payment.caveat:
        notes += (f"{capitalize_first(payment.caveat)}.",)
    budget = "the budget"
    # `is_other`: a separate ledger pays, because the study's privacy unit differs from that of client.toml's budget.
    needs_ledger_name = payment.is_other or len(review.balances) > 1 or review.settings.is_external
    if needs_ledger_name:
        budget += f" of {ledger_title}"

    if review.is_over:
        return _describe_final_cost(payment, budget)._replace(notes=notes)
    if cost.share is None or cost.share_after is None:
        key = f"The total rises to ε = {format_spent(cost.after)}"
        return SummaryLine(key, f" from {format_spent(cost.committed)}; {budget} is {payment.budget.epsilon:g}.", notes)
    if cost.after > payment.budget.epsilon:
        remainder_text = "more than is left"
    else:
        remainder_text = f"leaving {format_left(cost.share_after)}"
    return SummaryLine(f"{format_percent(cost.share)} of {budget}", f", {remainder_text}.", notes)


def _describe_final_cost(payment: Payment, budget: str) -> SummaryLine:
    """Return the line on what a study has cost, once no further round of it can be charged."""
    cost = payment.cost
    if cost.share is None or cost.share_after is None:
        total = f"The total is ε = {format_spent(cost.after)}"
        return SummaryLine("No further round is charged.", f" {total}; {budget} is {payment.budget.epsilon:g}.")
    key = f"{format_percent(cost.share)} of {budget} was spent" if cost.share else f"None of {budget} was spent"
    return SummaryLine(key, f", and {format_left(cost.share_after)} is left. No further round is charged.")


def _list_caveats(balance: Balance) -> Iterator[str]:
    if balance.without_dp:
        yield f"No overall guarantee: {join_first_few(balance.without_dp)} had no differential privacy."
    if balance.open_metrics:
        yield f"The total leaves out any metrics that {join_first_few(balance.open_metrics)} shared without noise."
    if balance.other_units_caveat:
        yield f"{capitalize_first(balance.other_units_caveat)}."
    if balance.true_bound is not None:
        # An earlier study could use one row for both training and evaluation, so those two costs add up.
        yield f"Outdated hold-out rules make the true total so far ε = {format_spent(balance.true_bound.epsilon)}."


def _compare_units(table: Table | None, checks: LocalChecks) -> Iterator[str]:
    """Yield the member's quartiles beside each agreed unit."""
    if table is None:
        return
    for name, quartiles in checks.quartiles.items():
        unit = getattr(table.columns[name], "unit", None)
        if unit:
            values = series([format_compact(float(f"{quartile:.4g}")) for quartile in quartiles])
            yield f"{name!r} should be in “{shorten(unit, _MAX_UNIT_WORDS)}”: our quartiles are {values}."


def _describe_fit(review: Review) -> SummaryLine:
    """Return the line on whether the member's data fit the study, or why they were not checked.

    The line follows the heading "Data fit", so "they" and "them" in it refer to the data.
    """
    checks = review.checks
    assert checks is not None, "the caller has checked that"
    if review.settings.is_external:
        return SummaryLine("Not checked:", " only our own code reads them.")
    if checks.data == "unfit":
        return SummaryLine("No.", tone="warn")
    if checks.data == "unreadable":
        return SummaryLine("Not checked:", " they cannot be read from here.", tone="warn")
    if checks.preflight == "refused":
        return SummaryLine("No:", " the task failed its trial on them.", tone="warn")
    # Data without a schema stay "unchecked", but they fit if the task has passed its trial on them.
    if checks.data == "unchecked" and checks.preflight != "passed":
        return SummaryLine("Not checked:", " the task could not be tried here.", tone="warn")
    warnings = list_warning_texts(checks.notices)
    if warnings:
        return SummaryLine(f"Yes, with {count(len(warnings), 'warning')}.", tone="warn")
    if checks.preflight == "passed":
        return SummaryLine("Yes.", " The task passed a trial on them.", tone="good")
    return SummaryLine("Yes.", tone="good")
