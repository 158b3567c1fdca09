"""The first screen of a review, which a person reads in a minute. `review_text` has everything else.

Only the purpose and the organisation's name are the coordinator's words. All other lines come from the settings, with
the columns' own names: a label, a unit or a noun could describe another study than the one that runs.
"""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Literal, NamedTuple

from fedbucket.consortium.balances import Balance
from fedbucket.consortium.budget_text import format_epsilon, format_left
from fedbucket.consortium.protection import list_weakenings
from fedbucket.consortium.review import Payment, Review
from fedbucket.consortium.review_text import describe_member_changes
from fedbucket.consortium.table_review import describe_changes
from fedbucket.exchange.promise import can_cost_both_totals, epsilon_if_masks_fail
from fedbucket.exchange.settings import FederationSettings
from fedbucket.exchange.settings.client import DEFAULT_TABLE
from fedbucket.exchange.settings.cohort import describe_criteria
from fedbucket.learners.kinds import kind_of
from fedbucket.learners.sums.per_site import describe_disclosure
from fedbucket.results.privacy import WEAK_EPSILON
from fedbucket.results.rounding import format_percent, format_spent
from fedbucket.wording import count, full_stop, sentence, some

ASKED, TABLE, LEAVES, COSTS, FIT = "Asked", "Table", "Leaves us", "Costs", "Data fit"
_PURPOSE_WORDS, _NAME_WORDS, _LINE_WORDS = 16, 6, 22
_LETTERS_PER_WORD = 12  # bounds a text that has no spaces
_DIGEST_DIGITS = 12


class Line(NamedTuple):
    """A statement whose start is emphasised, with remarks in smaller type."""

    key: str
    rest: str = ""
    notes: tuple[str, ...] = ()
    tone: Literal["plain", "good", "warn", "exact"] = "plain"

    def __str__(self) -> str:
        return " ".join([self.key + self.rest, *self.notes])


@dataclass(frozen=True)
class Summary:
    """What decides on a study.

    Attributes:
        kind: such as "Baseline table".
        purpose, coordinator: the coordinator's words, shortened and in quotation marks.
        danger: what follows from the lack of differential privacy; None with it.
        facts: by heading.
    """

    kind: str
    purpose: str
    coordinator: str | None
    danger: Line | None
    warnings: tuple[Line, ...]
    facts: dict[str, Line]


def summarize_study(settings: FederationSettings) -> Summary:
    """Return the part that is the same for every member."""
    study = settings.study
    assert study is not None, "only a study is reviewed"
    return Summary(
        kind=name_kind(settings),
        purpose=f"“{shorten(study.purpose, _PURPOSE_WORDS)}”",
        coordinator=study.coordinator and f"“{shorten(study.coordinator, _NAME_WORDS)}”",
        danger=None if settings.guarantee else _describe_danger(settings),
        warnings=tuple(_list_study_warnings(settings)),
        facts={
            ASKED: _describe_question(settings),
            TABLE: Line(study.table or "Each member's default table", _count_columns(settings)),
            LEAVES: _describe_updates(settings),
            COSTS: _describe_guarantee(settings),
        },
    )


def summarize_review(review: Review) -> Summary:
    """Return the summary for one member. It may quote what was found in the data, so it is not for the sheet."""
    common = summarize_study(review.settings)
    facts = common.facts | {TABLE: _describe_table(review)}
    if review.payment is not None:
        facts[COSTS] = _describe_cost(review, review.payment, str(facts[COSTS]))
    if review.checks is not None and review.table.current is not None:
        facts[FIT] = _describe_fit(review)
    return replace(common, warnings=(*common.warnings, *_list_own_warnings(review)), facts=facts)


def name_kind(settings: FederationSettings) -> str:
    """Return what a study's result is called, such as "Odds ratios"."""
    return kind_of(settings).present({}).title


def shorten(text: str, most_words: int) -> str:
    """Return a text on one line, with an ellipsis after so many words."""
    words = text.split()
    kept = " ".join(words[:most_words])[: most_words * _LETTERS_PER_WORD]
    return kept if kept == " ".join(words) else f"{kept}…"


