"""A member's console pages on a proposed study: its review, its printable sheet, and the member list's fingerprint.

A POST copies the study to private state and runs the local checks. A GET shows the kept findings beside the current
decision and budget, and neither reads a row nor writes anything.
"""

from dataclasses import dataclass

from flask import Blueprint, url_for
from werkzeug.wrappers import Response

from fedbucket.client.consortium.copies import read_copied_proposal
from fedbucket.client.consortium.member import Member
from fedbucket.files import private_scratch
from fedbucket.protocol.consortium.records import proposal_key, read_members
from fedbucket.protocol.errors import ConsentRefused, RequestError, UpgradeNeeded
from fedbucket.protocol.settings import FederationSettings
from fedbucket.studies.approve import decisions, questions
from fedbucket.studies.approve.local_checks import run_local_checks
from fedbucket.studies.approve.review import Review, read_review, review_study
from fedbucket.studies.approve.review_sheet import write_sheet
from fedbucket.studies.approve.review_summary import summarize_review
from fedbucket.studies.approve.review_text import describe_decision, list_sections
from fedbucket.studies.members.member_access import is_waiting, open_member, refresh_study, study_store
from fedbucket.ui.console.mistakes import describe_mistake
from fedbucket.ui.console.pages import current_party, read_field, render, see_page, show_document
from fedbucket.ui.console.typed_numbers import format_number, parse_positive
from fedbucket.wording import format_time

pages = Blueprint("review", __name__)


@dataclass(frozen=True)
class CheckedReview:
    """A review as it was when its checks ran.

    Attributes:
        other_epsilon: the ε to grant, if the study's privacy unit needs a budget of its own.
        checked_at: seconds since 1970.
    """

    review: Review
    other_epsilon: float | None
    checked_at: float


@pages.post("/studies/<name>/review")
def check(name: str) -> Response | tuple[str, int]:
    """Run the local checks, and go to the review."""
    try:
        member, settings = open_study(name)
    except UpgradeNeeded:
        return see_page("study.show", name=name)  # there, the member can decline it
    try:
        other_epsilon = read_other_epsilon()
    except RequestError as error:
        return render_review(member, check_study(member, settings, None), describe_mistake(error)), 422
    check_study(member, settings, other_epsilon)
    return see_page("review.show", name=settings.name)


@pages.get("/studies/<name>/review")
def show(name: str) -> str:
    """Show the study's review with the forms to approve or decline it, or else the button that runs its checks."""
    member = open_member(current_party().client_file)
    checked = _read_kept(member, name)
    if checked is None:
        return render("unchecked.html", name=name)
    return render_review(member, checked)


@pages.get("/studies/<name>/sheet")
def sheet(name: str) -> str:
    """Show the study's review as a printable sheet."""
    member = open_member(current_party().client_file)
    checked = _read_kept(member, name)
    if checked is None:
        return render("unchecked.html", name=name)
    with private_scratch() as folder:
        path = folder / "sheet.html"
        write_sheet(path, checked.review, member.clock())
        return show_document(path.read_text(encoding="utf-8"), name)


@pages.post("/studies/<name>/fingerprint")
def copy_members(name: str) -> Response:
    """Copy the study and its member list to private state, and go to the fingerprint."""
    _, settings = open_study(name)
    return see_page("review.fingerprint", name=settings.name)


@pages.get("/studies/<name>/fingerprint")
def fingerprint(name: str) -> str:
    """Show the fingerprint of the copied member list, for reading aloud."""
    member = open_member(current_party().client_file)
    settings = read_copied_proposal(member, name)
    assert settings.study is not None, "only a consortium's study is copied"
    members = read_members(member.state, member.membership(name).name, settings.study.members_sha256)
    if members is None:
        raise ConsentRefused("the member list that the study names was not published: ask the coordinator")
    return render("fingerprint.html", name=name, members=members)


def open_study(name: str) -> tuple[Member, FederationSettings]:
    """Return the member, and its up-to-date copy of a study's settings."""
    party = current_party()
    member = open_member(party.client_file)
    full_name = decisions.select_study_to_review(member, name, party.source)
    return member, refresh_study(member, full_name)


def read_other_epsilon() -> float | None:
    """Return the posted budget for a study whose privacy unit differs from that of the member's own budget."""
    text = read_field("other_budget")
    return parse_positive("other_budget", text) if text else None


def check_study(member: Member, settings: FederationSettings, other_epsilon: float | None) -> CheckedReview:
    """Run the local checks, and keep and return the review."""
    party = current_party()
    checks = run_local_checks(member, party.client_file.resolve().parent, settings)
    checked = CheckedReview(review_study(member, settings, checks, other_epsilon), other_epsilon, member.clock())
    party.kept.put(settings.name, checked)
    return checked


def render_review(member: Member, checked: CheckedReview, error: str | None = None) -> str:
    """Return the review page. `error` says why the last attempt to decide was refused."""
    review = checked.review
    name = review.settings.name
    sections = list_sections(review)
    can_decide = review.approval is None and is_waiting(study_store(member, name), name)
    if can_decide and review.needs_fingerprint and review.members:
        # Hide the fingerprint, or people would copy it from this page instead of asking another member.
        expected = review.members.fingerprint
        sections["Parties"] = [paragraph.replace(f" {expected}", "") for paragraph in sections["Parties"]]
        if error:
            error = error.replace(f"the fingerprint {expected}", "another fingerprint")
    return render(
        "review.html",
        name=name,
        address=url_for("review.show", name=name),
        review=review,
        summary=summarize_review(review),
        sections=sections,
        decision=describe_decision(review),
        deadline=_find_deadline(member, review.settings) if can_decide else None,
        is_open=can_decide,
        questions=questions,
        default_days=decisions.DEFAULT_DAYS,
        other_budget=format_number(checked.other_epsilon) if checked.other_epsilon else "",
        checked_at=format_time(checked.checked_at),
        error=error,
    )


def _read_kept(member: Member, name: str) -> CheckedReview | None:
    """Return the kept review with the current decision and budget; None if its checks have not run."""
    kept = current_party().kept.find(CheckedReview, name)
    if kept is None:
        return None
    earlier = kept.review
    review = read_review(member, earlier.settings, earlier.checks, earlier.table, kept.other_epsilon)
    return CheckedReview(review, kept.other_epsilon, kept.checked_at)


def _find_deadline(member: Member, settings: FederationSettings) -> float:
    """Return the time at which the study stops waiting for decisions, in seconds since 1970."""
    assert settings.study is not None, "only a consortium's study is reviewed"
    proposal = study_store(member, settings.name).stat(proposal_key(settings.name))
    return proposal.created + settings.study.wait
