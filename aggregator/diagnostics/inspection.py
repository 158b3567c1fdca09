"""Read-only inspection of a federation: its status, and the verification of its history.

These functions serve `fedbucket status` and `fedbucket verify`, and need read access to the parent's records. A round's
cohort is the stored list of the updates that it averaged, and the cohort's members are those updates. A *void* round
ends without using any update.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from functools import cache
from typing import Literal

from fedbucket.aggregator.diagnostics.verify_cohort import find_discrepancies, find_ending_discrepancy
from fedbucket.aggregator.diagnostics.void_rounds import VoidRound, list_void_rounds
from fedbucket.aggregator.next_model import compute, is_result, open_state, read_pruned, read_summary
from fedbucket.aggregator.replaced_updates import as_discarded
from fedbucket.aggregator.round_inputs import open_member
from fedbucket.protocol import keys
from fedbucket.protocol.attendance import read_turnout
from fedbucket.protocol.consortium.liveness import Liveness
from fedbucket.protocol.documents import find
from fedbucket.protocol.endings import DISCARDING, RunOutcome
from fedbucket.protocol.errors import CohortUnreadable, FedbucketError, NotFound, Refused
from fedbucket.protocol.kinds import find_kind
from fedbucket.protocol.public import final_reason, is_stopped, newest_model, open_model, participants, read_settings
from fedbucket.protocol.records import Cohort, Discarded, Receipt, RemovedUpdate, Stop, Summary
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.retired import require_current_methods
from fedbucket.protocol.stores import Store
from fedbucket.protocol.weights.file import digest


@dataclass(frozen=True)
class AnswerStatus:
    """One client's state in the open round.

    Attributes:
        state: the receipt's outcome (accepted, rejected or withdrawn); "uploaded" for an update or a withdrawal that
            has no receipt yet; "waiting" without either, or "late" once the deadline has passed.
        detail: why an update was rejected, or why an upload cannot be read.
        since: seconds since the client entered this state, that is, since the receipt, the upload or the deadline. It
            is None in the state "waiting", and for an upload that cannot be read.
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
        rounds: how many rounds the client has approved; None if it has approved all rounds.
    """

    client: str
    state: str
    code: str | None = None
    rounds: int | None = None


@dataclass(frozen=True)
class Blocking:
    """The clients whose answers a federation is waiting for.

    Attributes:
        awaited: the kind of answer that is missing. "shares" is the answer to the request to unmask the sum.
            "departure" is awaited from a client whose approval has expired before the start.
        since: seconds since the parent started waiting.
        limit: seconds after which the parent stops waiting.
        starts_at: when a study that has enough approvals starts without these clients, in seconds since 1970.
    """

    awaited: Literal["decision", "departure", "heartbeat", "update", "shares"]
    clients: list[str]
    since: float
    limit: float
    starts_at: float | None = None


@dataclass(frozen=True)
class Status:
    """The status of a federation.

    Attributes:
        round: the open round; once finished, the number of the final model.
        rounds: the planned number of rounds.
        age: seconds since the round opened.
        deadline: seconds after the round's opening from which a quorum is enough to close the round.
        finished: why the federation ended; None while it runs.
        answers: the state of each asked client, sorted by client; empty once finished.
        outcome: the federation's result; None while it runs.
        last_void: why the previous round was void, as text; None if it was not.
        stopping: whether a stop was requested and the final model does not exist yet.
        limited: whether the status was read with a client's permissions, which hide the receipts and the other clients.
        copied: whether the status was read from the copies in a member's private state, instead of the parent bucket.
            `round` is then the last round that the member answered.
        waiting: whether a study waits for approvals. `quorum`, `age` and `deadline` then refer to the approvals.
        decisions: the decisions of a study's clients, as far as the caller can read them.
        missing: if a study was abandoned, the clients whose absence caused that.
        blocking: the clients that the federation waits for; None if there are none, or the caller cannot see them.
        parent_due: for how many seconds the parent could have taken its next step; None if it has no step to take.
        liveness: for an unfinished study, when its parties were last seen and with which version; None if `copied`.
        skipped: the clients that the open round does not wait for, because they missed their last deadlines.
        replaced: the keys of the open round's accepted updates that have since been replaced or removed.
        void_rounds: the recent void rounds, oldest first.
        started_without: the outsiders of a study. A result names only those that its arithmetic leaves out.
        retired: why this version does not continue an unfinished study; None if it does.
    """

    federation: str
    round: int
    rounds: int
    quorum: int
    age: float
    deadline: int
    settings_sha256: str
    finished: str | None
    answers: list[AnswerStatus]
    outcome: RunOutcome | None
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
    skipped: list[str] = field(default_factory=list)
    replaced: list[str] = field(default_factory=list)
    void_rounds: list[VoidRound] = field(default_factory=list)
    started_without: list[str] = field(default_factory=list)
    retired: str | None = None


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
    end_reason = final_reason(open_model(store, federation, newest))
    void_rounds = list_void_rounds(store, federation, newest, has_ended=bool(end_reason))
    last_void = next((void.reason for void in void_rounds if void.round == newest - 1), None)

    answers = []
    final_outcome = None
    if end_reason:
        final_outcome = outcome(store, settings, newest, end_reason)
    else:
        seconds_overdue = age - settings.round.deadline
        clients = participants(store, settings, newest)
        answers = [_read_answer(store, settings, client, newest, seconds_overdue) for client in clients]
    return Status(
        federation=federation,
        round=newest,
        rounds=settings.total_rounds,
        quorum=settings.round.quorum,
        age=age,
        deadline=settings.round.deadline,
        settings_sha256=settings.sha256,
        finished=end_reason,
        answers=answers,
        outcome=final_outcome,
        last_void=last_void,
        void_rounds=void_rounds,
        stopping=not end_reason and is_stopped(store, federation),
    )


def outcome(store: Store, settings: FederationSettings, rounds: int, reason: str) -> RunOutcome:
    """Return the result of a federation that ended after `rounds` rounds.

    Summaries are read newest first, and only as far back as needed. Usually the last round averaged every client and
    changed the model, so one summary is enough.
    """

    @cache
    def summary_of(round_: int) -> Summary | None:
        return read_summary(store, settings.name, round_)

    summaries_newest_first = (summary_of(round_) for round_ in reversed(range(rounds)))
    has_model_changed = any(_changed_model(summary) for summary in summaries_newest_first)
    never_averaged, causes = _find_never_averaged(store, settings, rounds, summary_of)

    asked_clients = set(settings.roster)
    # A client may never have been asked: no round sampled it, or a consortium's study started without it.
    if settings.round.sample or settings.in_consortium:
        never_asked = never_averaged - causes.keys()
        asked_clients -= never_asked

    kind = find_kind(settings)
    last_summary = summary_of(rounds - 1)
    trailing_void_rounds = last_summary.void_rounds if last_summary else 0
    if reason in DISCARDING:  # stopping voided the open round, which does not count as a failed round
        trailing_void_rounds = max(0, trailing_void_rounds - 1)
    return RunOutcome(
        rounds=rounds,
        reason=reason,
        clients=sorted(asked_clients),
        never_averaged=causes,
        void_at_last=trailing_void_rounds,
        moved=has_model_changed,
        fitted=kind.is_fitted(store, rounds),
        problem=kind.find_problem(store, rounds),
        rarely_answered=read_turnout(store, settings),
    )


def _find_never_averaged(
    store: Store, settings: FederationSettings, rounds: int, summary_of: Callable[[int], Summary | None]
) -> tuple[set[str], dict[str, str]]:
    """Return the clients that no round averaged, and the latest cause for each one that was asked for an update."""
    never_averaged = set(settings.roster)
    last_causes: dict[str, str] = {}  # by client, why it was not averaged in the last round that asked it
    for round_ in reversed(range(rounds)):
        if not never_averaged:
            break
        summary = summary_of(round_)
        if summary is None:
            continue
        never_averaged -= set(summary.averaged)
        for client in never_averaged.intersection(participants(store, settings, round_)):
            last_causes.setdefault(client, summary.ended_for(client))
    causes = {client: last_causes[client] for client in sorted(never_averaged) if client in last_causes}
    return never_averaged, causes


def _changed_model(summary: Summary | None) -> bool:
    if summary is None or not summary.averaged:
        return False
    return summary.relative_change != 0  # None, as for a model that is fitted from sums, counts as a change


def verify(store: Store, federation: str, workers: int = 1) -> Iterator[Verdict]:
    """Recompute each round from its updates, and yield whether the stored model matches.

    Trained weights must match byte for byte, whereas a table model may differ by rounding. If the run's ending was
    recorded wrongly, one more verdict follows.

    Raises:
        RetiredStudy: the study has a retired method.
    """
    settings = read_settings(store, federation)
    require_current_methods(settings)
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
        yield Verdict(max(0, newest - 1), "bad", problem)  # report it under the last round


def _verify_round(store: Store, settings: FederationSettings, round_: int, workers: int) -> Verdict:
    """Check a round's cohort, model, optimizer state, summary and unmasking, and stop at the first that is wrong."""
    key = str(keys.Cohort(settings.name, round_))
    cohort = Cohort.from_bytes(store.read(key), key)
    discarded = find(store, str(keys.Discarded(settings.name, round_)), Discarded)
    problems = list(find_discrepancies(store, settings, cohort, discarded.replaced if discarded else ()))
    if problems:
        return Verdict(round_, "bad", "; ".join(problems))

    if discarded is None:
        return _verify_result(store, settings, cohort, workers, checks_unmasking=bool(settings.secure_aggregation))

    stop_key = str(keys.Stop(settings.name))
    void_cohort = as_discarded(cohort, Stop.from_bytes(store.read(stop_key), stop_key))
    verdict = _verify_result(store, settings, void_cohort, workers, checks_unmasking=False)
    if discarded.replaced:
        cause = f"{', '.join(map(repr, discarded.replaced))} was replaced or lost"
        return replace(verdict, detail=f"discarded by a stop, because {cause}; {verdict.detail}")
    if settings.secure_aggregation is None:
        return Verdict(round_, "bad", f"{keys.Discarded(settings.name, round_)} names no replaced or lost update")

    from fedbucket.aggregator.diagnostics.verify_outcome import find_stop_discrepancy  # needs the extra "secure"

    problem = find_stop_discrepancy(store, settings, cohort, void_cohort)
    if problem is not None:
        return Verdict(round_, "bad", problem)
    return replace(verdict, detail=f"discarded by a stop, because secret shares were missing; {verdict.detail}")