def _describe_danger(settings: FederationSettings) -> Line:
    kind = kind_of(settings)
    if set(kind.reconstruction_warnings) & set(kind.describe().warnings):
        key = "The coordinator can reconstruct single rows, including the outcome."
        return Line(key, " Secure aggregation does not prevent that.")
    if settings.sends_exact_sums:
        return Line("Exact sums can disclose individuals,", " above all in small groups.")
    return Line("Updates and models can leak training data.")


def _list_study_warnings(settings: FederationSettings) -> Iterator[Line]:
    table, guarantee, kind = settings.table, settings.guarantee, kind_of(settings)
    if settings.study is not None and settings.study.task_sha256:
        digest = settings.study.task_sha256[:_DIGEST_DIGITS]
        yield Line("Custom code runs on our data.", f" Have it reviewed: SHA-256 {digest}…")
    if settings.is_external:
        yield Line("Each member runs its own code.", " Our script must answer every round, and use only this table.")
    if table is not None and table.per_site:
        yield Line("Every member will see our own figures.", " Results are per site.")
    if table is not None and table.is_regression and table.regression.site_effects:
        yield Line("Every member will see our size, outcome rate and input means.")
    if settings.metrics.share == "open" and not settings.uses_sums:
        yield Line("Our local metrics are shared without noise.")
    unmasked = epsilon_if_masks_fail(settings)
    if guarantee is not None and guarantee.epsilon > WEAK_EPSILON:
        yield Line(f"ε = {guarantee.epsilon:g} is a weak guarantee.")
    elif unmasked is not None and unmasked > WEAK_EPSILON:
        yield Line("If secure aggregation fails, the guarantee is weak.")
    if can_cost_both_totals(settings):
        yield Line("An outdated hold-out rule raises the cost.")
    said = {*kind.reconstruction_warnings, describe_disclosure(guarantee is not None)}
    yield from (Line("", shorten(warning, _LINE_WORDS)) for warning in kind.describe().warnings if warning not in said)


def _describe_question(settings: FederationSettings) -> Line:
    question = full_stop(shorten(kind_of(settings).describe().model, _LINE_WORDS))
    criteria = settings.table.include if settings.table else {}
    if not criteria:
        return Line("", question)
    conditions = describe_criteria(criteria)
    if shorten(conditions, _PURPOSE_WORDS) != conditions:
        return Line("", question, (f"Only rows that meet criteria on {count(len(criteria), 'column')}.",))
    return Line("", question, (f"Only rows where {conditions}.",))


def _count_columns(settings: FederationSettings) -> str:
    return f", {count(len(settings.table.read_columns), 'column')}" if settings.table else ""


def _describe_updates(settings: FederationSettings) -> Line:
    rounds = settings.total_rounds
    times = {1: "once", 2: "twice"}.get(rounds, f"{rounds} times")
    seen = "only their total over members" if settings.secure_aggregation else "ours separately"
    notes = (f"The coordinator sees {seen}.",)
    if settings.guarantee is None:
        key = "Exact sums" if settings.uses_sums else "Model updates without noise"
        return Line(key, f", {times}.", notes, "exact")
    key = "Sums with noise" if settings.uses_sums else "Model updates with noise"
    return Line(key, f", {times}. No rows.", notes)


def _describe_guarantee(settings: FederationSettings) -> Line:
    guarantee = settings.guarantee
    if guarantee is None:
        return Line("The ledger's guarantee.", " No budget limits this study.", tone="exact")
    unmasked = epsilon_if_masks_fail(settings)
    fallback = "" if unmasked is None else f" (ε = {format_spent(unmasked)} if masks fail)"
    return Line(format_epsilon(guarantee.epsilon, guarantee), f"{fallback}.")


def _describe_table(review: Review) -> Line:
    table = review.table.current if review.table.changes else review.table.approved or review.table.current
    if table is None:
        return Line(f"{review.table.label!r} is not offered here.", tone="warn")
    columns = _count_columns(review.settings)
    if table.name == DEFAULT_TABLE:
        return Line(table.source, columns)
    return Line(table.name, f" ({table.source}){columns}")


