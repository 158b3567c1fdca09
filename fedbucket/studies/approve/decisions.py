"""The rules for a consortium member's decisions: when it may approve, decline or withdraw from a study.

This module also selects the study that a command refers to. The argument `source` is the file that error messages name.
"""

import math
from collections.abc import Collection
from dataclasses import replace

from pydantic import TypeAdapter, ValidationError

from fedbucket.client.consortium.approvals import find_approval, has_ended, list_approvals
from fedbucket.client.consortium.bindings import describe_remedy
from fedbucket.client.consortium.deciding import record_refusal
from fedbucket.client.consortium.member import Member
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import DeclineCode
from fedbucket.protocol.errors import ConsentRefused, NotFound, StoreError
from fedbucket.protocol.settings import Seconds
from fedbucket.protocol.stores import exists
from fedbucket.reports.runs.client_buckets import list_own_studies, select_federation
from fedbucket.studies.approve.questions import Topic, check_fingerprint, list_questions
from fedbucket.studies.approve.review import Review, approve_study, build_refusal, confirm_reviewed_table, decline_study
from fedbucket.studies.members.member_access import (
    has_finished,
    is_waiting,
    read_own_decision,
    refresh_study,
    study_store,
)

LONGEST_LIFETIME = 3650 * 86400  # the maximum lifetime of an approval: ten years, in seconds
DEFAULT_DAYS = 60  # the default lifetime of an approval


def parse_lifetime(written: str) -> int:
    """Return the seconds for which an approval lasts, given as a duration such as "60d"; raises ValueError."""
    try:
        seconds: int = TypeAdapter(Seconds).validate_python(written)
    except ValidationError:
        seconds = 0  # rejected below, with the same message as a duration that is out of range
    if not 0 < seconds <= LONGEST_LIFETIME:
        raise ValueError(f"expected a duration from 1s to 3650d, such as 12h or 60d, got {written!r}")
    return seconds


def parse_epsilon(written: str) -> float:
    """Return the budget that an approver grants; raises ValueError."""
    try:
        epsilon = float(written)
    except ValueError:
        epsilon = math.nan  # rejected below
    if not 0 < epsilon < math.inf:
        raise ValueError(f"expected a positive number, got {written!r}")
    return epsilon


def select_study_to_review(member: Member, wanted: str | None, source: str) -> str:
    """Return the full name of the study `wanted`, or by default of the only one that awaits a decision."""
    if wanted is not None:
        studies = list_own_studies(member.client.settings, with_newer=True)
        return select_federation(studies, wanted, source, selection_hint="by its full name")
    waiting = list_waiting_studies(member)
    if not waiting:
        raise NotFound(describe_no_study(member))
    return select_federation(waiting, wanted=None, source=source, selection_hint="with --study")


def list_waiting_studies(member: Member) -> list[str]:
    """Return the studies that await the member's decision, also those that it can only decline without an upgrade."""
    waiting = []
    for name in list_own_studies(member.client.settings, with_newer=True):
        if find_approval(member, name) is None and is_waiting(study_store(member, name), name):
            waiting.append(name)
    return waiting


def describe_no_study(member: Member) -> str:
    """Say that no study awaits the member."""
    message = f"no study waits for a decision of {member.id}: `fedbucket studies` lists all."
    # A `relayed` member sees only the studies that its cloud function has copied from the parent bucket.
    if any(membership.relayed for membership in member.client.settings.consortium):
        message += " A new study appears after the next sweep of your site's cloud function."
    return message


def require_undecided(member: Member, study: str) -> None:
    """Raise ConsentRefused if the member has already decided on a study, or if the study has started or ended."""
    decision = read_own_decision(member, study)
    if decision != "undecided":
        message = f"{member.id} has already decided on {study}: {decision}. That cannot be changed."
        if decision == "approved":
            message += " To leave the study, run `fedbucket withdraw`. To accept a changed table, add --confirm-table."
        elif decision == "expired":
            message += f" Run `fedbucket withdraw`. The coordinator can ask again by `fedbucket start --from {study}`."
        raise ConsentRefused(message)
    if not is_waiting(member.state, study):
        raise ConsentRefused(f"{study} no longer waits for approvals: it has started or ended")


def require_approvable(review: Review) -> None:
    """Raise ConsentRefused if the study cannot be approved, whatever the approver confirms."""
    if review.refusals:  # the obstacles that the review has found
        raise ConsentRefused("\n  ".join([f"{review.settings.name} cannot be approved:", *review.refusals]))
    if review.needs_budget:
        raise ConsentRefused(
            "nothing was recorded: the study protects a unit that has no budget. Open a separate ledger for it with "
            "--other-budget EPSILON, or use --decline budget"
        )