def _verify_result(
    store: Store, settings: FederationSettings, cohort: Cohort, workers: int, *, checks_unmasking: bool
) -> Verdict:
    """Check the model and the records that follow from a cohort."""
    round_ = cohort.round
    stored_sha256 = digest(open_model(store, settings.name, round_ + 1))
    try:
        recomputed, model_sha256, state_sha256, change = compute(store, settings, cohort, workers, by_digest=True)
    except CohortUnreadable:
        num_pruned = _count_pruned(store, cohort)
        if num_pruned == 0:
            raise
        pruned_key = keys.Pruned(settings.name, round_)
        detail = f"{num_pruned} of {len(cohort.members)} updates were removed, as recorded in {pruned_key}"
        return Verdict(round_, "pruned", f"{detail}; the model has SHA-256 {stored_sha256}")

    is_identical = model_sha256 == stored_sha256
    # `is_result` also accepts a table model that differs only by rounding.
    if not is_identical and not is_result(open_model(store, settings.name, round_ + 1), recomputed, model_sha256):
        return Verdict(round_, "bad", f"the model has SHA-256 {stored_sha256}, its updates give {model_sha256}")
    if state_sha256 is not None:
        stored_state_sha256 = digest(open_state(store, settings.name, round_))
        if stored_state_sha256 != state_sha256:
            return Verdict(
                round_, "bad", f"the optimizer's state has SHA-256 {stored_state_sha256}, expected {state_sha256}"
            )

    # Check the summary too: reports and tickets repeat it, and the next round depends on it.
    if read_summary(store, settings.name, round_) != recomputed.summary(settings, cohort, change):
        summary_key = str(keys.Summary(settings.name, round_))
        return Verdict(
            round_,
            "bad",
            f"{summary_key} differs from the summary recomputed from its updates, the model and the previous summary",
        )
    if checks_unmasking:
        from fedbucket.aggregator.diagnostics.verify_outcome import find_outcome_discrepancy  # needs the extra "secure"

        problem = find_outcome_discrepancy(store, settings, cohort)
        if problem is not None:
            return Verdict(round_, "bad", problem)
    return Verdict(round_, "good", f"{len(cohort.members)} updates give {stored_sha256}")


