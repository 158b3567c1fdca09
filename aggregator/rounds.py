"""The parent's side of a round. One object triggers each step, and the step ends by creating the next object.

    models/R ─publish─▶ inbox/R … updates/C/R ─record─▶ receipts/C ─aggregate─▶ models/R+1
    with secure aggregation: cohort ─ask─▶ public/requests/C/R … updates/C/R.unmask ─aggregate─▶ models/R+1
    in a consortium: updates/C/study.decision ─open─▶ models/0 (see `studies`)
    public/stop ─sweep─▶ a void cohort ─▶ the final model
    a timer ─sweep─▶ any step whose event was lost

R is a round's number and C a client's id. A round's cohort is the list of the updates to average. Storing that list
freezes it: every later call aggregates the same updates. A ticket (inbox/R) tells a client that a round has opened, and
a receipt records whether the parent accepted that client's answer. A void round leaves the model's weights unchanged.
A consortium's study is abandoned, that is, stopped early, once too few of its clients remain for a quorum.

Every step may run twice, concurrently or late, or crash halfway. Each object is created once, and a step that finds its
object already there continues with the existing one.

To avoid duplicate work, only the event that froze a record is *responsible* for acting on it. After `time_limit`, that
event's call has finished or crashed, so any call may take over. Before a record is frozen, a call may leave the work to
the call for a later object (see `arrivals`).

In a cloud, an event takes about a second. For a small model, `record` therefore continues with `aggregate`, and that
with `publish`, in the same call. The events in between still arrive, and make up for a crash.

The last model of a run records why the run ended. `final_reason` returns that reason, and None for any other model.
"""

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace

from fedbucket.aggregator import step_reads
from fedbucket.aggregator.arrivals import Trigger
from fedbucket.aggregator.best_model import find_best
from fedbucket.aggregator.closing import choose_cohort, list_receipts
from fedbucket.aggregator.first_model import complete_first_model
from fedbucket.aggregator.frozen import Frozen, find_frozen, freeze_record
from fedbucket.aggregator.next_model import commit, make_finished, read_summary
from fedbucket.aggregator.parallel import for_each
from fedbucket.aggregator.read_cache import ReadCache
from fedbucket.aggregator.receipts import validate_answer
from fedbucket.aggregator.replaced_updates import discard_if_stopped
from fedbucket.aggregator.skipping import record_attendance
from fedbucket.aggregator.studies import abandon_if_blocked, open_study
from fedbucket.aggregator.tickets import make_ticket, send_ticket
from fedbucket.aggregator.turnout import publish_turnout
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.heartbeats import HeartbeatSender
from fedbucket.protocol.consortium.records import list_member_lists, list_studies
from fedbucket.protocol.endings import describe_run_end
from fedbucket.protocol.errors import AlreadyExists, CohortUnreadable, FedbucketError, NotFound, RetiredStudy
from fedbucket.protocol.failures import collect_failures
from fedbucket.protocol.public import (
    final_reason,
    newest_model,
    open_model,
    participants,
    read_disputed_clients,
    read_settings,
)
from fedbucket.protocol.recent import ModelFinder, list_models_near
from fedbucket.protocol.records import Cohort, Finished, Outcome, Rejection, Stop
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.retired import list_retired, require_current_methods
from fedbucket.protocol.stores import ObjectInfo, Store, exists, put
from fedbucket.protocol.stores.cached import SMALL_OBJECT, ContentCache, StepView, locate
from fedbucket.protocol.stores.prefetch import prefetch
from fedbucket.protocol.triggers.events import ObjectCreated
from fedbucket.protocol.triggers.steps import Step, Steps, take_step
from fedbucket.protocol.weights.file import WeightFile

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Parent:
    """The stores and options that the parent's handlers use.

    Attributes:
        store: the parent bucket.
        open_inbox: returns a client's bucket for its URL in the settings.
        time_limit: how many seconds a function may run. While one call aggregates, other calls wait that long before
            they aggregate the same round.
        workers: threads for validating an update or computing the mean.
        tickets: how many inboxes are written concurrently.
        cache: this instance's parsed receipts and digests. It saves rereading all receipts of a round after each event.
        heartbeats: writes the heartbeats that show a consortium's members that the parent runs, and with which version.
        contents: a cache of the small objects that this instance has read or written.
        models: finds the newest model for a sweep.
        merges_steps: whether a call continues with the parent's next step if the model is small.
    """

    store: Store
    open_inbox: Callable[[str], Store]
    time_limit: float
    workers: int = 1
    tickets: int = 1
    cache: ReadCache = field(default_factory=ReadCache)
    heartbeats: HeartbeatSender = field(default_factory=HeartbeatSender)
    contents: ContentCache = field(default_factory=ContentCache)
    models: ModelFinder = field(default_factory=ModelFinder)
    merges_steps: bool = False

    def begin_step(self) -> "Parent":
        """Return a copy for one step, whose store caches reads to avoid repeated requests."""
        return replace(self, store=StepView(self.store, self.contents))


