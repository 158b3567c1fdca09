"""The questions that a person answers before a decision is recorded, in a terminal or in the console."""

import re
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal

from fedbucket.client.consortium.member import Member
from fedbucket.protocol.errors import ConsentRefused, FedbucketError
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.visible import escape_invisible
from fedbucket.studies.approve.review import Review
from fedbucket.wording import full_stop

Topic = Literal["unchecked-data", "real-rows", "partial", "no-privacy"]

ASK_FOR_BUDGET = "Total ε to grant for this unit, over all studies"
ASK_FOR_FINGERPRINT = (
    "The member list is new. Hear from every member, because only that reveals a site that the coordinator invented. "
    "One meeting is enough, or one list that all members see and that the coordinator does not control: there, each "
    "member gives the fingerprint that `fedbucket approve client.toml --show` prints for it"
)
ASK_TO_REQUIRE_PRIVACY = (
    "Accept only studies with differential privacy? Then a study without it cannot be approved by mistake"
)
ASK_TO_JOIN_WITHOUT_PRIVACY = (
    "Without --budget, you can approve only studies without differential privacy. Accept those?"
)
ASK_FOR_MIN_ROWS = (
    "In a study without differential privacy, how many persons must each group have at least? You then refuse a study "
    "with a smaller group. 0 sets no minimum"
)


@dataclass(frozen=True)
class Question:
    """A question that must be answered with yes."""

    topic: Topic
    text: str


def list_questions(review: Review) -> list[Question]:
    """Return the questions that an approver must confirm one by one, before the decision itself."""
    questions = []
    if review.checks is not None and review.checks.data == "unreadable":
        text = "The data cannot be read from here. Approve without checking them?"
        questions.append(Question("unchecked-data", text))
    if review.checks is not None and review.checks.linked_rows:
        # This is no refusal, which the coordinator would see, and which one row could decide.
        findings = " ".join(full_stop(escape_invisible(flaw)) for flaw in review.checks.linked_rows)
        text = (
            f"{findings} Unless that finding is mistaken, one row affects others, which distorts the result and breaks "
            "any ε. Repair the file and approve again, but do not decline because of it. Do you confirm instead that "
            "every row is a real record, and that the persons are read correctly?"
        )
        questions.append(Question("real-rows", text))
    rounds = review.affordable_rounds  # None unless the budget is too small for all rounds
    # With an existing approval, the approver is only confirming a changed table, and the approved rounds stay.
    if rounds is not None and review.approval is None:
        text = f"The budget pays for only {rounds} of {review.settings.total_rounds} rounds. Approve those?"
        questions.append(Question("partial", text))
    if not review.settings.uses_dp:
        text = "Accept that this study has no differential privacy?"
        questions.append(Question("no-privacy", text))
    return questions


def ask_to_decide(study: str, *, is_approval: bool) -> str:
    """Return the last question of an approval or a refusal."""
    verb = "Approve" if is_approval else "Decline"
    return f"{verb} {study}?"


def ask_to_confirm_table(study: str) -> str:
    """Return the question that precedes the confirmation of a changed table."""
    return f"Approve {study} for this table as it is now?"


def ask_to_withdraw(member: Member, study: str) -> str:
    """Return the question that precedes a withdrawal. It needs only the member's own copy of the settings."""
    question = f"Withdraw {member.id} from {study}? It cannot rejoin."
    with suppress(FedbucketError, OSError):  # nothing may prevent a withdrawal
        settings = read_settings(member.state, study)
        quorum = settings.round.quorum
        if quorum >= len(settings.roster):
            return f"{question} This ends the study for all members: its quorum of {quorum} needs {member.id}."
    return f"{question} If too few remain for the quorum, this ends the study for all members."


def ask_for_fingerprint(review: Review) -> str:
    """Return the request to compare the member list's fingerprint, with the id of every member."""
    assert review.members is not None, "a study without a member list has been refused before this"
    return f"Members: {', '.join(review.members.signing_keys)}. {ASK_FOR_FINGERPRINT}"


def check_fingerprint(review: Review, given: str | None) -> None:
    """Raise ConsentRefused if the fingerprint differs from the member list's, or is needed and missing."""
    assert review.members is not None, "a study without a member list has been refused before this"
    if given is None:
        if review.needs_fingerprint:
            raise ConsentRefused(f"nothing was recorded. {ask_for_fingerprint(review)}. Pass theirs with --fingerprint")
        return
    digits = re.sub(r"[\s-]", "", given).lower()
    if digits != review.members.fingerprint.replace("-", ""):
        raise ConsentRefused(
            f"nothing was recorded: the member list here does not have the fingerprint {given!r}. Unless that is a "
            "typo, members were shown different lists: use --decline members"
        )
