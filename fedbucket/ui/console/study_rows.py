"""The rows in the list of studies on the console's overview page."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import PurePath
from typing import Any

from flask import request

from fedbucket.aggregator.diagnostics.inspection import Status
from fedbucket.learners.results.study import Answer
from fedbucket.reports.content.decisions import describe_own_decision, list_exceptions
from fedbucket.reports.render.text import mark_notices, mark_warnings
from fedbucket.studies.approve.review_summary import SummaryLine, name_kind, shorten
from fedbucket.studies.monitor.overview import StudyDetails
from fedbucket.studies.monitor.study_state import derive_state
from fedbucket.wording import capitalize_first, full_stop

# Seconds of waiting after which a round counts as held up. By then, a timer has triggered each site's cloud function.
HELD_UP_AFTER = 600
_TITLE_WORDS = 24


@dataclass(frozen=True)
class StudyRow:
    """One study, as a list shows it.

    Attributes:
        title: its purpose, or else its name.
        table: the name by which it asks for a table, or else the member's file.
        answer: the result of a finished study, or the progress of an unfinished one.
        deadline: when this member's time to decide ends, in seconds since 1970; None if no decision is pending.
    """

    details: StudyDetails
    title: str
    kind: str
    table: str | None
    state: SummaryLine
    answer: Answer
    notes: tuple[str, ...]
    deadline: float | None

    @property
    def warnings(self) -> list[str]:
        """Those of `notes` that warn of the study's settings or findings. The page highlights them."""
        findings = self.details.findings
        marks = mark_warnings(findings.notices) if findings else []
        return [_as_sentence(mark) for mark in (*marks, self.details.study.terms_warning) if mark]

    @property
    def name(self) -> str:
        """The study's full name."""
        return self.details.study.federation

    @property
    def is_exact(self) -> bool:
        """Whether it has no differential privacy."""
        return self.details.settings is not None and not self.details.settings.uses_dp

    @property
    def needs_decision(self) -> bool:
        """Whether it waits for this member's decision."""
        return _needs_decision(self.details)


def _rank_state(row: StudyRow) -> tuple[int, str]:
    needs_attention = row.state.tone != "plain"
    priority = 0 if needs_attention else 1
    return priority, row.state.key


ORDERS: dict[str, Callable[[StudyRow], Any]] = {
    "purpose": lambda row: row.title.casefold(),
    "kind": lambda row: row.kind,
    "date": lambda row: -(row.details.proposed_at or 0.0),  # newest first
    "state": _rank_state,
}


def read_order() -> str:
    """Return the order that the request asks for."""
    order = request.args.get("sort", "")
    return order if order in ORDERS else "date"


def list_rows(studies: Iterable[StudyDetails], order: str = "date") -> list[StudyRow]:
    """Return the rows in one of the `ORDERS`. Among equal rows, the newest comes first."""
    rows = sorted(map(_build_row, studies), key=ORDERS["date"])
    return sorted(rows, key=ORDERS[order])


def is_held_up(status: Status | None) -> bool:
    """Return whether a round has long been waiting for some clients."""
    if status is None or status.blocking is None:
        return False
    if status.waiting:  # the study still waits for approvals, so no round is open
        return False
    return status.blocking.since >= HELD_UP_AFTER  # `since` is the wait so far, in seconds


def _build_row(details: StudyDetails) -> StudyRow:
    study = details.study
    settings = details.settings
    study_settings = settings.study if settings else None
    deadline = None
    if study_settings is not None and details.proposed_at is not None and _needs_decision(details):
        deadline = details.proposed_at + study_settings.wait
    notes = (note for note in _list_notes(details) if note)
    return StudyRow(
        details,
        title=shorten(study_settings.purpose, _TITLE_WORDS) if study_settings else study.federation,
        kind=name_kind(settings) if settings else "",
        table=study.table or PurePath(study.own_data or "").name,
        state=_describe_state(details),
        answer=_find_answer(details),
        notes=tuple(map(_as_sentence, notes)),
        deadline=deadline,
    )


def _as_sentence(note: str) -> str:
    return full_stop(capitalize_first(note))


def _needs_decision(details: StudyDetails) -> bool:
    return details.study.state == "waiting" and details.study.decision == "undecided"


def _describe_state(details: StudyDetails) -> SummaryLine:
    state = details.study.state
    if _needs_decision(details):
        return SummaryLine("Your decision", tone="warn")
    if state == "running" and is_held_up(details.status):
        return SummaryLine("Held up", tone="warn")
    return SummaryLine(
        capitalize_first(state), tone="warn" if state in {"failed", "abandoned", "unreadable"} else "plain"
    )


def _find_answer(details: StudyDetails) -> Answer:
    """Return a study's main finding or, if it has none, how it ended or how far it has come."""
    status = details.status
    if details.findings is not None and details.findings.answer is not None:
        return details.findings.answer
    if status is None or status.finished:  # None: the status could not be read
        return Answer(_as_sentence(details.study.result) if details.study.result else "")
    return Answer(_as_sentence(derive_state(status).phrase))


def _list_notes(details: StudyDetails) -> Iterable[str | None]:
    """Yield the remarks below a study's answer. The caller drops those that are None or empty."""
    study = details.study
    status = details.status
    findings = details.findings
    has_answer = findings is not None and findings.answer is not None
    if findings is not None and has_answer:
        yield from mark_notices(findings.notices)
    yield study.terms_warning
    # For a finished study without a finding, `_find_answer` shows `study.result`, which includes the next two notes.
    result_shows_warnings = status is not None and not has_answer and status.finished
    if status is not None and not result_shows_warnings:
        yield "; ".join(list_exceptions(status.decisions, status.missing, status.started_without))
        yield status.outcome.warning if status.outcome else None
    has_decided = study.decision not in (None, "undecided")
    is_taking_part = study.decision == "approved" and study.state != "waiting"
    if study.decision and (study.is_outsider or (has_decided and not is_taking_part)):
        yield f"your decision: {describe_own_decision(study.decision, study.is_outsider)}"
    yield study.table_warning
    yield study.budget_warning
    if study.rejected:
        yield "some of your updates were rejected"
