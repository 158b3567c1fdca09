"""A member's console pages: the overview, a proposed study's review, the decisions on it, and the fingerprint."""

from pathlib import PurePath
from typing import cast, get_args

from flask import Blueprint, abort, redirect, request, url_for
from werkzeug.wrappers import Response

from fedbucket.client.consortium.deciding import record_withdrawal
from fedbucket.client.consortium.member import Member
from fedbucket.files import private_scratch
from fedbucket.protocol.consortium.records import DeclineCode, proposal_key
from fedbucket.protocol.errors import ConsentRefused, PrivacyError, UpgradeNeeded
from fedbucket.protocol.settings import FederationSettings, read_client
from fedbucket.protocol.settings.client import DEFAULT_TABLE
from fedbucket.studies.approve import decisions, questions
from fedbucket.studies.approve.local_checks import run_local_checks
from fedbucket.studies.approve.review import Review, review_study
from fedbucket.studies.approve.review_sheet import write_sheet
from fedbucket.studies.approve.review_summary import summarize_review
from fedbucket.studies.approve.review_text import describe_decision, list_sections
from fedbucket.studies.budget.budget_text import describe_typical_studies
from fedbucket.studies.members.member_access import (
    describe_confirmation,
    describe_relay,
    is_waiting,
    open_member,
    refresh_study,
    relay_decision,
    study_store,
)
from fedbucket.ui.console.client_health import open_health
from fedbucket.ui.console.pages import current_party, read_field, render, render_notice, require_shown, show_document
from fedbucket.ui.console.study import render_newer_study
from fedbucket.ui.console.study_rows import list_rows, read_order
from fedbucket.ui.console.surveys import survey_member

pages = Blueprint("member", __name__)

_REFUSAL_LIFETIME = decisions.DEFAULT_DAYS * 24 * 3600  # seconds; the study stays declined afterwards


@pages.get("/")
def overview() -> str:
    """List the studies and the budgets, as `fedbucket studies` does."""
    survey = survey_member(current_party())
    order = read_order()
    tables = read_client(current_party().client_file).list_tables()
    table_names = {name: name for name in tables}
    # The member has given the default table no name, so show its file's name.
    if DEFAULT_TABLE in tables:
        table_names[DEFAULT_TABLE] = PurePath(tables[DEFAULT_TABLE].data).name
    return render(
        "member.html",
        survey=survey,
        client_state=survey.client_state,
        rows=list_rows(survey.studies, order),
        order=order,
        own_tables=table_names,
        describe_typical_studies=describe_typical_studies,
    )


@pages.post("/retry")
def retry() -> Response:
    """Ask the client on this machine to try again at once."""
    client_health = open_health(current_party())
    if not client_health.is_running():
        raise ConsentRefused("No retry is possible until you start `fedbucket client run` on this machine.")
    client_health.request_retry()
    return redirect(url_for("member.overview"), 303)


@pages.post("/studies/<name>/review")
def review(name: str) -> str:
    """Run the local checks, and show the study's review with the forms to approve or decline it."""
    try:
        member, settings = _open_study(name)
    except UpgradeNeeded as error:
        return render_newer_study(name, error)
    return _render_review(member, _build_review(member, settings))


@pages.post("/studies/<name>/sheet")
def sheet(name: str) -> str:
    """Show the study's review as a printable sheet."""
    member, settings = _open_study(name)
    with private_scratch() as folder:
        path = folder / "sheet.html"
        write_sheet(path, _build_review(member, settings), member.clock())
        return show_document(path.read_text(encoding="utf-8"), name)


@pages.post("/studies/<name>/fingerprint")
def fingerprint(name: str) -> str:
    """Show the member list's fingerprint for reading aloud.

    The request is a POST because it writes: opening the study copies it to the member's private state.
    """
    member, settings = _open_study(name)
    members = review_study(member, settings, checks=None).members
    if members is None:
        raise ConsentRefused("the member list that the study names was not published: ask the coordinator")
    return render("fingerprint.html", name=name, members=members)


@pages.post("/studies/<name>/approve")
def approve(name: str) -> str | tuple[str, int]:
    """Record an approval. The review is built again, since the console keeps nothing between two requests."""
    with current_party().changing:  # a lock, so that the two requests of a double click run in turn
        member, settings = _open_undecided(name)
        study_review = _build_review(member, settings)
        confirmed = _read_confirmed(study_review)
        try:
            _require_shown_table(study_review)
            lifetime = decisions.parse_lifetime(f"{read_field('days')}d")
            typed_fingerprint = read_field("fingerprint") or None
            final_review = decisions.approve(
                member, study_review, confirmed, typed_fingerprint, _read_decider(), lifetime
            )
        except (ConsentRefused, ValueError) as error:
            return _render_review(member, study_review, str(error)), 409
        return _relay(member, name, f"{name} is approved", describe_decision(final_review))


@pages.post("/studies/<name>/confirm-table")
def confirm_table(name: str) -> str | tuple[str, int]:
    """Confirm that an approval also applies to a changed table."""
    with current_party().changing:
        member, settings = _open_study(name)
        require_shown(settings.name, settings.sha256)  # the form must have been made for these settings
        study_review = _build_review(member, settings)
        try:
            _require_shown_table(study_review)
            decisions.confirm_table(member, study_review, _read_confirmed(study_review), _read_decider())
        except (ConsentRefused, PrivacyError) as error:
            return _render_review(member, study_review, str(error)), 409
        relay_error = relay_decision(current_party().client_file, member, settings.name)
        outcome = describe_confirmation(relay_error)
        return render_notice(f"The table of {name} is confirmed", outcome, name=name)