def _describe_cost(review: Review, payment: Payment, guarantee: str) -> Line:
    cost = payment.cost
    balance = next((each for each in review.balances if each.dataset == payment.dataset), None)
    notes = (guarantee, *(_list_caveats(balance) if balance else ()))
    budget = "the budget"
    if payment.is_other or len(review.balances) > 1 or review.settings.is_external:
        budget += f" of {balance.title if balance else repr(payment.dataset)}"
    if cost.share is None or cost.share_after is None:
        key = f"The total rises to ε = {format_spent(cost.after)}"
        return Line(key, f" from {format_spent(cost.committed)}; {budget} is {payment.budget.epsilon:g}.", notes)
    left = "more than is left" if cost.after > payment.budget.epsilon else f"leaving {format_left(cost.share_after)}"
    return Line(f"{format_percent(cost.share)} of {budget}", f", {left}.", notes)


def _list_caveats(balance: Balance) -> Iterator[str]:
    if balance.without_dp:
        yield f"No overall guarantee: {some(balance.without_dp, 1)} had no differential privacy."
    if balance.true_bound is not None:
        yield f"Outdated hold-out rules make the true total so far ε = {format_spent(balance.true_bound.epsilon)}."


def _describe_fit(review: Review) -> Line:
    checks = review.checks
    assert checks is not None, "the caller has checked that"
    first = tuple(full_stop(sentence(shorten(finding, _LINE_WORDS))) for finding in checks.concerns[:1])
    if review.settings.is_external:
        return Line("Not checked:", " only our own code reads them.")
    if checks.data == "unfit":
        return Line("No.", notes=first, tone="warn")
    if checks.data == "unreadable":
        return Line("Not checked:", " they cannot be read from here.", tone="warn")
    if checks.preflight == "refused":
        return Line("No:", " the task failed its trial on them.", tone="warn")
    if checks.data == "unchecked" and checks.preflight != "passed":
        return Line("Not checked:", " the task could not be tried here.", tone="warn")
    if checks.concerns:
        return Line(f"Yes, with {count(len(checks.concerns), 'warning')}.", notes=first, tone="warn")
    return Line("Yes.", " The task passed a trial on them." if checks.preflight == "passed" else "", tone="good")


def _list_own_warnings(review: Review) -> Iterator[Line]:
    settings, guarantee = review.settings, review.settings.guarantee
    if review.needs_fingerprint and review.members is not None and review.approval is None:
        changes = describe_member_changes(review, most=3) or some(list(review.members.signing_keys))
        yield Line("The member list is new", f" ({changes}).")
    if changed := describe_changes(review.table, settings.name):
        yield Line("", f"{changed}.")
    if settings.is_external and review.is_deployed:
        yield Line("Our functions do not train this study.", " Our script needs their identity to reach the buckets.")
    if review.needs_budget and guarantee is not None:
        yield Line("There is no budget for this study's unit", f" (one {guarantee.unit}, {guarantee.adjacency}).")
    if review.affordable_rounds is not None and review.approval is None:
        yield Line(f"The budget pays for only {review.affordable_rounds} of {settings.total_rounds} rounds.")
    has_persons = review.table.person or (review.checks is not None and review.checks.has_repeated_persons)
    if has_persons and guarantee is not None and guarantee.unit == "example":
        yield Line("ε protects one row,", " although a person may have several.")
    yield from _describe_weakening(review)


def _describe_weakening(review: Review) -> Iterator[Line]:
    previous, guarantee = review.previous, review.settings.guarantee
    if previous is None or guarantee is None or review.approval is not None:
        return
    weakenings = list_weakenings(previous, review.settings)
    if not weakenings:
        return
    first = weakenings[0]
    if previous.guarantee is not None and previous.guarantee.in_words == guarantee.in_words:
        first = first.replace(f" ({guarantee.in_words})", "")  # the cost states the unit and δ
    more = f", and {len(weakenings) - 1} more" if weakenings[1:] else ""
    yield Line(f"Weaker protection than in {previous.name}:", f" {first}{more}.")