STEPS: Steps[Parent] = {
    keys.Model: Step("publish", lambda parent, key, _: _handle_model(parent, key)),
    keys.Answer: Step("record", lambda parent, key, event: _handle_answer(parent, key, event.id)),
    keys.Receipt: Step("aggregate", lambda parent, key, event: _aggregate_and_publish(parent, key, event.id)),
    keys.UnmaskAnswer: Step("aggregate", lambda parent, key, event: _aggregate_and_publish(parent, key, event.id)),
    keys.Decision: Step("open", lambda parent, key, event: _advance(parent, key.federation, event.id)),
    keys.Departure: Step("aggregate", lambda parent, key, event: _advance(parent, key.federation, event.id)),
}


def handle(parent: Parent, event: ObjectCreated) -> None:
    """Run the step that a new object in the parent bucket triggers. Most objects trigger none."""
    take_step(STEPS, parent.begin_step(), event)


def _handle_model(parent: Parent, key: keys.Model) -> None:
    with prefetch(step_reads.for_tickets(parent.store, key.federation, key.round)):
        is_repeat = key.round > 0 and _can_merge(parent, key.federation, key.round)
        publish(parent, key.federation, key.round, is_new=not is_repeat)


def _handle_answer(parent: Parent, key: keys.Answer, event_id: str) -> None:
    with prefetch(step_reads.for_receipt(parent.store, key)):
        has_receipt = record(parent, key)
    # A redelivery continues too, because the first delivery may have frozen the cohort before it crashed.
    if has_receipt and _can_merge(parent, key.federation, key.round):
        _aggregate_and_publish(parent, keys.Receipt(key.federation, key.round, key.client), event_id)


def _aggregate_and_publish(parent: Parent, key: keys.Receipt | keys.UnmaskAnswer, event_id: str) -> None:
    federation = key.federation
    has_committed = aggregate(parent, federation, key.round, event_id, trigger=key)
    if not has_committed or not _can_merge(parent, federation, key.round):
        return
    next_round = key.round + 1
    # The new model's event repeats this step, and reports any failure. A retry of this event would not get here.
    with (
        suppress(FedbucketError, ExceptionGroup),
        prefetch(step_reads.for_tickets(parent.store, federation, next_round)),
    ):
        is_final = final_reason(open_model(parent.store, federation, next_round)) is not None
        if not is_final:  # ending the run in both calls would raise its alert twice
            publish(parent, federation, next_round, is_new=True)


def _can_merge(parent: Parent, federation: str, round_: int) -> bool:
    """Return whether one call may take several steps. With a large model, each step needs its own time limit."""
    if not parent.merges_steps:
        return False
    try:
        return locate(parent.store, str(keys.Model(federation, round_))).size <= SMALL_OBJECT
    except NotFound:  # the model of a closed round may have expired
        return False


