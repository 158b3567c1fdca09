"""Markers in a client's private state that show whether a round's training is still running.

A *sweep* is the client's periodic check for unanswered rounds. It reads the markers, so that it does not train for a
round on which another process is already working.
"""

import logging
import math
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from threading import Event, Thread, Timer

from pydantic import Field

from fedbucket.client.checkpoints import is_shutdown_checkpoint
from fedbucket.protocol import keys
from fedbucket.protocol.documents import Document, find
from fedbucket.protocol.errors import (
    AlreadyExists,
    InvalidDocument,
    PrivacyError,
    SettingsError,
    StoreError,
    TaskError,
    TrainingPaused,
)
from fedbucket.protocol.settings.fields import absent_unless_used
from fedbucket.protocol.stores import Store

log = logging.getLogger(__name__)

_LONG_SHARE = 0.55  # of a function's time. At exactly half, the marker would compete with a renewal for its number.
_MAX_KILLED_ATTEMPTS = 3  # fewer may be accidents, such as a replaced instance


class Attempt(Document):
    """A marker that a round's training has started or still runs. With `failed`, it ended with an error instead.

    Attributes:
        half_of: a function's time limit in seconds, of which this attempt has used half.
        survived: the same limit, if that attempt then ended without being killed.
    """

    federation: str
    round: int
    number: int
    failed: bool | None = Field(None, exclude_if=absent_unless_used)  # True, or None to omit it from the JSON
    half_of: float | None = Field(None, exclude_if=absent_unless_used)
    survived: float | None = Field(None, exclude_if=absent_unless_used)


def begin_attempt(state: Store, federation: str, round_: int, lifetime: float = math.inf) -> None:
    """Record that a training attempt has started; raises TaskError if `lifetime` seconds have proved too short."""
    first = Attempt(federation=federation, round=round_, number=0)
    try:  # most rounds need only one attempt, so try number 0 before listing the markers
        state.create(str(keys.Attempt(federation, round_, 0)), first.to_bytes())
    except AlreadyExists:
        _require_enough_time(state, federation, round_, lifetime)
        _append_marker(state, federation, round_, failed=None)


def has_failed(state: Store, federation: str, round_: int) -> bool:
    """Return whether the newest attempt at the round ended with an error that a person must fix."""
    num_markers = _count_markers(state, federation, round_)
    if num_markers == 0:
        return False
    try:
        newest = find(state, str(keys.Attempt(federation, round_, num_markers - 1)), Attempt)
    except InvalidDocument:  # a damaged marker is no evidence of a failure
        return False
    return newest is not None and newest.failed is True


def _count_markers(state: Store, federation: str, round_: int) -> int:
    return len(list(state.list(keys.attempts(federation, round_))))


def _append_marker(state: Store, federation: str, round_: int, failed: bool | None, **limits: float) -> None:
    number = _count_markers(state, federation, round_)
    attempt = Attempt(federation=federation, round=round_, number=number, failed=failed, **limits)
    with suppress(AlreadyExists):  # another process started at the same moment, and its marker is enough
        state.create(str(keys.Attempt(federation, round_, number)), attempt.to_bytes())


def _require_enough_time(state: Store, federation: str, round_: int, lifetime: float) -> None:
    """Raise TaskError if functions with at least this time limit were killed repeatedly, and saved no checkpoint."""
    if math.isinf(lifetime) or any(state.list(keys.checkpoints(federation, round_))):
        return
    killed = _count_killed_attempts(state, federation, round_, lifetime)
    if killed < _MAX_KILLED_ATTEMPTS:
        return
    if not has_failed(state, federation, round_):  # further markers would hold back a timer with a longer limit
        _append_marker(state, federation, round_, failed=True)
    raise TaskError(
        f"{federation}: round {round_ + 1}: {killed} attempts did not finish within this function's time limit of "
        f"{lifetime:g} s, so it starts no more. They saved no checkpoint, as with a task's own train(). Train in a "
        "container job (`fedbucket join --job IMAGE`), or raise `time_limit_seconds`"
    )


def _count_killed_attempts(state: Store, federation: str, round_: int, lifetime: float) -> int:
    killed = 0
    for info in state.list(keys.attempts(federation, round_)):
        with suppress(InvalidDocument):
            marker = Attempt.from_bytes(state.read(info.key), info.key)
            if marker.half_of is not None and marker.half_of >= lifetime:
                killed += 1
            if marker.survived is not None and marker.survived >= lifetime:
                killed -= 1
    return killed


@contextmanager
def _marking_long_attempt(state: Store, federation: str, round_: int, lifetime: float) -> Iterator[None]:
    """Mark an attempt that uses half of a function's time, and then its end. A killed function marks no end."""
    if math.isinf(lifetime):
        yield
        return
    is_long = Event()

    def mark() -> None:
        with suppress(StoreError):
            _append_marker(state, federation, round_, failed=None, half_of=lifetime)
            is_long.set()

    timer = Timer(_LONG_SHARE * lifetime, mark)
    timer.daemon = True
    timer.start()
    is_paused = False
    try:
        yield
    except TrainingPaused:
        is_paused = True  # its checkpoint must stay the newest sign of life, for `is_attempt_running`
        raise
    finally:
        timer.cancel()
        timer.join()
        if is_long.is_set() and not is_paused:
            with suppress(StoreError):
                _append_marker(state, federation, round_, failed=None, survived=lifetime)


@contextmanager
def attempting(
    state: Store, federation: str, round_: int, time_limit: float, lifetime: float = math.inf
) -> Iterator[None]:
    """Write a marker when training starts, and another every `time_limit` / 2 seconds while it runs.

    Checkpoints also show that training is still running, but a task's own train() writes no checkpoints. If training
    raises an error that a person must fix, a last marker records the failure.

    Args:
        time_limit: the limit of one attempt, in seconds; 0 if no other process could start the same training.
        lifetime: the seconds after which the platform kills this process.
    """
    begin_attempt(state, federation, round_, lifetime)
    training_ended = Event()

    def renew() -> None:
        while not training_ended.wait(time_limit / 2):
            try:
                _append_marker(state, federation, round_, failed=None)
            except StoreError as error:
                log.warning(
                    "%s: round %d: could not record that training still runs: %s", federation, round_ + 1, error
                )

    renewal_thread = Thread(target=renew, daemon=True)
    if time_limit:
        renewal_thread.start()
    failed = False
    is_interrupted = False
    try:
        with _marking_long_attempt(state, federation, round_, lifetime):
            yield
    except TaskError, SettingsError, PrivacyError:
        failed = True
        raise
    except KeyboardInterrupt:
        is_interrupted = True  # a renewal may be waiting for a silent store
        raise
    finally:
        training_ended.set()
        if time_limit and not is_interrupted:
            renewal_thread.join()
        if failed:
            with suppress(StoreError):  # the training's error is the one to report
                _append_marker(state, federation, round_, failed=True)


def is_attempt_running(state: Store, federation: str, round_: int, time_limit: float) -> bool:
    """Return whether training may still be running: a marker or checkpoint is younger than `time_limit` seconds.

    Training does not count as running if its process saved a checkpoint and shut down on request. If an attempt and a
    checkpoint have the same timestamp, the attempt counts as newer.
    """
    signs_of_life = list(state.list(keys.attempts(federation, round_)))
    signs_of_life += state.list(keys.checkpoints(federation, round_))
    if not any(info.is_younger_than(time_limit) for info in signs_of_life):
        return False
    newest_sign = max(signs_of_life, key=lambda info: info.created)  # in a tie, `max` returns the first
    return not is_shutdown_checkpoint(state, newest_sign.key)