def _count_pruned(store: Store, cohort: Cohort) -> int:
    """Return how many of a cohort's updates are recorded as pruned.

    Raises:
        CohortUnreadable: another update is missing or differs from the cohort's record.
    """
    record = read_pruned(store, cohort.federation, cohort.round)
    removed_updates = set(record.removed) if record else set()
    num_pruned = 0
    for member in cohort.members:
        as_recorded = RemovedUpdate(key=member.key, size=member.size, sha256=member.sha256)
        if as_recorded in removed_updates:  # counts as pruned even if another object has been stored at its key since
            num_pruned += 1
        else:
            open_member(store, member, by_digest=True)  # raises if the update is missing or changed
    return num_pruned


def _read_answer(
    store: Store, settings: FederationSettings, client: str, round_: int, seconds_overdue: float
) -> AnswerStatus:
    """Return a client's state in the open round.

    Args:
        seconds_overdue: seconds since the round's deadline. It is negative before the deadline.
    """
    key = str(keys.Receipt(settings.name, round_, client))
    since = _read_age(store, key)
    if since is not None:
        receipt = Receipt.from_bytes(store.read(key), key)
        detail = f"{receipt.code}: {receipt.detail}" if receipt.code else None
        return AnswerStatus(client, receipt.outcome, detail, since)

    for withdrawn in (False, True):  # look for an update, then for a notice that the client skips the round
        answer_key = str(keys.Answer(settings.name, client, round_, withdrawn))
        try:
            since = _read_age(store, answer_key)
            if since is not None:
                return AnswerStatus(client, "uploaded", since=since)
        except Refused as error:  # not even its age is readable
            return AnswerStatus(client, "uploaded", f"cannot be read: {error}")
    if seconds_overdue >= 0:
        return AnswerStatus(client, "late", since=seconds_overdue)
    return AnswerStatus(client, "waiting")


def _read_age(store: Store, key: str) -> float | None:
    """Return how many seconds ago an object was created; None if there is none."""
    try:
        return store.stat(key).age
    except NotFound:
        return None