def start(store: Store, settings: FederationSettings, model: bytes) -> None:
    """Start a federation: publish its settings, then global model 0, whose event opens the first round.

    Raises:
        DifferentContent: the federation exists with other settings or another model 0.
        RetiredStudy: the settings have a retired method.
    """
    require_current_methods(settings)
    put(store, str(keys.Settings(settings.name)), settings.to_bytes())
    key = str(keys.Model(settings.name, 0))
    put(store, key, complete_first_model(store, key, settings, model))


def request_stop(store: Store, settings: FederationSettings) -> None:
    """Request the end of a federation: clients stop computing updates, and the next round to close is discarded.

    A cohort that is already frozen is still aggregated, because its clients have spent their privacy budget. It is
    discarded as a whole if it cannot be read (`replaced_updates`), or lacks secret shares (`stopped_unmasking`).
    """
    stop = Stop(federation=settings.name, settings_sha256=settings.sha256)
    with suppress(AlreadyExists):  # the first request wins
        store.create(str(keys.Stop(settings.name)), stop.to_bytes())


def publish(parent: Parent, federation: str, round_: int, *, is_new: bool = False) -> None:
    """Send a ticket to every asked client that has an inbox. After the final model, write `finished.json` instead.

    Args:
        is_new: whether the round has probably just opened. Tickets are then created without checking if they exist.

    Raises:
        ExceptionGroup: some inboxes failed; all others have their tickets.
    """
    if _is_committed(parent, federation, round_):
        return
    settings = read_settings(parent.store, federation)
    model = open_model(parent.store, federation, round_)
    if final_reason(model) is not None:
        _finish(parent, settings, model, round_)
        return
    if list_retired(settings):  # `aggregate` reports the refusal
        return

    asked = set(participants(parent.store, settings, round_))
    inboxes = {entry.id: entry.inbox for entry in settings.client if entry.inbox is not None and entry.id in asked}
    model_sha256 = parent.cache.digest(model) if inboxes else ""
    # A ticket also tells its client how the previous round ended for it, if the client was asked in that round.
    previous_summary = read_summary(parent.store, federation, round_ - 1)
    previously_asked = set()
    if previous_summary:
        previously_asked = set(participants(parent.store, settings, round_ - 1))
    failures: list[Exception] = []

    def invite(client: str) -> None:
        with collect_failures(failures, f"while opening round {round_} of {federation} for {client}"):
            summary = previous_summary if client in previously_asked else None
            ticket = make_ticket(settings, round_, client, model_sha256, summary)
            send_ticket(parent.open_inbox(inboxes[client]), ticket, parent.cache, is_new=is_new)

    for_each(invite, inboxes, parent.tickets)
    if failures:
        raise ExceptionGroup(f"{federation}: round {round_} could not be opened for {len(failures)} sites", failures)


def record(parent: Parent, key: keys.Answer) -> bool:
    """Write the receipt for a client's answer to the open round, once. Answers to other rounds are ignored.

    Returns:
        Whether the round is open and has the client's receipt.
    """
    settings = read_settings(parent.store, key.federation)
    entry = settings.entry(key.client)
    if entry is None:
        log.warning("%s: %s is not on the roster", key, key.client)
        return False
    receipt_key = str(keys.Receipt(key.federation, key.round, key.client))
    if _is_committed(parent, key.federation, key.round) or list_retired(settings):
        return False
    if exists(parent.store, receipt_key):
        return True

    try:
        model = open_model(parent.store, key.federation, key.round)
    except NotFound:
        open_round = newest_model(parent.store, key.federation) or 0
        expected_key = keys.Answer(key.federation, key.client, open_round)
        log.warning("%s: round %d has not opened; expected the key %s", key, key.round, expected_key)
        return False
    if final_reason(model) is not None:
        return False
    if key.client not in participants(parent.store, settings, key.round):
        log.warning("%s: %s was not asked in this round", key, key.client)
        return False

    receipt = validate_answer(parent.store, settings, entry, key, model, read_disputed_clients(model), parent.workers)
    if receipt.code is not None:
        log.warning("%s: rejected, %s: %s", key, receipt.code, receipt.detail)
    with suppress(AlreadyExists):  # the first receipt wins
        version = parent.store.create(receipt_key, receipt.to_bytes())
        # `find` caches what its function returns, so this instance need not read the new receipt back.
        parent.cache.find(parent.store.url, receipt_key, version, lambda: receipt)
    return True


