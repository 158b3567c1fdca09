"""The full text of a member's review of a study.

The terminal and the *sheet*, a printable page for the data protection officer, show the same sections.
"""

import sys
from collections.abc import Iterator
from dataclasses import asdict
from typing import Any

from fedbucket.client.ledger.without_dp import describe_without_dp
from fedbucket.learners.kinds import kind_of
from fedbucket.learners.results.rounding import format_percent
from fedbucket.protocol.privacy.earlier_training import state_model_privacy
from fedbucket.studies.approve.review import Review
from fedbucket.studies.approve.review_notices import describe_member_changes, list_review_notices
from fedbucket.studies.approve.study_text import SHEET_NAMES, describe_coordinator, describe_study
from fedbucket.studies.budget.budget_text import describe_total_epsilon, format_left
from fedbucket.studies.members.table_review import describe_table, table_json
from fedbucket.studies.propose.changes import describe_changes, find_changes
from fedbucket.studies.propose.protection import list_weakenings
from fedbucket.wording import capitalize_first, format_time, join_first_few

_DATA_VERDICTS = {
    "fits": "The local data fit the study's schema.",
    "unfit": "The local data do not fit the study.",
    "unreadable": "The local data were not checked: they cannot be read from here.",
    "unchecked": "The local data were not checked against a schema: a custom task has none.",
}
_OFFER_ANOTHER = (
    "If the study needs another table, offer that table: `fedbucket offer client.toml --table {name} --data PATH`."
)
_SHEET_CHANGES = 6  # the most changes that the one-page sheet lists
_SHEET_VALUE_LENGTH = 40  # the most characters of a changed value on the sheet


def list_sections(review: Review, brief: bool = False) -> dict[str, list[str]]:
    """Return the paragraphs under each heading. They quote text from the parent, which the caller must escape.

    Args:
        brief: shorten long lists to fit one page, and leave out what was found in the data.
    """
    settings = review.settings
    assert settings.study is not None, "only a study is reviewed"
    sections = {
        "Purpose": [f"“{settings.study.purpose}” (the coordinator's words)"],
        "Parties": list(_describe_parties(review, brief)),
        **describe_study(settings, brief, review.earlier_training),
        "Changes": _describe_changes(review, brief),
        "Table": list(describe_table(review.table)),
        "Data": _describe_data(review, brief),
        "Budget": list(describe_budget(review)),
    }
    if review.starting_point:
        sections["Changes"].append(review.starting_point)
    sections["Retention"] += _describe_working_files(review)  # `describe_study` provides this heading
    return {heading: lines for heading, lines in sections.items() if lines}


def _describe_data(review: Review, brief: bool) -> list[str]:
    checks = review.checks
    if checks is None or review.table.current is None:  # no checks ran, or the member offers no table for the study
        return []
    if brief:
        return [_DATA_VERDICTS[checks.data]]
    lines = [_DATA_VERDICTS[checks.data], *checks.details]
    if checks.data == "unfit":
        advice = _OFFER_ANOTHER.format(name=review.table.label or "NAME")
        if review.table.label is None:  # the study names no table, and so reads the member's default one
            advice += " The coordinator then proposes the study again, with `start --table NAME`."
        lines.append(advice)
    return lines


def describe_budget(review: Review) -> Iterator[str]:
    """Yield the balance of every ledger, and the study's effect on the ledger that pays."""
    guarantee = review.settings.guarantee
    payment = review.payment
    for balance in review.balances:
        yield f"Ledger {balance.title}: {balance}."
    without_dp_caveat = describe_without_dp(review.without_dp)
    if without_dp_caveat and not review.balances:  # otherwise the balances above already include the caveat
        yield f"{capitalize_first(without_dp_caveat)}."
    if guarantee is None:
        yield "No budget limits what this study reveals. The ledger only notes that it took place."
        return
    if payment is None:  # the member has no budget for the study's unit, or offers no table
        return
    if payment.is_other:  # the study's privacy unit differs from that of client.toml's budget
        adjective = "new" if payment.is_new else "separate"
        yield (
            f"The {adjective} ledger {payment.dataset!r} pays. The ε of different units "
            "cannot be added up, although they may concern the same people."
        )
    if payment.caveat:
        yield f"{capitalize_first(payment.caveat)}."
    if review.is_over:
        yield "No further round of this study is charged."
        return
    if review.total is not None:
        charge = describe_total_epsilon(review.total, guarantee, has_rows=review.settings.table is not None)
        yield f"The study alone is charged {charge}."
    yield (
        f"Before this study: ε = {payment.cost.committed:.4g}, with other studies' reservations. After it: "
        f"ε = {payment.cost.after:.4g} of {payment.budget.epsilon:g} ({payment.budget.in_words})."
    )
    if payment.cost.share is not None and payment.cost.share_after is not None:
        remaining_share = format_left(committed_share=payment.cost.share_after)
        yield (
            f"The study takes {format_percent(payment.cost.share)} of that budget, and leaves "
            f"{remaining_share}. Shares add up, and ε values do not."
        )


