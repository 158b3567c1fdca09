"""Read a federation's status with a client's permissions.

In the parent bucket, a client can read `public/` and its own folder in `updates/`. It cannot read the receipts and
summaries in `rounds/`, on which the full status of `inspection` is based.
"""

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress

from fedbucket.aggregator.diagnostics.inspection import AnswerStatus, Status
from fedbucket.protocol import keys
from fedbucket.protocol.attendance import read_turnout
from fedbucket.protocol.endings import DISCARDING, RunOutcome
from fedbucket.protocol.errors import AccessDenied, NotFound
from fedbucket.protocol.kinds import find_kind
from fedbucket.protocol.listing import list_keys
from fedbucket.protocol.outsiders import read_outsiders
from fedbucket.protocol.public import (
    final_reason,
    is_stopped,
    newest_model,
    open_model,
    participants,
    read_rejections,
    read_settings,
)
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import ObjectInfo, Store

LIMITED = "Limited view: these credentials cannot read rounds/, so other sites and per-round results are not shown."
_DENIED = (AccessDenied, PermissionError)  # listing a file:// bucket raises the operating system's error


def can_read_rounds(store: Store, federation: str) -> bool:
    """Return whether the caller may read the parent's records; a client may not."""
    try:
        _try_listing(store, keys.receipts(federation, round_=0))
    except _DENIED:
        return False
    return True


def public_status(store: Store, federation: str) -> Status:
    """Return the status, with answers of only those clients whose updates are readable; raises NotFound."""
    settings = read_settings(store, federation)
    newest_round = newest_model(store, federation)
    if newest_round is None:
        raise NotFound(f"{federation} in {store.url} has settings but no model yet: it was not started")
    age = store.stat(str(keys.Model(federation, newest_round))).age
    end_reason = final_reason(open_model(store, federation, newest_round))  # None while the run continues
    readable = readable_clients(store, settings)

    answers = []
    outcome = None
    if end_reason:
        outcome = public_outcome(store, settings, newest_round, end_reason, readable)
    else:
        seconds_overdue = age - settings.round.deadline
        clients = [client for client in participants(store, settings, newest_round) if client in readable]
        answers = [_read_answer(store, settings, client, newest_round, seconds_overdue) for client in clients]
    return Status(
        federation=federation,
        round=newest_round,
        rounds=settings.total_rounds,
        quorum=settings.round.quorum,
        age=age,
        deadline=settings.round.deadline,
        settings_sha256=settings.sha256,
        finished=end_reason,
        answers=answers,
        outcome=outcome,
        last_void=None,
        stopping=not end_reason and is_stopped(store, federation),
        limited=True,
    )


def readable_clients(store: Store, settings: FederationSettings) -> list[str]:
    """Return the clients whose updates the caller may list."""
    clients = []
    for client in settings.roster:
        with suppress(*_DENIED):
            _try_listing(store, keys.updates(settings.name, client))
            clients.append(client)
    return clients


def public_outcome(
    store: Store, settings: FederationSettings, rounds: int, reason: str, clients: Collection[str]
) -> RunOutcome:
    """Return the outcome of a finished federation. `never_averaged` covers only `clients`.

    An update that was late, or left out by a robust strategy, counts as averaged here. A client can see only that the
    update was uploaded and not rejected. Nor can it read the round summaries, so this outcome does not report void
    rounds at the end, or a model that never changed.
    """
    outsiders = read_outsiders(store, settings)
    starters = [client for client in clients if client not in outsiders]
    causes = {client: _explain_never_averaged(store, settings, client, rounds, reason) for client in starters}
    never_averaged = {client: cause for client, cause in causes.items() if cause}
    kind = find_kind(settings)
    fitted = kind.is_fitted(store, rounds)
    problem = kind.find_problem(store, rounds)
    return RunOutcome(
        rounds,
        reason,
        [client for client in settings.roster if client not in outsiders],
        never_averaged,
        fitted=fitted,
        problem=problem,
        rarely_answered=read_turnout(store, settings),
    )


def _try_listing(store: Store, prefix: str) -> None:
    """Request the first object of a listing, which raises if the caller lacks the permission."""
    next(iter(store.list(prefix)), None)


def _list_answers(store: Store, federation: str, client: str) -> dict[keys.Answer, ObjectInfo]:
    return list_keys(store, keys.updates(federation, client), keys.Answer)


def _read_answer(
    store: Store, settings: FederationSettings, client: str, round_: int, seconds_overdue: float
) -> AnswerStatus:
    """Return a client's state in the open round. `seconds_overdue` is negative before the round's deadline."""
    code = read_rejections(store, settings.name, client).get(round_ - 1)
    detail = f"its previous update was rejected: {code}" if code else None
    for key, info in _list_answers(store, settings.name, client).items():
        if key.round != round_:
            continue
        if key.withdrawn:
            return AnswerStatus(client, "withdrawn", detail, info.age)
        return AnswerStatus(client, "uploaded", detail, info.age)
    if seconds_overdue >= 0:
        return AnswerStatus(client, "late", detail, seconds_overdue)
    return AnswerStatus(client, "waiting", detail)


def _explain_never_averaged(
    store: Store, settings: FederationSettings, client: str, rounds: int, reason: str
) -> str | None:
    """Return why none of the client's answers was averaged, or None if an answer may have been averaged."""
    completed_rounds = rounds
    if reason in DISCARDING:  # the federation was stopped, so the answers to its last round were discarded
        completed_rounds -= 1
    answers = [key for key in _list_answers(store, settings.name, client) if key.round < completed_rounds]
    rejections = read_rejections(store, settings.name, client)
    return explain_unused_answers(answers, rejections)


def explain_unused_answers(answers: Sequence[keys.Answer | keys.Release], rejections: Mapping[int, str]) -> str | None:
    """Return why a client's last answer was unused; None if it has no answers, or an update that was not rejected.

    Args:
        rejections: the client's rejection codes, by round.
    """
    if not answers:
        return None
    if not all(key.withdrawn or key.round in rejections for key in answers):
        return None
    last_answer = max(answers, key=lambda key: (key.round, key.withdrawn))  # within a round, a withdrawal is last
    if last_answer.withdrawn:
        return "withdrawn"
    return f"rejected: {rejections[last_answer.round]}"
