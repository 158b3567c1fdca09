"""A federation's status as a client can read it: from `public/` and its own `updates/`, without `rounds/`."""

from collections.abc import Collection
from contextlib import suppress

from fedbucket.aggregator.inspection import Answer, Status
from fedbucket.protocol import keys
from fedbucket.protocol.endings import DISCARDING, Outcome
from fedbucket.protocol.errors import AccessDenied, NotFound
from fedbucket.protocol.kinds import find_kind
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

LIMITED = "Limited view: these credentials cannot read rounds/, so other clients and per-round results are not shown."
_DENIED = (AccessDenied, PermissionError)  # listing a file:// bucket raises the operating system's error


def can_read_rounds(store: Store, federation: str) -> bool:
    """Return whether the caller may read the parent's records; a client may not."""
    try:
        next(iter(store.list(keys.receipts(federation, 0))), None)
    except _DENIED:
        return False
    return True


def public_status(store: Store, federation: str) -> Status:
    """Return the status, with answers of only those clients whose updates are readable; raises NotFound."""
    settings = read_settings(store, federation)
    newest = newest_model(store, federation)
    if newest is None:
        raise NotFound(f"{federation} in {store.url} has settings but no model yet: it was not started")
    age = store.stat(str(keys.Model(federation, newest))).age
    finished = final_reason(open_model(store, federation, newest))
    readable = readable_clients(store, settings)
    asked = [] if finished else [client for client in participants(store, settings, newest) if client in readable]
    return Status(
        federation,
        newest,
        settings.total_rounds,
        settings.round.quorum,
        age,
        settings.round.deadline,
        settings.sha256,
        finished,
        [_answer(store, settings, client, newest, age - settings.round.deadline) for client in asked],
        public_outcome(store, settings, newest, finished, readable) if finished else None,
        None,
        stopping=not finished and is_stopped(store, federation),
        limited=True,
    )


def readable_clients(store: Store, settings: FederationSettings) -> list[str]:
    """Return the clients whose updates the caller may list."""
    clients = []
    for client in settings.roster:
        with suppress(*_DENIED):
            next(iter(store.list(keys.updates(settings.name, client))), None)
            clients.append(client)
    return clients


def public_outcome(
    store: Store, settings: FederationSettings, rounds: int, reason: str, clients: Collection[str]
) -> Outcome:
    """Return the outcome of a finished federation. `never_averaged` covers only `clients`.

    An update that was late, or left out by a robust strategy, is not seen here: only the parent records that.
    """
    causes = {client: _why_never_averaged(store, settings, client, rounds, reason) for client in clients}
    never_averaged = {client: cause for client, cause in causes.items() if cause}
    kind = find_kind(settings)
    fitted = kind.is_fitted(store, rounds)
    problem = kind.find_problem(store, rounds)
    return Outcome(rounds, reason, settings.roster, never_averaged, fitted=fitted, problem=problem)


def _list_answers(store: Store, federation: str, client: str) -> dict[keys.Answer, ObjectInfo]:
    parsed = ((keys.parse(info.key), info) for info in store.list(keys.updates(federation, client)))
    return {key: info for key, info in parsed if isinstance(key, keys.Answer)}


def _answer(store: Store, settings: FederationSettings, client: str, round_: int, overdue: float) -> Answer:
    code = read_rejections(store, settings.name, client).get(round_ - 1)
    detail = f"its previous update was rejected: {code}" if code else None
    for key, info in _list_answers(store, settings.name, client).items():
        if key.round == round_:
            return Answer(client, "withdrawn" if key.withdrawn else "uploaded", detail, info.age)
    if overdue >= 0:
        return Answer(client, "late", detail, overdue)
    return Answer(client, "waiting", detail)


def _why_never_averaged(
    store: Store, settings: FederationSettings, client: str, rounds: int, reason: str
) -> str | None:
    """Return how the client's last answer ended if none can have been averaged; otherwise None."""
    counted = rounds - (reason in DISCARDING)
    answers = [key for key in _list_answers(store, settings.name, client) if key.round < counted]
    codes = read_rejections(store, settings.name, client)
    if not answers or any(not key.withdrawn and key.round not in codes for key in answers):
        return None
    last = max(answers)
    if last.withdrawn:
        return "withdrawn"
    return f"rejected: {codes[last.round]}"
