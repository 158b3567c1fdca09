"""The entry points that all cloud functions and jobs share: run the triggered step, and decide what is retried.

A step is the handler for one kind of new object, such as an update or a ticket. A probe is a test object with which
`fedbucket doctor` checks that a function is triggered.

A platform redelivers an event if its function raises. A transient failure therefore raises, and so does
`TrainingPaused`, after which each cloud's function makes sure that training resumes. A permanent failure is logged once
and acknowledged, or the event would return for a day. Permanent failures are a payload that names no object, and an
invalid object, which stays invalid because objects are never overwritten.

This module has no slow imports: every object in a bucket triggers its function, and most need no work.
"""

import logging
import time
import uuid
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from fedbucket.protocol import keys
from fedbucket.protocol.errors import (
    InvalidDocument,
    InvalidEvent,
    InvalidTensorFile,
    NotFound,
    RetiredStudy,
    TrainingPaused,
)
from fedbucket.protocol.triggers.events import ObjectCreated
from fedbucket.protocol.triggers.logs import context
from fedbucket.protocol.triggers.steps import Steps

if TYPE_CHECKING:
    from fedbucket.protocol.probing import ProbeResponder

log = logging.getLogger(__name__)

_PERMANENT_ERRORS = (InvalidDocument, InvalidEvent, InvalidTensorFile, RetiredStudy)


@dataclass(frozen=True)
class Side:
    """The handlers of one party's functions: the parent's or a client's.

    Attributes:
        client: the client's id; None for the parent.
        bucket: the URL of the bucket whose new objects trigger the functions; None if there is no such bucket.
        handle: runs the step that a new object triggers.
        sweep: repeats any step whose event was lost. It takes the id of the timer event.
        responder: answers the probes of `fedbucket doctor`; None to answer none.
        send_heartbeats: writes a member's heartbeats. The timer calls it first, before a probe or the sweep reads data.
        report_stray: logs an object's name if it is a misnamed upload, and returns whether it is.
        poll: runs a timer call's sweep. A client without an inbox repeats it while a study progresses.
    """

    client: str | None
    bucket: str | None
    handle: Callable[[ObjectCreated], None]
    sweep: Callable[[str], None]
    responder: "ProbeResponder | None" = None
    send_heartbeats: Callable[[], None] = lambda: None
    report_stray: Callable[[str], bool] = lambda _: False
    poll: Callable[[Callable[[], None]], None] = lambda sweep: sweep()


def on_object(
    scheme: str,
    read: Callable[[], Sequence[ObjectCreated]],
    steps: Callable[[], Steps[Any]],
    side: Callable[[], Side],
) -> None:
    """Handle a delivered event. An exception makes the platform deliver it again.

    Args:
        scheme: the URL scheme of the cloud's buckets, such as "gs".
        read: parses the payload.
        steps: returns the party's steps, by type of key. It is called only if the object's name is a valid key.
        side: opens the party's stores. It is called only for an object that triggers a step, a probe or a warning.

    Raises:
        TrainingPaused: not a failure. A redelivery or the timer must resume the training.
    """
    try:
        events = read()
    except InvalidEvent as error:
        log.error("InvalidEvent: acknowledged without a retry, because it can never be handled: %s", error)
        return
    for event in events:
        _dispatch(f"{scheme}://{event.bucket}", event, steps, side)


def on_timer(side: Callable[[], Side]) -> None:
    """Run the sweep, which repeats any step whose event was lost. An exception means that part of it failed.

    Raises:
        TrainingPaused: not a failure. The next sweep resumes the training.
    """
    event_id = f"timer:{uuid.uuid4().hex}"
    with _logged("sweep", event=event_id), _merge_pauses():
        party = _open_side(side)
        party.poll(lambda: _sweep(party, event_id))


def _sweep(party: Side, event_id: str) -> None:
    party.send_heartbeats()
    if party.responder is not None:
        party.responder.answer_waiting()
    party.sweep(event_id)


