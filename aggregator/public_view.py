"""A federation's status as a client can read it: from `public/` and its own `updates/`, without `rounds/`."""

from collections.abc import Collection
from contextlib import suppress
from dataclasses import replace

from fedbucket.aggregator.fit_problems import find_fit_problem
from fedbucket.aggregator.inspection import Answer, Status
from fedbucket.aggregator.solved_model import SUM_DIGEST
from fedbucket.exchange import keys
from fedbucket.exchange.endings import DISCARDING, Outcome
from fedbucket.exchange.errors import AccessDenied, NotFound
from fedbucket.exchange.public import (
    final_reason,
    is_stopped,
    newest_model,
    open_model,
    participants,
    read_rejections,
    read_settings,
)
from fedbucket.exchange.settings import FederationSettings
from fedbucket.exchange.stores import ObjectInfo, Store
from fedbucket.exchange.sums import FIT
from fedbucket.exchange.weights.file import Piece, WeightFile
from fedbucket.learners.plans import planned_round

LIMITED = "Limited view: these credentials cannot read rounds/, so other clients and per-round results are not shown."
_DENIED = (AccessDenied, PermissionError)  # listing a file:// bucket raises the operating system's error
_CHUNK = 2**20  # elements that are compared at a time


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
    if (newest := newest_model(store, federation)) is None:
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
    planned = {round_: planned_round(settings, round_) for round_ in range(settings.total_rounds)}
    fits = [round_ for round_, plan in planned.items() if plan and plan.kind == FIT]
    causes = {client: _why_never_averaged(store, settings, client, rounds, reason) for client in clients}
    never_averaged = {client: cause for client, cause in causes.items() if cause}
    outcome = Outcome(
        rounds, reason, settings.roster, never_averaged, problem=find_fit_problem(store, settings, rounds)
    )
    if settings.uses_sums:  # the model of a round that was not void names the digest of its total
        models = (open_model(store, settings.name, at + 1) for at in fits or range(rounds) if at < rounds)
        return replace(outcome, fitted=any(SUM_DIGEST in model.layout.metadata for model in models))
    first, last = (open_model(store, settings.name, at) for at in (0, rounds))
    return replace(outcome, fitted=weights_differ(first, last))


def _list_answers(store: Store, federation: str, client: str) -> dict[keys.Answer, ObjectInfo]:
    parsed = ((keys.parse(info.key), info) for info in store.list(keys.updates(federation, client)))
    return {key: info for key, info in parsed if isinstance(key, keys.Answer)}


def _answer(store: Store, settings: FederationSettings, client: str, round_: int, overdue: float) -> Answer:
    code = read_rejections(store, settings.name, client).get(round_ - 1)
    detail = f"its previous update was rejected: {code}" if code else None
    for key, info in _list_answers(store, settings.name, client).items():
        if key.round == round_:
            return Answer(client, "withdrawn" if key.withdrawn else "uploaded", detail, info.age)
    return Answer(client, "late", detail, overdue) if overdue >= 0 else Answer(client, "waiting", detail)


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
    return "withdrawn" if last.withdrawn else f"rejected: {codes[last.round]}"


def weights_differ(first: WeightFile, last: WeightFile) -> bool:
    """Return whether two models differ in a floating-point tensor; reading stops at the first difference."""
    for tensor in last.layout.floating:
        for start in range(0, tensor.count, _CHUNK):
            pieces = [Piece(tensor.name, start, min(_CHUNK, tensor.count - start))]
            before, after = (b"".join(data for _, data in model.read_raw(pieces)) for model in (first, last))
            if before != after:
                return True
    return False
