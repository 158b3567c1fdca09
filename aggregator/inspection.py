"""Read-only inspection of a federation: its status, and the verification of its history."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cache
from typing import Literal

from fedbucket.aggregator.next_model import compute, is_result, open_member, open_state, read_pruned, read_summary
from fedbucket.aggregator.verify_cohort import find_discrepancies, find_ending_discrepancy
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.liveness import Liveness
from fedbucket.protocol.endings import DISCARDING, VOID_REASONS, Outcome
from fedbucket.protocol.errors import CohortUnreadable, FedbucketError, NotFound, Refused
from fedbucket.protocol.kinds import find_kind
from fedbucket.protocol.public import final_reason, is_stopped, newest_model, open_model, participants, read_settings
from fedbucket.protocol.records import Cohort, Receipt, RemovedUpdate
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store
from fedbucket.protocol.weights.file import digest


@dataclass(frozen=True)
class Answer:
    """One client's state in the open round.

    Attributes:
        state: the receipt's outcome (accepted, rejected or withdrawn); "uploaded" for an update without a receipt;
            "waiting" without an update, or "late" once the deadline has passed.
        detail: why an update was rejected.
        since: seconds since the receipt, else since the upload, or since the deadline for a late client; None for a
            waiting one.
    """

    client: str
    state: Literal["accepted", "rejected", "withdrawn", "uploaded", "waiting", "late"]
    detail: str | None = None
    since: float | None = None


@dataclass(frozen=True)
class Standing:
    """One client's decision on a study.

    Attributes:
        state: approved, undecided, declined, withdrawn, expired, or invalid for a damaged or wrongly signed decision.
        code: the reason for declining.
        rounds: how many rounds it has approved, if not all.
    """

    client: str
    state: str
    code: str | None = None
    rounds: int | None = None


@dataclass(frozen=True)
class Blocking:
    """The clients without whose answer a federation cannot go on now.

    Attributes:
        awaited: what they have not sent. "shares" are their answer to the request to unmask the sum.
        since, limit: for how many seconds it has been awaited, and after how many the parent stops waiting.
    """

    awaited: Literal["decision", "heartbeat", "update", "shares"]
    clients: list[str]
    since: float
    limit: float


@dataclass(frozen=True)
class Status:
    """The status of a federation.

    Attributes:
        round: the open round; once finished, the number of the final model.
        age, deadline: seconds since the round opened, and the age after which a quorum closes it.
        finished: why it ended; None while it runs.
        answers: by client, sorted; empty once finished.
        outcome: its result; None while it runs.
        last_void: with secure aggregation, why the previous round was void, as text; None if it was not.
        stopping: whether a stop was requested and the final model does not exist yet.
        limited: whether it was read with a client's permissions, which hide the receipts and the other clients.
        copied: whether it was read from a member's copies. `round` is then the last one that the member answered.
        waiting: whether a study waits for approvals. `quorum`, `age` and `deadline` are then those of the approvals.
        decisions: the decisions of a study's clients, as far as the caller can read them.
        missing: the clients without which a study was abandoned.
        blocking: whom it waits for; None if for no client, or if the caller cannot see that.
        parent_due: for how many seconds a step of the parent has been possible and not taken; None if none is.
        liveness: for an unfinished study, when its parties were last seen and with which version; None if `copied`.
    """

    federation: str
    round: int
    rounds: int
    quorum: int
    age: float
    deadline: int
    settings_sha256: str
    finished: str | None
    answers: list[Answer]
    outcome: Outcome | None
    last_void: str | None
    stopping: bool = False
    limited: bool = False
    copied: bool = False
    waiting: bool = False
    decisions: list[Standing] = field(default_factory=list)
    missing: list[str] = field(default_factory=list)
    blocking: Blocking | None = None
    parent_due: float | None = None
    liveness: Liveness | None = None


@dataclass(frozen=True)
class Verdict:
    """Whether a round's model, optimizer state and summary can be reproduced from its cohort and the previous round.

    Attributes:
        verdict: "pruned" if the round cannot be recomputed because updates were deleted, and a record lists them.
    """

    round: int
    verdict: Literal["good", "bad", "pruned"]
    detail: str


def status(store: Store, federation: str) -> Status:
    """Return the status of `federation`; raises NotFound if it has not been started."""
    settings = read_settings(store, federation)
    newest = newest_model(store, federation)
    if newest is None:
        raise NotFound(f"{federation} in {store.url} has settings but no model yet: it was not started")
    age = store.stat(str(keys.Model(federation, newest))).age
    finished = final_reason(open_model(store, federation, newest))
    overdue = age - settings.round.deadline
    before = None
    if settings.secure_aggregation and newest:
        before = read_summary(store, federation, newest - 1)
    last_void = None
    if before and before.void_because and finished not in DISCARDING:
        last_void = VOID_REASONS[before.void_because]
    asked = [] if finished else participants(store, settings, newest)
    answers = [_answer(store, settings, client, newest, overdue) for client in asked]
    return Status(
        federation,
        newest,
        settings.total_rounds,
        settings.round.quorum,
        age,
        settings.round.deadline,
        settings.sha256,
        finished,
        answers,
        outcome(store, settings, newest, finished) if finished else None,
        last_void,
        stopping=not finished and is_stopped(store, federation),
    )


def outcome(store: Store, settings: FederationSettings, rounds: int, reason: str) -> Outcome:
    """Return the result of a federation that ended after `rounds` rounds.

    Summaries are read newest first. The last one is usually enough, because it averaged every client and changed the
    model.
    """
    read = cache(lambda round_: read_summary(store, settings.name, round_))
    summaries = (read(round_) for round_ in reversed(range(rounds)))
    moved = any(summary is not None and summary.averaged and summary.relative_change != 0 for summary in summaries)
    missing: dict[str, str] = {}
    left = set(settings.roster)
    for round_ in reversed(range(rounds)):
        if not left:
            break
        summary = read(round_)
        if summary is not None:
            left -= set(summary.averaged)
            asked = missing.keys() | participants(store, settings, round_)
            missing = {client: missing.get(client) or summary.ended_for(client) for client in sorted(left & asked)}
    if settings.round.sample or settings.study:
        never_asked = left - missing.keys()
    else:
        never_asked = set()
    kind = find_kind(settings)
    last = read(rounds - 1)
    void_at_last = last.void_rounds if last else 0
    if reason in DISCARDING:  # the discarded round is no failure
        void_at_last = max(0, void_at_last - 1)
    return Outcome(
        rounds,
        reason,
        sorted(set(settings.roster) - never_asked),
        missing,
        void_at_last,
        moved,
        fitted=kind.is_fitted(store, rounds),
        problem=kind.find_problem(store, rounds),
    )


def verify(store: Store, federation: str, workers: int = 1) -> Iterator[Verdict]:
    """Recompute each round from its cohort, and yield whether the stored model matches byte for byte."""
    settings = read_settings(store, federation)
    newest = newest_model(store, federation) or 0
    for round_ in range(newest):
        try:
            yield _verify_round(store, settings, round_, workers)
        except FedbucketError as error:
            yield Verdict(round_, "bad", str(error))
    try:
        problem = find_ending_discrepancy(store, settings)
    except FedbucketError as error:
        problem = str(error)
    if problem is not None:
        yield Verdict(max(0, newest - 1), "bad", problem)


def _verify_round(store: Store, settings: FederationSettings, round_: int, workers: int) -> Verdict:
    key = str(keys.Cohort(settings.name, round_))
    cohort = Cohort.from_bytes(store.read(key), key)
    problems = list(find_discrepancies(store, settings, cohort))
    if problems:
        return Verdict(round_, "bad", "; ".join(problems))
    found = digest(open_model(store, settings.name, round_ + 1))
    try:
        planned, computed, computed_state, change = compute(store, settings, cohort, workers, by_digest=True)
    except CohortUnreadable:
        gone = _pruned(store, cohort)
        if not gone:
            raise
        detail = (
            f"{gone} of {len(cohort.members)} updates were removed, as recorded in {keys.Pruned(settings.name, round_)}"
        )
        return Verdict(round_, "pruned", f"{detail}; the model has SHA-256 {found}")
    if computed != found and not is_result(open_model(store, settings.name, round_ + 1), planned, computed):
        return Verdict(round_, "bad", f"the model has SHA-256 {found}, its cohort gives {computed}")
    if computed_state is not None:
        state = digest(open_state(store, settings.name, round_))
        if computed_state != state:
            return Verdict(round_, "bad", f"the optimizer's state has SHA-256 {state}, expected {computed_state}")
    # Check the summary too: reports and tickets repeat it, and the next round depends on it.
    if read_summary(store, settings.name, round_) != planned.summary(settings, cohort, change):
        key = str(keys.Summary(settings.name, round_))
        return Verdict(
            round_,
            "bad",
            f"{key} differs from the summary recomputed from its cohort, the model and the previous summary",
        )
    if settings.secure_aggregation is not None:
        from fedbucket.aggregator.verify_outcome import find_outcome_discrepancy  # needs the extra "secure"

        problem = find_outcome_discrepancy(store, settings, cohort)
        if problem is not None:
            return Verdict(round_, "bad", problem)
    return Verdict(round_, "good", f"{len(cohort.members)} updates give {found}")


def _pruned(store: Store, cohort: Cohort) -> int:
    """Return how many of a cohort's updates are recorded as pruned.

    Raises:
        CohortUnreadable: another update is missing or differs from the cohort's record.
    """
    record = read_pruned(store, cohort.federation, cohort.round)
    named = set(record.removed) if record else set()
    gone = 0
    for member in cohort.members:
        as_recorded = RemovedUpdate(key=member.key, size=member.size, sha256=member.sha256)
        if as_recorded in named:  # regardless of what is at its key now
            gone += 1
        else:
            open_member(store, member, by_digest=True)
    return gone


def _answer(store: Store, settings: FederationSettings, client: str, round_: int, overdue: float) -> Answer:
    key = str(keys.Receipt(settings.name, round_, client))
    since = _age(store, key)
    if since is not None:
        receipt = Receipt.from_bytes(store.read(key), key)
        return Answer(client, receipt.outcome, f"{receipt.code}: {receipt.detail}" if receipt.code else None, since)
    for withdrawn in (False, True):
        answer = str(keys.Answer(settings.name, client, round_, withdrawn))
        try:
            since = _age(store, answer)
            if since is not None:
                return Answer(client, "uploaded", since=since)
        except Refused as error:  # not even its age is readable
            return Answer(client, "uploaded", f"cannot be read: {error}")
    if overdue >= 0:
        return Answer(client, "late", since=overdue)
    return Answer(client, "waiting")


def _age(store: Store, key: str) -> float | None:
    """Return how many seconds ago an object was created; None if there is none."""
    try:
        return store.stat(key).age
    except NotFound:
        return None
