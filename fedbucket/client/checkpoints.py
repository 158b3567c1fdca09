"""How far the training for a round has come, kept in private state, so that it goes on after a time limit or a crash.

    checkpoints/R/N.safetensors     created once, numbered; the newest that is sound and of this very training counts

A checkpoint holds weights without the noise of a release. Checkpoints are as private as the data, and stay with them.
"""

import json
import logging
import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple, Protocol

from numpy.typing import NDArray

from fedbucket.exchange import keys
from fedbucket.exchange.errors import AlreadyExists, InvalidTensorFile, RoundClosed, StoreError, TrainingPaused
from fedbucket.exchange.stores import ANY_SIZE, Store
from fedbucket.exchange.weights import layout
from fedbucket.exchange.weights.file import open_weights

log = logging.getLogger(__name__)

_SAVE_EVERY = 1 / 4  # of the time limit: so much is lost with a function that is killed, and the step that it was in
_STOP_AFTER = 3 / 4  # of it: the last quarter is for a cold start, for the step under way, and for saving
_FORM = "2"  # of what the training loops save: another version of this program is not to go on with it
_PLACE = "place"
_ENDED = "ended"  # metadata of a checkpoint after which its process ended, as it was told to


@dataclass(frozen=True)
class Pace:
    """How often training is saved, and when it stops for the next invocation to go on.

    Attributes:
        clock: seconds, from any origin; never goes back.
        save_every: seconds between two checkpoints.
        stop_after: seconds, counted from when the invocation began.
        told_to_end: whether somebody asked this process to end; training is then saved at its next step.
    """

    clock: Callable[[], float]
    save_every: float = math.inf
    stop_after: float = math.inf
    told_to_end: Callable[[], bool] = lambda: False


def pace_of_function(clock: Callable[[], float], time_limit: float, killed_after: float | None = None) -> Pace:
    """Return the pace of a function that is killed after `killed_after` seconds, by default `time_limit`.

    However long it runs, it saves every quarter of `time_limit`, by which others see that it is alive.
    """
    return Pace(clock, _SAVE_EVERY * time_limit, _STOP_AFTER * (killed_after or time_limit))


def pace_of_machine(clock: Callable[[], float], time_limit: float) -> Pace:
    """Return the pace of a process that has no time limit: its checkpoints tell other processes that it is alive."""
    return Pace(clock, _SAVE_EVERY * time_limit)


def has_ended(state: Store, mark: str) -> bool:
    """Return whether a mark of training is the checkpoint of a process that was told to end, so that nobody trains."""
    try:
        return isinstance(keys.parse(mark), keys.Checkpoint) and _ENDED in open_weights(state, mark).layout.metadata
    except InvalidTensorFile:
        return False


class Checkpoint(NamedTuple):
    """Where training stands.

    Attributes:
        arrays: weights, the optimizer's state, and so on, by name.
        place: what else is needed to go on, as JSON has it.
    """

    arrays: Mapping[str, NDArray[Any]]
    place: Mapping[str, Any]


class Saves(Protocol):
    """The checkpoints, as a training loop sees them."""

    def bound(self, **training: str) -> "Saves":
        """Return the checkpoints of a training that `training` identifies as well."""

    def latest(self) -> Checkpoint | None:
        """Return the last checkpoint of this training; None if there is none."""

    def passed(self, now: Callable[[], Checkpoint]) -> None:
        """Note that a step is done. If a checkpoint is due, save `now()`; if the time is up, stop.

        Raises:
            TrainingPaused: it is saved, and the time is up.
            RoundClosed: there is nothing left to train for.
        """


class _Unsaved:
    def bound(self, **training: str) -> Saves:
        return self

    def latest(self) -> None:
        return None

    def passed(self, now: Callable[[], Checkpoint]) -> None:
        pass


UNSAVED: Saves = _Unsaved()  # of training that nobody interrupts, or that is soon done again


class Checkpoints:
    """The checkpoints of one client's training for one round.

    Args:
        state: the client's private state.
        training: returns what identifies this training, beside its round; a checkpoint of any other training is left
            alone. It is asked once there is a checkpoint: to hash a large model takes long.
        begun: when this invocation began, by the clock of `pace`.
        is_open: whether the round still takes answers.
    """

    def __init__(
        self,
        state: Store,
        federation: str,
        round_: int,
        training: Callable[[], Mapping[str, str]],
        pace: Pace,
        begun: float,
        is_open: Callable[[], bool],
    ) -> None:
        self._state = state
        self._federation = federation
        self._round = round_
        self._identity = training
        self._pace = pace
        self._begun = self._saved = begun
        self._is_open = is_open

    def bound(self, **training: str) -> "Checkpoints":
        return Checkpoints(
            self._state,
            self._federation,
            self._round,
            lambda: {**self._identity(), **training},
            self._pace,
            self._begun,
            self._is_open,
        )

    @cached_property
    def _training(self) -> dict[str, str]:
        return {"form": _FORM, "federation": self._federation, "round": str(self._round), **self._identity()}

    def latest(self) -> Checkpoint | None:
        for key in reversed(list(self._listed())):
            try:
                if (found := self._read(str(key))) is not None:
                    log.info("round %d of %s resumes from checkpoint %d", self._round, self._federation, key.number)
                    return found
            except InvalidTensorFile as error:
                log.warning("%s in %s is not a valid checkpoint and is ignored: %s", key, self._state.url, error)
        return None

    def passed(self, now: Callable[[], Checkpoint]) -> None:
        time = self._pace.clock()
        ended = self._pace.told_to_end()
        stop = ended or time - self._begun >= self._pace.stop_after
        if not stop and time - self._saved < self._pace.save_every:
            return
        try:
            self._save(now, ended)
        except StoreError as error:
            if stop:
                raise
            log.warning("training continues without a checkpoint: %s", error)
        if stop:
            raise TrainingPaused(
                f"round {self._round} of {self._federation}: checkpoint saved after {time - self._begun:.0f} s; the "
                "next invocation resumes from it"
            )
        self._saved = self._pace.clock()

    def _save(self, now: Callable[[], Checkpoint], ended: bool) -> None:
        if not self._is_open():
            raise RoundClosed(f"round {self._round} of {self._federation} closed; the unfinished update is discarded")
        arrays, place = now()
        metadata = self._training | {_PLACE: json.dumps(place)} | ({_ENDED: "true"} if ended else {})
        data = layout.dump(arrays, metadata)
        while True:
            number = max((key.number for key in self._listed()), default=-1) + 1
            if number > keys.MAX_NUMBER:
                raise StoreError(
                    f"round {self._round} of {self._federation}: reached the limit of {number} checkpoints; raise "
                    "time_limit so that fewer are needed"
                )
            try:
                self._state.create(str(keys.Checkpoint(self._federation, self._round, number)), data)
                return
            except AlreadyExists:
                continue  # another invocation trains for the same round: it has its numbers, this one has others

    def _listed(self) -> Iterator[keys.Checkpoint]:
        for info in self._state.list(keys.checkpoints(self._federation, self._round)):
            if isinstance(key := keys.parse(info.key), keys.Checkpoint):
                yield key

    def _read(self, key: str) -> Checkpoint | None:
        file = open_weights(self._state, key)
        metadata = dict(file.layout.metadata)
        place = metadata.pop(_PLACE, "")
        metadata.pop(_ENDED, None)
        if metadata != self._training:
            return None
        return Checkpoint(layout.load(self._state.read(key, file.version, ANY_SIZE)), json.loads(place))