def _dispatch(
    bucket: str, event: ObjectCreated, steps: Callable[[], Steps[Any]], open_party: Callable[[], Side]
) -> None:
    """Run the step that an object triggers, answer it if it is a probe, or report it if it is a misnamed upload."""
    key = keys.parse(event.key)
    if key is not None:
        step = steps().get(type(key))
        if step is not None:
            with _logged(step.name, event=event.id, attempt=event.attempt, **asdict(key)):
                _handle(bucket, event, _open_side(open_party))
            return

    probe = keys.parse_probe_name(event.key)
    if probe is not None:
        with _logged("probe", event=event.id, attempt=event.attempt):
            _answer_probe(bucket, probe, _open_side(open_party))
    elif keys.is_unknown_upload(event.key) and _serves_bucket(bucket, open_party()):  # a misnamed upload
        open_party().report_stray(event.key)


def _handle(bucket: str, event: ObjectCreated, side: Side) -> None:
    """Run the event's step. A permanent failure is only logged, so that the platform does not redeliver the event."""
    if not _serves_bucket(bucket, side):
        return
    try:
        side.handle(event)
    except NotFound:
        is_stray = side.report_stray(event.key)  # such as an update to an unknown study, which no retry can fix
        if not is_stray:
            raise
    except _PERMANENT_ERRORS as error:
        log.error("%s: acknowledged without a retry, because it can never be handled: %s", type(error).__name__, error)


def _answer_probe(bucket: str, probe: str, side: Side) -> None:
    if _serves_bucket(bucket, side) and side.responder is not None:
        side.responder.answer(probe, "event")  # records that an event, and not the timer, triggered the answer


def _serves_bucket(bucket: str, side: Side) -> bool:
    """Return whether the party's functions serve `bucket`, and log an error if they do not."""
    if side.bucket is not None and bucket == side.bucket.rstrip("/"):  # open_store also ignores a final slash
        return True
    log.error("acknowledged and ignored: the object is in %s, but this function serves %s", bucket, side.bucket)
    return False


def _open_side(open_party: Callable[[], Side]) -> Side:
    """Open the party's stores, and add the client's id to the log context."""
    party = open_party()
    if party.client is not None:
        fields = context.get() or {}
        context.set(fields | {"client": party.client})
    return party


@contextmanager
def _merge_pauses() -> Iterator[None]:
    """Convert an exception group that holds only pauses into a single TrainingPaused."""
    try:
        yield
    except ExceptionGroup as group:
        _, other_errors = group.split(TrainingPaused)
        if other_errors is not None:
            raise
        raise TrainingPaused("; ".join(map(str, group.exceptions))) from group


@contextmanager
def _logged(step: str, **fields: Any) -> Iterator[None]:
    """Add the step's fields to every log line in this context, and finally log its outcome and duration."""
    token = context.set({"step": step, **fields})
    started_at = time.monotonic()  # noqa: TID251 - only for the log
    try:
        yield
    except TrainingPaused as pause:
        _log_end(logging.INFO, started_at, "paused", f"{step} paused: {pause}")
        raise
    except Exception as error:
        _log_end(logging.ERROR, started_at, "failed", f"{step} failed: {_describe_error(error)}")
        raise
    else:
        _log_end(logging.INFO, started_at, "done", f"{step} done")
    finally:
        context.reset(token)


def _log_end(level: int, started_at: float, outcome: str, message: str) -> None:
    seconds = round(time.monotonic() - started_at, 3)  # noqa: TID251
    log.log(level, "%s", message, extra={"fields": {"seconds": seconds, "outcome": outcome}})


def _describe_error(error: BaseException) -> str:
    """Return the class name and text of an error, or of each error in a group. Alerts match the class name."""
    if isinstance(error, BaseExceptionGroup):
        return "; ".join(map(_describe_error, error.exceptions))
    return f"{type(error).__name__}: {error}"