def approve(
    member: Member, review: Review, confirmed: Collection[Topic], fingerprint: str | None, approver: str, lifetime: int
) -> Review:
    """Record an approval for `lifetime` seconds, and return the updated review. `relay_decision` sends the approval.

    Args:
        confirmed: the topics of `list_questions` to which the approver has said yes.
        fingerprint: the member list's fingerprint, as the approver received it from the other members.

    Raises:
        ConsentRefused: the study cannot be approved, or a question is unconfirmed. Nothing was recorded.
    """
    require_approvable(review)
    _require_answers(review, confirmed)
    check_fingerprint(review, fingerprint)
    name = review.settings.name
    _require_still_undecided(member, name)
    approval = approve_study(member, review, approver, lifetime)
    return replace(review, approval=approval, decision=read_own_decision(member, name))


def require_confirmable(member: Member, review: Review) -> None:
    """Raise ConsentRefused unless the approval can be moved to the table that the member now uses for the study."""
    name = review.settings.name
    approval = review.approval
    if approval is None or has_ended(member, name):
        raise ConsentRefused(f"{member.id} has no approval of {name} in force, so there is no table to confirm")
    require_approvable(review)
    if not review.table.can_confirm:
        remedy = describe_remedy(name, is_released=True)
        raise ConsentRefused(f"an update was released for {name}, so its table can no longer be changed. {remedy}")
    payment = review.payment  # the ledger that the study would now charge
    # If the study's privacy unit needs a separate ledger (`is_other`), the approval must have granted its budget.
    if payment is not None and payment.is_other and payment.budget != approval.other_budget:
        raise ConsentRefused(
            f"nothing was recorded: the approval of {name} did not grant the budget of the ledger {payment.dataset!r}. "
            "Restore the table, or withdraw"
        )


def confirm_table(member: Member, review: Review, confirmed: Collection[Topic], approver: str) -> Review:
    """Move a study's approval to the reviewed table, and return the updated review.

    Args:
        confirmed: the topics of `list_questions` to which the approver has said yes.

    Raises:
        ConsentRefused, BudgetExceeded: the table cannot be confirmed, or a question is unconfirmed. Nothing was
            recorded.
    """
    require_confirmable(member, review)
    _require_answers(review, confirmed)
    confirm_reviewed_table(member, review, approver)
    return replace(review, table=replace(review.table, approved=review.table.current, changes=()))


def _require_answers(review: Review, confirmed: Collection[Topic]) -> None:
    unanswered = [question.text for question in list_questions(review) if question.topic not in confirmed]
    if unanswered:
        raise ConsentRefused(f"nothing was recorded. Not confirmed: {' '.join(unanswered)}")


def decline(member: Member, review: Review, code: DeclineCode, approver: str, lifetime: int) -> Review:
    """Record a refusal, and return the updated review.

    A refusal is stored as an approval record whose answer is `code`, so it too has an `approver` and a `lifetime`.
    """
    name = review.settings.name
    _require_still_undecided(member, name)
    refusal = decline_study(member, review.settings, code, approver, lifetime)
    return replace(review, approval=refusal, decision=read_own_decision(member, name))


def decline_newer(
    member: Member, study: str, settings_sha256: str, code: DeclineCode, approver: str, lifetime: int
) -> None:
    """Record a refusal of a study whose settings this version cannot read."""
    require_undecided(member, study)
    record_refusal(member, build_refusal(member, study, settings_sha256, code, approver, lifetime))


def select_study_to_leave(member: Member, wanted: str | None, source: str) -> str:
    """Return the full name of the approved study `wanted`, or by default of the only one that still runs.

    The client's own buckets are enough for this, so the parent cannot prevent a withdrawal.
    """
    approved = []
    for membership in member.client.settings.consortium:
        for approval in list_approvals(member, membership.name):
            if approval.answer == "ready":  # any other answer is a refusal's code
                approved.append(approval.federation)

    if wanted is None:
        unrevoked = [name for name in approved if not exists(member.approvals, str(keys.Revocation(name)))]
        names = [name for name in unrevoked if not is_known_to_be_over(member, name)]
    else:
        names = [name for name in approved if _is_called(name, wanted)]
    if not names:
        study = repr(wanted) if wanted else "any study that still runs"
        raise NotFound(
            f"{member.id} has not approved {study}, so there is "
            "nothing to withdraw from. To refuse a waiting study, run `fedbucket approve --decline CODE`"
        )
    return select_federation(names, wanted, source, selection_hint="with --study")


def _is_called(study: str, name: str) -> bool:
    """Return whether `name` is a study's name, with or without its consortium."""
    _, _, short_name = study.partition(".")
    return name in (study, short_name)


def is_known_to_be_over(member: Member, study: str) -> bool:
    """Return whether a study has ended; False if the parent bucket cannot be reached."""
    try:
        return has_finished(member, study)
    except StoreError, OSError:
        return False


def _require_still_undecided(member: Member, study: str) -> None:
    """Check again that the study awaits a decision, because a review can take hours; raises ConsentRefused."""
    refresh_study(member, study)
    require_undecided(member, study)