def aggregate(parent: Parent, federation: str, round_: int, event_id: str, trigger: Trigger = None) -> bool:
    """Close the round if it can close, and write the next global model. Return whether this call has aggregated it.

    Args:
        trigger: the new object that this call is for. With one, the call may leave the work to a later call.

    Raises:
        CohortUnreadable: a frozen update is missing or changed.
        RetiredStudy: the study has a retired method, and no stop was requested.
    """
    with prefetch(step_reads.for_round(parent.store, federation, round_, trigger)):
        models = list_models_near(parent.store, federation, round_ + 1)
        if round_ + 1 in models:  # the round has already ended
            return False
        settings = read_settings(parent.store, federation)
        model_info = models.get(round_) or parent.store.stat(str(keys.Model(federation, round_)))
        frozen = _freeze(parent, settings, round_, model_info, event_id, trigger)
        if frozen is None:
            return False

        try:
            if not frozen.record.stopped:
                require_current_methods(settings)
            return _aggregate_frozen(parent, settings, frozen, event_id, trigger)
        except CohortUnreadable, RetiredStudy:
            if not discard_if_stopped(parent.store, settings, round_):
                raise
            return False


def _aggregate_frozen(
    parent: Parent, settings: FederationSettings, frozen: Frozen[Cohort], event_id: str, trigger: Trigger
) -> bool:
    """Write the model that follows from a frozen cohort, if this call is responsible. Return whether it did."""
    cohort = frozen.record
    federation = settings.name
    round_ = cohort.round
    if settings.secure_aggregation is None:
        must_aggregate = frozen.is_responsibility_of(event_id, parent.time_limit)
    else:
        must_aggregate = _advance_unmasking(parent, settings, frozen, event_id, trigger)
    if not must_aggregate:
        return False

    with prefetch(step_reads.for_model(parent.store, settings, round_, is_cohort_new=frozen.is_new)):
        if not frozen.is_new and exists(parent.store, str(keys.Discarded(federation, round_))):
            discard_if_stopped(parent.store, settings, round_)  # complete a stop that was interrupted
            return False
        log.info("%s: aggregating %d updates into model %d", federation, len(cohort.members), round_ + 1)
        _publish_rejections(parent.store, cohort)
        record_attendance(parent.store, settings, cohort)
        # Only a consortium's study can be abandoned.
        if settings.in_consortium and round_ + 1 < settings.total_rounds:
            abandon_if_blocked(parent.store, settings, round_ + 1)  # before the next round opens
        commit(parent.store, settings, cohort, parent.workers)
    return True


def sweep(parent: Parent, event_id: str, only: Sequence[str] | None = None) -> None:
    """For every federation in the bucket, repeat any step whose event was lost, and enforce the deadlines.

    Args:
        event_id: the id of this timer event.
        only: the federations to sweep; None for all.

    Raises:
        ExceptionGroup: some federations failed; all others were swept.
    """
    parent = parent.begin_step()
    if only is None:
        federations = list(parent.store.folders())
    else:
        federations = list(only)

    failures: list[Exception] = []
    # For a consortium, `_advance` returns its studies. They are appended to the list, so this loop visits them too.
    for federation in federations:
        with collect_failures(failures):
            federations += _advance(parent, federation, event_id)

    # Send tickets last. An unreachable inbox blocks for a minute, so a few such inboxes would use up the function's
    # time before the other federations' rounds were closed.
    for federation in federations:
        with collect_failures(failures):
            newest = _newest_if_unfinished(parent, federation)
            if newest is not None:
                publish(parent, federation, newest)
    if failures:
        raise ExceptionGroup("sweep", failures)


