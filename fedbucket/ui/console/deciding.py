"""A member's decisions in the console: approving, declining, confirming a changed table, and withdrawing.

Each decision leads to a page with its outcome. A repeated identical decision, as from a double click, leads there too.
"""

from contextlib import suppress
from dataclasses import dataclass, replace
from typing import cast, get_args

from flask import Blueprint, abort, request
from werkzeug.wrappers import Response

from fedbucket.client.consortium.approvals import find_approval
from fedbucket.client.consortium.deciding import record_withdrawal
from fedbucket.client.consortium.member import Member
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import DeclineCode
from fedbucket.protocol.errors import ConsentRefused, FedbucketError, PrivacyError, RequestError, UpgradeNeeded
from fedbucket.protocol.stores import exists
from fedbucket.studies.approve import decisions, questions
from fedbucket.studies.approve.review import Review, review_study
from fedbucket.studies.approve.review_text import describe_decision
from fedbucket.studies.members.member_access import (
    describe_confirmation,
    describe_relay,
    open_member,
    read_own_decision,
    relay_decision,
    study_store,
)
from fedbucket.ui.console.mistakes import describe_mistake
from fedbucket.ui.console.pages import (
    current_party,
    read_field,
    render,
    render_notice,
    require_shown,
    see_page,
)
from fedbucket.ui.console.review import CheckedReview, check_study, open_study, read_other_epsilon, render_review
from fedbucket.ui.console.typed_numbers import parse_count

pages = Blueprint("deciding", __name__)

_DAY = 24 * 3600  # seconds
_REFUSAL_LIFETIME = decisions.DEFAULT_DAYS * _DAY  # the study stays declined afterwards
_WITHDRAWN = "No further round is charged, and the budget that was reserved for the study is free again."


@dataclass(frozen=True)
class _Outcome:
    """What the console says of a recorded decision.

    Attributes:
        decision: the member's decision at that time. The outcome is not shown once that has changed.
        delivery: a sentence on whether the coordinator had been informed then; None if `summary` covers that.
    """

    decision: str
    title: str
    summary: str
    delivery: str | None


@pages.post("/studies/<name>/approve")
def approve(name: str) -> Response | tuple[str, int]:
    """Record an approval. The checks run again, since the data may have changed after the review."""
    with current_party().changing:  # a lock, so that the two requests of a double click run in turn
        member, settings = open_study(name)
        require_shown(settings.name, settings.sha256)
        if _repeats_approval(member, settings.name):
            review = review_study(member, settings, checks=None)
            return _relay(member, settings.name, f"{name} is approved", describe_decision(review))
        decisions.require_undecided(member, settings.name)
        checked = check_study(member, settings, read_other_epsilon())
        review = checked.review
        try:
            _require_shown_table(review)
            fingerprint = read_field("fingerprint") or None
            lifetime = _read_lifetime()
            review = decisions.approve(member, review, _read_confirmed(review), fingerprint, _read_decider(), lifetime)
        except (ConsentRefused, RequestError) as error:
            return render_review(member, checked, describe_mistake(error)), 409
        return _relay(member, settings.name, f"{name} is approved", describe_decision(review))


@pages.post("/studies/<name>/confirm-table")
def confirm_table(name: str) -> Response | tuple[str, int]:
    """Confirm that an approval also applies to a changed table."""
    party = current_party()
    with party.changing:
        member, settings = open_study(name)
        require_shown(settings.name, settings.sha256)  # the form must have been made for these settings
        checked = check_study(member, settings, read_other_epsilon())
        review = checked.review
        is_repeat = review.decision == "approved" and review.table.approved == review.table.current
        try:
            _require_shown_table(review)
            if not is_repeat:
                review = decisions.confirm_table(member, review, _read_confirmed(review), _read_decider())
        except (ConsentRefused, PrivacyError) as error:
            return render_review(member, checked, str(error)), 409
        party.kept.put(settings.name, replace(checked, review=review))
        summary = describe_confirmation(relay_decision(party.client_file, member, settings.name))
        party.kept.put(settings.name, _Outcome(review.decision, f"The table of {name} is confirmed", summary, None))
        return see_page("deciding.show_outcome", name=settings.name)


@pages.post("/studies/<name>/decline")
def decline(name: str) -> Response | tuple[str, int]:
    """Record a refusal."""
    if read_field("code") not in get_args(DeclineCode):
        abort(400, "Choose one of the reasons.")
    code = cast(DeclineCode, read_field("code"))
    with current_party().changing:
        try:
            member, settings = open_study(name)
        except UpgradeNeeded as error:
            return _decline_unreadable_study(name, error.settings_sha256, code)
        require_shown(settings.name, settings.sha256)
        review = review_study(member, settings, checks=None)
        try:
            if not _repeats_decision(member, settings.name, code, _REFUSAL_LIFETIME):
                review = decisions.decline(member, review, code, _read_decider(), _REFUSAL_LIFETIME)
        except ConsentRefused as error:
            return render_review(member, CheckedReview(review, None, member.clock()), str(error)), 409
        return _relay(member, settings.name, f"{name} is declined", describe_decision(review))