def _read_confirmed(study_review: Review) -> list[questions.Topic]:
    """Return the topics whose boxes were ticked.

    A box posts its question's full text. If the question has changed since, for example from "5 of 10 rounds" to
    "3 of 10 rounds", it counts as unanswered.
    """
    ticked = request.form.getlist("confirmed")
    return [question.topic for question in questions.list_questions(study_review) if question.text in ticked]


def _require_shown_table(study_review: Review) -> None:
    """Raise ConsentRefused if the member's table has changed since the review page was shown."""
    shown_digest = read_field("table")  # empty if the page showed no table
    table = study_review.table.current
    if shown_digest and table is not None and shown_digest != table.sha256:
        raise ConsentRefused("nothing was recorded: the table has changed since this page was shown. Review it again")


@pages.post("/studies/<name>/decline")
def decline(name: str) -> str:
    """Record a refusal."""
    code = read_field("code")
    if code not in get_args(DeclineCode):
        abort(400, "Choose one of the reasons.")
    with current_party().changing:
        try:
            member, settings = _open_undecided(name)
        except UpgradeNeeded as error:
            return _decline_unreadable_study(name, error.settings_sha256, cast(DeclineCode, code))
        study_review = review_study(member, settings, checks=None)
        final_review = decisions.decline(
            member, study_review, cast(DeclineCode, code), _read_decider(), _REFUSAL_LIFETIME
        )
        return _relay(member, name, f"{name} is declined", describe_decision(final_review))


def _decline_unreadable_study(name: str, settings_sha256: str, code: DeclineCode) -> str:
    """Decline a study whose settings need a later version of fedbucket."""
    party = current_party()
    member = open_member(party.client_file)
    name = decisions.select_study_to_review(member, name, party.source)
    require_shown(name, settings_sha256)
    decisions.decline_newer(member, name, settings_sha256, code, _read_decider(), _REFUSAL_LIFETIME)
    return _relay(member, name, f"{name} is declined", "Your other studies are not affected.")


@pages.route("/studies/<name>/withdraw", methods=["GET", "POST"])
def withdraw(name: str) -> str:
    """Ask whether to leave a study, and record the withdrawal. Neither needs the parent bucket."""
    party = current_party()
    member = open_member(party.client_file)
    name = decisions.select_study_to_leave(member, name, party.source)
    if decisions.is_known_to_be_over(member, name):
        raise ConsentRefused(f"{name} has already ended: there is nothing to withdraw from")
    if request.method != "POST":
        return render("withdraw.html", name=name, question=questions.ask_to_withdraw(member, name))
    with party.changing:
        record_withdrawal(member, name, _read_decider())
        consequence = "No further round is charged, and the budget that was reserved for the study is free again."
        return _relay(member, name, f"{member.id} has withdrawn from {name}", consequence)


def _open_study(name: str) -> tuple[Member, FederationSettings]:
    party = current_party()
    member = open_member(party.client_file)
    full_name = decisions.select_study_to_review(member, name, party.source)
    return member, refresh_study(member, full_name)


def _open_undecided(name: str) -> tuple[Member, FederationSettings]:
    member, settings = _open_study(name)
    require_shown(settings.name, settings.sha256)
    decisions.require_undecided(member, settings.name)
    return member, settings


def _build_review(member: Member, settings: FederationSettings) -> Review:
    """Run the local checks and return the review.

    A study and the member's budget may have different privacy units, such as a whole site and a row. The study then
    needs a separate budget, whose ε is in the form's field `other_budget`.
    """
    budget_text = read_field("other_budget")
    other_epsilon = decisions.parse_epsilon(budget_text) if budget_text else None
    client_folder = current_party().client_file.resolve().parent
    checks = run_local_checks(member, client_folder, settings)
    return review_study(member, settings, checks, other_epsilon)


def _render_review(member: Member, study_review: Review, error: str | None = None) -> str:
    """Return the review page. `error` says why the last attempt to decide was refused."""
    name = study_review.settings.name
    sections = list_sections(study_review)
    can_decide = study_review.approval is None and is_waiting(member.state, name)
    if can_decide and study_review.needs_fingerprint and study_review.members:
        # Hide the fingerprint, or people would copy it from this page instead of asking another member.
        expected = study_review.members.fingerprint
        sections["Parties"] = [paragraph.replace(f" {expected}", "") for paragraph in sections["Parties"]]
        if error:
            error = error.replace(f"the fingerprint {expected}", "another fingerprint")
    return render(
        "review.html",
        name=name,
        review=study_review,
        summary=summarize_review(study_review),
        sections=sections,
        decision=describe_decision(study_review),
        deadline=_find_deadline(member, study_review.settings) if can_decide else None,
        is_open=can_decide,
        questions=questions,
        default_days=decisions.DEFAULT_DAYS,
        error=error,
    )


def _find_deadline(member: Member, settings: FederationSettings) -> float:
    """Return the time at which the study stops waiting for decisions, in seconds since 1970."""
    assert settings.study is not None, "only a consortium's study is reviewed"
    proposal = study_store(member, settings.name).stat(proposal_key(settings.name))
    return proposal.created + settings.study.wait


def _read_decider() -> str:
    decider = read_field("decider")
    if not decider:
        raise ConsentRefused("nothing was recorded: enter the name of the person who decides")
    return decider


def _relay(member: Member, name: str, title: str, outcome: str) -> str:
    """Pass a recorded decision on to the coordinator, and return a page that says whether that worked."""
    relay_error = relay_decision(current_party().client_file, member, name)
    return render_notice(title, outcome, describe_relay(relay_error), name=name)
