"""The parent's side of secure aggregation: request shares of a cohort's remaining masks, and decide the outcome.

Each member of the cohort has dealt shares of its secrets to all clients, encrypted for each. The parent relays them,
and gets back shares of the masks that did not cancel. The reconstructed secrets are stored in the outcome, so that the
model is a function of the cohort and the outcome, whatever happens to the answers later.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice

from fedbucket.aggregator.faults import add_faults, disputes_of, excluded
from fedbucket.aggregator.frozen import Frozen, find_frozen, freeze_record
from fedbucket.aggregator.next_model import open_member, read_last_outcome
from fedbucket.aggregator.parallel import collect_failures, for_each
from fedbucket.aggregator.read_cache import ReadCache
from fedbucket.aggregator.shares import Unmasking
from fedbucket.protocol import keys
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import InvalidDocument, NotFound, ObjectTooLarge, Refused
from fedbucket.protocol.masking.numbers import secure_aggregation, threshold
from fedbucket.protocol.masking.streams import OWN, PAIR
from fedbucket.protocol.public import is_stopped, masking_context, open_model
from fedbucket.protocol.records import Cohort, NoSum, Outcome, Shares, UnmaskAnswer, UnmaskRequest, UnmaskTicket
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import Store, put
from fedbucket.protocol.stores.together import AT_ONCE, request_together

_SHARE_CHARACTERS = 256  # upper bound per share in an answer: an id, 64 digits and JSON syntax

Answers = Mapping[str, tuple[UnmaskAnswer, str]]  # by client, each with its SHA-256


@dataclass(frozen=True)
class Mask:
    """A mask that is left in the sum of a cohort.

    Attributes:
        kind, secret: as `exchange.masking.streams.add_mask` takes them.
        sign: its sign in the sum.
    """

    kind: bytes
    secret: int
    sign: int


def send_requests(
    store: Store,
    open_inbox: Callable[[str], Store],
    settings: FederationSettings,
    cohort: Cohort,
    cache: ReadCache,
    at_once: int,
    *,
    is_first: bool = False,
) -> None:
    """Publish each client's unmasking request, and send a ticket to those that have an inbox.

    Args:
        cache: records the requests and tickets that exist, because every answer repeats this call.
        at_once: how many inboxes are written concurrently.
        is_first: whether this call has just frozen the cohort, so that no request needs to be looked for.

    Raises:
        ExceptionGroup: some inboxes failed; all others have their tickets.
    """
    request_keys = {client: str(keys.UnmaskRequest(settings.name, client, cohort.round)) for client in settings.roster}
    missing = [client for client, key in request_keys.items() if is_first or not _exists_cached(store, cache, key)]
    if missing:
        _publish_requests(store, open_unmasking(store, settings, cohort, cache).requests(missing))
    inboxes = {entry.id: entry.inbox for entry in settings.client if entry.inbox is not None}
    failures: list[Exception] = []

    def invite(client: str) -> None:
        with collect_failures(failures):
            ticket = UnmaskTicket(federation=settings.name, round=cohort.round, request=request_keys[client])
            _send_ticket(open_inbox(inboxes[client]), ticket, cache)

    for_each(invite, inboxes, at_once)
    if failures:
        raise ExceptionGroup(f"{settings.name}: round {cohort.round}: {len(failures)} clients were not asked", failures)


def _publish_requests(store: Store, requests: Iterator[UnmaskRequest]) -> None:
    """Create the requests in batches, because those of many clients do not fit into memory together."""

    def publish(request: UnmaskRequest) -> None:
        key = keys.UnmaskRequest(request.federation, request.client, request.round)
        put(store, str(key), request.to_bytes())

    while batch := list(islice(requests, AT_ONCE)):
        request_together(store, publish, batch)


def decide_outcome(
    store: Store, settings: FederationSettings, cohort: Cohort, event_id: str, cache: ReadCache
) -> Outcome | None:
    """Return the round's outcome, and write it if this call decides it; None while answers may still come.

    Args:
        cache: records the answers that exist. Each answer triggers this call, and most do not decide the round.
    """
    frozen = Frozen(cohort, store.stat(str(keys.Cohort(settings.name, cohort.round))))
    decided = freeze_outcome(store, settings, frozen, event_id, cache)
    return decided.record if decided else None


def freeze_outcome(
    store: Store, settings: FederationSettings, frozen: Frozen[Cohort], event_id: str, cache: ReadCache
) -> Frozen[Outcome] | None:
    """As `decide_outcome`, for a caller that has the cohort's age and needs the outcome's."""
    key = str(keys.Outcome(settings.name, frozen.record.round))
    if not frozen.is_new:
        decided = find_frozen(store, key, Outcome)
        if decided is not None:
            return decided
    outcome = _decide(store, settings, frozen, event_id, cache)
    if outcome is None:
        return None
    return freeze_record(store, key, outcome)


def _decide(
    store: Store, settings: FederationSettings, frozen: Frozen[Cohort], event_id: str, cache: ReadCache
) -> Outcome | None:
    """Compute the round's outcome; None while answers may still come."""
    cohort = frozen.record
    if not cohort.members:
        return outcome_without_quorum(settings, cohort, read_last_outcome(store, settings, cohort.round), event_id)
    late = not frozen.is_younger_than(unmask_deadline(store, settings))
    if not late and not _has_enough_answers(store, settings, cohort, settings.roster, cache):
        return None  # most calls end here, before they have read who is excluded
    before = read_last_outcome(store, settings, cohort.round)
    asked = clients_to_ask(settings, before)
    if not late and not _has_enough_answers(store, settings, cohort, asked, cache):
        return None
    answers = read_answers(store, settings, cohort, asked)
    unmasking = open_unmasking(store, settings, cohort, cache)
    accepted = {client: given for client, given in answers.items() if given is not None and unmasking.accepts(given[0])}
    ended = compute_outcome(unmasking, before, accepted, event_id)
    waiting = len(asked) - len(answers)
    lacking = max(unmasking.lacking([answer for answer, _ in accepted.values()]).values())
    is_sure = lacking <= 0 or (lacking > waiting and ended.void_because == "shares")
    if is_sure or late or not waiting:
        return ended
    return None