def _decline_unreadable_study(name: str, settings_sha256: str, code: DeclineCode) -> Response:
    """Decline a study whose settings need a later version of fedbucket."""
    party = current_party()
    member = open_member(party.client_file)
    name = decisions.select_study_to_review(member, name, party.source)
    require_shown(name, settings_sha256)
    if not _repeats_decision(member, name, code, _REFUSAL_LIFETIME):
        decisions.decline_newer(member, name, settings_sha256, code, _read_decider(), _REFUSAL_LIFETIME)
    return _relay(member, name, f"{name} is declined", "Your other studies are not affected.")


@pages.route("/studies/<name>/withdraw", methods=["GET", "POST"])
def withdraw(name: str) -> str | Response:
    """Ask whether to leave a study, and record the withdrawal. Neither needs the parent bucket."""
    party = current_party()
    member = open_member(party.client_file)
    name = decisions.select_study_to_leave(member, name, party.source)
    with party.changing:
        has_withdrawn = read_own_decision(member, name) == "withdrawn"
        is_over = not has_withdrawn and decisions.is_known_to_be_over(member, name)
        if request.method != "POST":
            if has_withdrawn or is_over:
                return see_page("deciding.show_outcome", name=name)
            return render("withdraw.html", name=name, question=questions.ask_to_withdraw(member, name))
        if is_over:
            raise ConsentRefused(f"{name} has already ended: there is nothing to withdraw from")
        record_withdrawal(member, name, _read_decider())  # a repeat changes nothing
        return _relay(member, name, f"{member.id} has withdrawn from {name}", _WITHDRAWN)


@pages.get("/studies/<name>/decision")
def show_outcome(name: str) -> str | Response:
    """Show the outcome of the last decision while it is still true, and otherwise the study."""
    party = current_party()
    member = open_member(party.client_file)
    outcome = party.kept.find(_Outcome, name)
    if outcome is None or outcome.decision != read_own_decision(member, name):
        return see_page("study.show", name=name)
    if outcome.delivery is None:
        return render_notice(outcome.title, outcome.summary, name=name)
    delivery = describe_relay(None) if _was_delivered(member, name, outcome.decision) else outcome.delivery
    return render_notice(outcome.title, outcome.summary, delivery, name=name)


def _relay(member: Member, name: str, title: str, summary: str) -> Response:
    """Pass a recorded decision on to the coordinator, and go to the page that says whether that worked."""
    party = current_party()
    delivery = describe_relay(relay_decision(party.client_file, member, name))
    party.kept.put(name, _Outcome(read_own_decision(member, name), title, summary, delivery))
    return see_page("deciding.show_outcome", name=name)


def _was_delivered(member: Member, name: str, decision: str) -> bool:
    """Return whether the decision is known to be in the parent bucket by now."""
    key = keys.Departure(name, member.id) if decision == "withdrawn" else keys.Decision(name, member.id)
    with suppress(FedbucketError, OSError):
        return exists(study_store(member, name), str(key))
    return False


def _repeats_approval(member: Member, name: str) -> bool:
    with suppress(RequestError):  # such days differ from those of any approval
        is_in_force = read_own_decision(member, name) == "approved"
        return is_in_force and _repeats_decision(member, name, "ready", _read_lifetime())
    return False


def _repeats_decision(member: Member, name: str, answer: str, lifetime: int) -> bool:
    """Return whether the same person has already recorded the same answer, for the same time."""
    recorded = find_approval(member, name)
    if recorded is None:
        return False
    recorded_lifetime = recorded.expires_at - recorded.decided_at
    return (recorded.answer, recorded.approver, recorded_lifetime) == (answer, read_field("decider"), lifetime)


def _read_lifetime() -> int:
    """Return the seconds for which the approval lasts."""
    days = parse_count("days", read_field("days"))
    if days * _DAY > decisions.LONGEST_LIFETIME:
        raise RequestError("days", f"expected at most {decisions.LONGEST_LIFETIME // _DAY}, got {days}")
    return days * _DAY


def _read_confirmed(review: Review) -> list[questions.Topic]:
    """Return the topics whose boxes were ticked.

    A box posts its question's full text. If the question has changed since, for example from "5 of 10 rounds" to
    "3 of 10 rounds", it counts as unanswered.
    """
    ticked = request.form.getlist("confirmed")
    return [question.topic for question in questions.list_questions(review) if question.text in ticked]


def _require_shown_table(review: Review) -> None:
    """Raise ConsentRefused if the member's table has changed since the review page was shown."""
    shown_digest = read_field("table")  # empty if the page showed no table
    table = review.table.current
    if shown_digest and table is not None and shown_digest != table.sha256:
        raise ConsentRefused("nothing was recorded: the table has changed since this page was shown. Review it again")


def _read_decider() -> str:
    decider = read_field("decider")
    if not decider:
        raise ConsentRefused("nothing was recorded: enter the name of the person who decides")
    return decider