def describe_decision(review: Review) -> str:
    """Return who decided what, and when."""
    approval = review.approval
    if approval is None:
        return "Not decided."
    by_whom_and_when = f"by {approval.approver} on {format_time(approval.decided_at)}"
    if approval.answer != "ready":  # the record holds a refusal
        return f"{capitalize_first(review.decision)} {by_whom_and_when}."
    extent = ""
    if approval.rounds:  # None approves all rounds
        extent = f" for the first {approval.rounds} of {review.settings.total_rounds} rounds"
    if review.decision == "approved":
        return f"Approved{extent} {by_whom_and_when}, valid until {format_time(approval.expires_at)}."
    ending = capitalize_first(review.decision)
    if review.revocation is not None:
        ending = f"Withdrawn by {review.revocation.approver} on {format_time(review.revocation.decided_at)}"
    elif review.decision == "expired":
        ending += f" on {format_time(approval.expires_at)}"
    return f"{ending}. The approval was given{extent} {by_whom_and_when}."


def review_json(review: Review) -> dict[str, Any]:
    """Return the output of `approve --json`."""
    settings = review.settings
    payment = review.payment
    approval = review.approval
    cost = None
    if payment:
        cost = {"dataset": payment.dataset, "budget": payment.budget.model_dump(), **asdict(payment.cost)}
    return {
        "client": review.client,
        "federation": settings.name,
        "decision": review.decision,
        "approval": approval.model_dump(mode="json", exclude={"members"}) if approval else None,
        "refusals": review.refusals,
        "fingerprint": review.members.fingerprint if review.members else None,
        "needs_fingerprint": review.needs_fingerprint,
        "members": list(review.members.signing_keys) if review.members else None,
        "privacy_statement": str(state_model_privacy(settings, review.earlier_training)),
        "previous_study": review.previous.name if review.previous else None,
        "changes": {path: {"before": old, "after": new} for path, (old, new) in _find_changes(review).items()},
        "origin": review.origin.model_dump(include={"source", "study"}) if review.origin else None,
        "weaker_protection": list_weakenings(review.previous, settings) if review.previous else [],
        "checks": review.checks.to_json() if review.checks else None,
        "table": table_json(review.table),
        "budgets": [balance.in_json for balance in review.balances],
        "studies_without_dp": list(review.without_dp),
        "warnings": list(kind_of(settings).describe().warnings),
        "notices": [notice.to_json() for notice in list_review_notices(review)],
        "charged": review.total._asdict() if review.total else None,
        "working_files_deleted_by": "client prune" if review.is_deployed else "client run",
        "cost": cost,
        "settings_sha256": settings.sha256,
        "settings": settings.model_dump(mode="json"),
    }


def _describe_parties(review: Review, brief: bool) -> Iterator[str]:
    """Yield the sites with their declared sizes, the coordinator, and whether the member list is confirmed."""
    settings = review.settings
    members = review.members
    if settings.protects_persons:
        units = "persons"
    elif settings.table:
        units = "rows"
    else:
        units = "examples"
    roster = [client for client in settings.roster if client != review.client]
    if review.client in settings.roster:
        roster.insert(0, review.client)
    clients = [f"{client} ({settings.declared(client).examples})" for client in roster]
    most_names = SHEET_NAMES // 2 if brief else sys.maxsize  # half as many, because each name comes with a size
    yield f"Sites, with their declared {units}: {join_first_few(clients, most_names)}."
    coordinator = describe_coordinator(settings.study.coordinator if settings.study else None)
    yield f"{coordinator} It receives the updates in {review.parent}. Every member can read the models."
    if members is None:
        return
    # `signing_keys` has an entry for every member of the consortium.
    others = [client for client in members.signing_keys if settings.entry(client) is None]
    if others:
        yield f"Members outside this study: {join_first_few(others, most_names)}."
    changes = describe_member_changes(review, most_names)
    if not review.needs_fingerprint:
        status = f"it has only lost members ({changes})" if changes else "unchanged"
        yield f"Member list {members.fingerprint}: {status} since it was confirmed."
        return
    if review.approval and review.approval.members:  # a refusal records no member list
        status = "confirmed with this approval"
    else:
        status = "not yet confirmed"
    if changes:
        status += f" ({changes})"
    yield f"Member list {members.fingerprint}: {status}."


def _describe_working_files(review: Review) -> list[str]:
    """Return a sentence on deleting the member's embeddings or checkpoints; an empty list if it has neither."""
    table = review.settings.table
    has_embeddings = table is not None and table.encoder is not None
    if review.settings.uses_sums and not has_embeddings:  # the checkpoints of a study of sums are only placeholders
        return []
    if has_embeddings:
        files = "embeddings of its rows"
    else:
        files = "training checkpoints"
    if review.is_deployed:
        return [f"{review.client}'s function cannot delete the {files}: run `fedbucket client prune` after the study."]
    return [f"{review.client} deletes the {files} when the study or its approval ends."]


def _describe_changes(review: Review, brief: bool) -> list[str]:
    previous = review.previous
    if previous is None:
        return [f"{review.client} has approved no earlier study of this consortium."]
    changes = describe_changes(previous, review.settings, longest=_SHEET_VALUE_LENGTH if brief else None)
    if not changes:
        return [f"Since {previous.name}: none."]
    if not brief:
        return [f"Since {previous.name}:", *map(str, changes)]
    sentences = [f"{change.sentence}." for change in changes[:_SHEET_CHANGES]]
    if len(changes) > _SHEET_CHANGES:
        sentences.append(f"And {len(changes) - _SHEET_CHANGES} more.")
    return [f"Since {previous.name}: " + " ".join(sentences)]


def _find_changes(review: Review) -> dict[str, tuple[Any, Any]]:
    if review.previous:
        return find_changes(review.previous, review.settings)
    return {}