def unmask_deadline(store: Store, settings: FederationSettings) -> int:
    """Return the seconds for which a frozen cohort waits for answers. A study waits long, unless it was stopped."""
    if settings.study is None:
        return secure_aggregation(settings).unmask_deadline
    if is_stopped(store, settings.name):
        return settings.round.deadline
    return settings.study.wait


def compute_outcome(unmasking: Unmasking, before: Outcome | None, answers: Answers, event_id: str) -> Outcome:
    """Return the outcome of a non-empty cohort, as a pure function of these accepted answers."""
    sound = [answer for answer, _ in answers.values()]
    digests = {client: digest for client, (_, digest) in answers.items()}
    ended = partial(_outcome, unmasking.cohort, before, event_id, digests)
    lacking = unmasking.lacking(sound)
    colluding = secure_aggregation(unmasking.settings).colluding
    if max(lacking.values()) <= 0:
        opened = {dealer: unmasking.secrets_of(dealer, sound) for dealer in unmasking.members}
        secrets = {dealer: found for dealer, found in opened.items() if found is not None}
        faulty = opened.keys() - secrets.keys()
        if faulty:
            return add_faults(ended("shares"), colluding, faulty=faulty)
        return ended(None, secrets)
    refused = {dealer: [answer.client for answer in sound if answer.shares[dealer] is None] for dealer in lacking}
    disputes = disputes_of(lacking, refused)
    if disputes:  # the other answers are not awaited
        return add_faults(ended("shares"), colluding, disputes)
    silent = set(clients_to_ask(unmasking.settings, before)) - answers.keys()
    return add_faults(ended("answers"), colluding, silent=silent)


def outcome_without_quorum(
    settings: FederationSettings, cohort: Cohort, before: Outcome | None, event_id: str
) -> Outcome:
    """Return the outcome of a round without a quorum, as a pure function."""
    if cohort.stopped:  # no client is to blame for its silence
        return _outcome(cohort, before, event_id, {}, "stopped")
    return add_faults(
        _outcome(cohort, before, event_id, {}, "quorum"),
        secure_aggregation(settings).colluding,
        silent={*cohort.rejected, *cohort.withdrawn, *cohort.absent},
    )


def clients_to_ask(settings: FederationSettings, before: Outcome | None) -> list[str]:
    """Return the clients whose answers count after a round with the outcome `before`."""
    left_out = excluded(before, secure_aggregation(settings).colluding)
    return [client for client in settings.roster if client not in left_out]