def _is_committed(parent: Parent, federation: str, round_: int) -> bool:
    """Return whether the round has ended, that is, whether the next model exists.

    This lists the models of ten consecutive rounds instead of requesting one key. The listing usually includes this
    round's model too. The store caches its metadata, which saves a request when the caller opens that model.
    """
    return round_ + 1 in list_models_near(parent.store, federation, round_ + 1)


def _finish(parent: Parent, settings: FederationSettings, final_model: WeightFile, round_: int) -> None:
    """Write `finished.json`, after `best.json` if an earlier model was better than the final one."""
    finished = make_finished(final_model, settings, round_, parent.cache.digest(final_model))
    best = find_best(parent.store, settings, round_)
    if best is not None:
        put(parent.store, str(keys.Best(settings.name)), best.to_bytes())
    publish_turnout(parent.store, settings, round_)
    _log_ending(finished)  # before the write, so that a crash may repeat the alert but cannot lose it
    put(parent.store, str(keys.Finished(settings.name)), finished.to_bytes())


def _log_ending(finished: Finished) -> None:
    """Log the structured event that triggers the alert for the end of a federation."""
    fields = {"event_type": "federation_ended"} | finished.model_dump(include={"federation", "round", "reason"})
    # "void" means three void rounds in a row, and "abandoned" that too few clients remained for a quorum.
    # A federation that ends at model 0 has completed no round.
    if finished.reason in {"void", "abandoned"} or finished.round == 0:
        level = logging.WARNING
    else:
        level = logging.INFO
    log.log(
        level,
        "%s: %s",
        finished.federation,
        describe_run_end(finished.round, finished.reason),
        extra={"fields": fields},
    )


def _publish_rejections(store: Store, cohort: Cohort) -> None:
    """Publish the code of each rejected update.

    Call this before writing the next model. A round whose next model exists is not repeated, so a crash in between
    would lose the codes.
    """
    for client, code in cohort.rejected.items():
        notice = Rejection(federation=cohort.federation, round=cohort.round, client=client, code=code)
        put(store, str(keys.Rejection(cohort.federation, client, cohort.round)), notice.to_bytes())


def _advance(parent: Parent, federation: str, event_id: str) -> list[str]:
    """Close a federation's open round, or open a waiting study, if either is ready.

    Returns:
        The names of the studies to advance next, if `federation` names a consortium. Otherwise, an empty list.
    """
    if exists(parent.store, str(keys.Finished(federation))):
        return []
    round_ = parent.models.find_newest(parent.store, federation)
    if round_ is not None:
        _close_open_round(parent, federation, round_, event_id)
    elif keys.consortium_of(federation) is None:  # not a study's name, so it may be a consortium's own folder
        _send_heartbeat(parent, federation)
        return list_studies(parent.store, federation)
    elif exists(parent.store, str(keys.Settings(federation))):  # a client can upload to a study that does not exist
        open_study(parent.store, read_settings(parent.store, federation))
    return []


def _send_heartbeat(parent: Parent, folder: str) -> None:
    """Write the parent's heartbeat, if `folder` belongs to a consortium."""
    member_lists = list_member_lists(parent.store, folder)
    if not member_lists:
        return
    now = parent.store.stat(str(member_lists[0])).now  # the store reports its time with any object's metadata
    parent.heartbeats.send(parent.store, folder, client=None, now=now)


def _close_open_round(parent: Parent, federation: str, round_: int, event_id: str) -> None:
    """Write the open round's missing receipts, and close the round if it can close."""
    if final_reason(open_model(parent.store, federation, round_)) is not None:
        return
    failures: list[Exception] = []
    settings = read_settings(parent.store, federation)
    asked = set(participants(parent.store, settings, round_))
    existing_receipts = list_receipts(parent.store, settings, round_)
    for client in sorted(asked - existing_receipts.keys()):
        with collect_failures(failures):
            _record_missing(parent, federation, client, round_)
    with collect_failures(failures):
        aggregate(parent, federation, round_, event_id)
    if failures:
        raise ExceptionGroup(f"{federation}: round {round_}", failures)


