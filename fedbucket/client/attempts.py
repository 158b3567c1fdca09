"""Markers in a client's private state that show whether a round's training is still running.

A *sweep* is the client's periodic check for unanswered rounds. It reads the markers, so that it does not train for a
round on which another process is already working.
"""

import logging
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from threading import Event, Thread

from pydantic import Field

from fedbucket.client.checkpoints import is_shutdown_checkpoint
from fedbucket.protocol import keys
from fedbucket.protocol.documents import Document, find
from fedbucket.protocol.errors import AlreadyExists, InvalidDocument, PrivacyError, SettingsError, StoreError, TaskError
from fedbucket.protocol.settings.fields import absent_unless_used
from fedbucket.protocol.stores import Store

log = logging.getLogger(__name__)


class Attempt(Document):
    """A marker that a round's training has started or still runs. With `failed`, it ended with an error instead."""

    federation: str
    round: int
    number: int
    failed: bool | None = Field(None, exclude_if=absent_unless_used)  # True, or None to omit it from the JSON


def begin_attempt(state: Store, federation: str, round_: int) -> None:
    """Record that a training attempt has started."""
    first = Attempt(federation=federation, round=round_, number=0)
    try:  # most rounds need only one attempt, so try number 0 before listing the markers
        state.create(str(keys.Attempt(federation, round_, 0)), first.to_bytes())
    except AlreadyExists:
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


def _append_marker(state: Store, federation: str, round_: int, failed: bool | None) -> None:
    number = _count_markers(state, federation, round_)
    attempt = Attempt(federation=federation, round=round_, number=number, failed=failed)
    with suppress(AlreadyExists):  # another process started at the same moment, and its marker is enough
        state.create(str(keys.Attempt(federation, round_, number)), attempt.to_bytes())


@contextmanager
def attempting(state: Store, federation: str, round_: int, time_limit: float) -> Iterator[None]:
    """Write a marker when training starts, and another every `time_limit` / 2 seconds while it runs.

    Checkpoints also show that training is still running, but a task's own train() writes no checkpoints. If training
    raises an error that a person must fix, a last marker records the failure.

    Args:
        time_limit: the limit of one attempt, in seconds; 0 if no other process could start the same training.
    """
    begin_attempt(state, federation, round_)
    training_ended = Event()

    def renew() -> None:
        while not training_ended.wait(time_limit / 2):
            try:
                _append_marker(state, federation, round_, failed=None)
            except StoreError as error:
                log.warning("%s: round %d: could not record that training still runs: %s", federation, round_, error)

    renewal_thread = Thread(target=renew, daemon=True)
    if time_limit:
        renewal_thread.start()
    failed = False
    try:
        yield
    except (TaskError, SettingsError, PrivacyError):
        failed = True
        raise
    finally:
        training_ended.set()
        if time_limit:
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