def masks_left(outcome: Outcome) -> list[Mask]:
    """Return all masks that remain in the sum of the outcome's cohort."""
    own = [Mask(OWN, int(secrets.own, 16), 1) for secrets in outcome.secrets.values()]
    return own + [
        Mask(PAIR, int(secret, 16), 1 if dealer < client else -1)
        for dealer, secrets in outcome.secrets.items()
        for client, secret in secrets.pairs.items()
    ]


def read_answers(
    store: Store, settings: FederationSettings, cohort: Cohort, asked: Sequence[str]
) -> dict[str, tuple[UnmaskAnswer, str] | None]:
    """Return the existing answers and their SHA-256, by client; None for an invalid one.

    A client can create an object that the parent cannot read, by encrypting it with its own key or archiving it. Such
    an object counts as an invalid answer.

    Raises:
        Refused: no answer is readable and there are more than `colluding` of them, so the clients are not the cause.
    """
    found: dict[str, tuple[UnmaskAnswer, str] | None] = {}
    unreadable: list[Refused] = []
    limit = _answer_limit(settings)
    for client in asked:
        key = keys.UnmaskAnswer(cohort.federation, client, cohort.round)
        try:
            data = store.read(str(key), limit=limit)
            answer = UnmaskAnswer.from_bytes(data, str(key))
        except NotFound:
            continue
        except (InvalidDocument, ObjectTooLarge):
            found[client] = None
        except Refused as error:
            unreadable.append(error)
            found[client] = None
        else:
            is_for_it = keys.UnmaskAnswer(answer.federation, answer.client, answer.round) == key
            found[client] = (answer, sha256(data)) if is_for_it else None
    if len(unreadable) == len(found) and len(found) > secure_aggregation(settings).colluding:
        raise unreadable[0]
    return found


def open_unmasking(
    store: Store, settings: FederationSettings, cohort: Cohort, cache: ReadCache, by_digest: bool = False
) -> Unmasking:
    """Return the unmasking of a cohort with members; raises CohortUnreadable.

    Args:
        cache: caches the model's digest.
        by_digest: as for `open_member`.
    """
    files = request_together(store, partial(open_member, store, by_digest=by_digest), cohort.members)
    model_sha256 = cache.digest(open_model(store, settings.name, cohort.round))
    return Unmasking(settings, cohort, files, model_sha256, masking_context(store, settings))


def _answer_limit(settings: FederationSettings) -> int:
    """Return the largest size of an answer in bytes, which bounds the memory that a client can make the parent use."""
    return _SHARE_CHARACTERS * (len(settings.client) + 2) ** 2


def _has_enough_answers(
    store: Store, settings: FederationSettings, cohort: Cohort, asked: Sequence[str], cache: ReadCache
) -> bool:
    """Return whether at least t answers exist. The search stops once too many are missing."""

    def download(key: str) -> None:
        """Raise NotFound for a missing answer. The step keeps an existing one for `read_answers`, which judges it."""
        with suppress(Refused, ObjectTooLarge):
            store.read(key, limit=_answer_limit(settings))

    missing = 0
    for client in asked:
        key = str(keys.UnmaskAnswer(cohort.federation, client, cohort.round))
        try:
            cache.find(store.url, key, "", partial(download, key))
        except NotFound:
            missing += 1
        if missing > len(asked) - threshold(settings):
            return False
    return True


def _exists_cached(store: Store, cache: ReadCache, key: str) -> bool:
    """Return whether an object exists. A positive result is cached."""
    with suppress(NotFound):
        cache.find(store.url, key, "", lambda: store.stat(key).version)
        return True
    return False


def _send_ticket(inbox: Store, ticket: UnmaskTicket, cache: ReadCache) -> None:
    key = str(keys.UnmaskTicket(ticket.federation, ticket.round))
    cache.find(inbox.url, key, "", lambda: put(inbox, key, ticket.to_bytes()))


def _outcome(
    cohort: Cohort,
    before: Outcome | None,
    event_id: str,
    answers: Mapping[str, str],
    void_because: NoSum | None,
    secrets: Mapping[str, Shares] | None = None,
) -> Outcome:
    return Outcome(
        federation=cohort.federation,
        round=cohort.round,
        answers=dict(answers),
        secrets=dict(secrets or {}),
        void_because=void_because,
        disputes=before.disputes if before else (),
        suspects=before.suspects if before else (),
        faulty=before.faulty if before else (),
        forgiven=False,
        frozen_by=event_id,
    )