def _newest_if_unfinished(parent: Parent, federation: str) -> int | None:
    """Return the number of the newest model; None before the first model, and once `finished.json` exists."""
    if exists(parent.store, str(keys.Finished(federation))):
        return None
    return parent.models.find_newest(parent.store, federation)


def _record_missing(parent: Parent, federation: str, client: str, round_: int) -> None:
    """Write the receipt for a client's update or its notice of skipping the round, if it has uploaded either."""
    for withdrawn in (False, True):
        key = keys.Answer(federation, client, round_, withdrawn)
        if exists(parent.store, str(key)):
            record(parent, key)
            return


def _freeze(
    parent: Parent, settings: FederationSettings, round_: int, model_info: ObjectInfo, event_id: str, trigger: Trigger
) -> Frozen[Cohort] | None:
    """Return the round's cohort, and freeze it first if the round can close; None while the round stays open.

    Args:
        model_info: the metadata of the round's model, whose age is the age of the round.
    """
    key = str(keys.Cohort(settings.name, round_))
    frozen = find_frozen(parent.store, key, Cohort)
    if frozen is not None:
        return frozen
    with prefetch(step_reads.for_cohort(parent.store, settings.name, round_)):
        cohort = choose_cohort(parent.store, parent.cache, settings, round_, model_info, event_id, trigger)
    if cohort is None:
        return None
    return freeze_record(parent.store, key, cohort)


def _advance_unmasking(
    parent: Parent, settings: FederationSettings, frozen: Frozen[Cohort], event_id: str, trigger: Trigger
) -> bool:
    """Return whether the cohort's unmasking outcome is decided and this call must aggregate it.

    Until then, the call that is responsible for the cohort sends the unmasking requests.
    """
    from fedbucket.aggregator.unmasking import send_requests  # imported lazily: needs the extra "secure"

    cohort = frozen.record
    is_responsible = frozen.is_responsibility_of(event_id, parent.time_limit)
    if isinstance(trigger, keys.Receipt) and not is_responsible:
        return False  # the answers have events of their own
    outcome = _settle_outcome(parent, settings, frozen, event_id, trigger)
    if outcome is not None and outcome.record.void_because == "stopped" and not cohort.stopped:
        _publish_rejections(parent.store, cohort)
        discard_if_stopped(parent.store, settings, cohort.round)
        return False
    if outcome is not None:
        return outcome.is_responsibility_of(event_id, parent.time_limit)

    # Send the requests only after trying to decide the outcome, so that a failing inbox cannot keep the round open.
    if is_responsible:
        send_requests(
            parent.store, parent.open_inbox, settings, cohort, parent.cache, parent.tickets, is_first=frozen.is_new
        )
    return False


def _settle_outcome(
    parent: Parent, settings: FederationSettings, frozen: Frozen[Cohort], event_id: str, trigger: Trigger
) -> Frozen[Outcome] | None:
    """Return the outcome of a cohort's unmasking, or None while it is undecided. Abandon a study that is blocked."""
    from fedbucket.aggregator.stopped_unmasking import end_if_stopped  # imported lazily: needs the extra "secure"
    from fedbucket.aggregator.unmasking import freeze_outcome

    store = parent.store
    cohort = frozen.record
    is_sweep = trigger is None  # or the event of a departure. The other calls save the requests for stops.
    outcome = end_if_stopped(store, settings, cohort, event_id, parent.cache) if is_sweep else None
    if outcome is None:
        outcome = freeze_outcome(store, settings, frozen, event_id, parent.cache, trigger)
    if not settings.in_consortium or cohort.stopped:  # only a consortium's study can be abandoned
        return outcome
    if outcome is None and is_sweep:
        abandon_if_blocked(store, settings, cohort.round)
        return end_if_stopped(store, settings, cohort, event_id, parent.cache)
    if outcome is not None and outcome.record.void_because == "answers":  # too few clients sent their shares
        silent_clients = sorted(set(settings.roster) - set(outcome.record.answers))
        abandon_if_blocked(store, settings, cohort.round, silent_clients)
    return outcome
