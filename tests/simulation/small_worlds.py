"""Exhaustive search of races between two functions, in a federation with two clients and two rounds.

The search covers every interleaving of the functions' store calls, and every point at which one function can crash.

Interleavings that no function can tell apart are run once (partial-order reduction). Objects are only ever created, so
the order of a read and another call matters only if that call creates an object which the read would find.

A state consists of the buckets' contents and the responses that each running function has received. A function depends
only on those responses, so each state is visited once.
"""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import numpy as np
from greenlet import getcurrent, greenlet

from fedbucket.protocol import keys
from fedbucket.protocol.errors import FedbucketError
from fedbucket.protocol.stores import READ_LIMIT, ObjectInfo, Store, Writer, exists
from fedbucket.protocol.triggers.events import ObjectCreated
from tests.support.federations.arithmetic import reference
from tests.support.federations.federation import Federation
from tests.support.settings import DEADLINE, PRIVATE, federation_settings
from tests.support.stores.buckets import Bucket
from tests.support.stores.watched import Killed

PAIR = ("alder", "birch")
_NONE_RUNNING = -1  # replaces the index of the running function between turns


class Step(NamedTuple):
    """A turn of the function with index `number`: it makes its next store call, or dies instead."""

    number: int
    dies: bool


RacingFunction = Callable[[Federation], object]
Path = list[Step]
State = tuple[Any, ...]


@dataclass(frozen=True)
class Race:
    """Two functions that are about to run at the same time.

    Attributes:
        prepare: builds the federation's state before the race.
        check: makes assertions about the finished federation, once per outcome of the race.
    """

    name: str
    prepare: Callable[[], Federation]
    functions: Sequence[RacingFunction]
    check: Callable[[Federation], None]


@dataclass
class Explored:
    """The result of a search.

    Attributes:
        states: the number of visited states.
        ends: the different outcomes once both functions have ended.
    """

    states: int = 0
    ends: set[State] = field(default_factory=set)


def every_write(run: "Run") -> list[Path]:
    """Return the paths to the next creation of an object, one for each set of reads that miss this object.

    Each function runs up to its next creation, and takes the role of the writer in turn. On one path, the writer
    creates its object before the other function reads anything. Each read that would find the object adds one more
    path, on which the object is created just after that read.

    If neither function creates anything, both have now ended, and no path is returned.
    """
    prefix = list(run.taken)
    reads = [run.run_until_write(number) for number in (0, 1)]
    paths = []
    for writer, reader in ((0, 1), (1, 0)):
        write = run.waiting[writer]
        if write is None:
            continue
        writer_step = Step(writer, dies=False)
        reader_step = Step(reader, dies=False)
        before_write = prefix + [writer_step] * len(reads[writer])
        paths.append([*before_write, writer_step])
        for read in reads[reader]:
            before_write.append(reader_step)
            if read.finds(write):
                paths.append([*before_write, writer_step])
    return paths


def every_call(run: "Run") -> list[Path]:
    """Return the paths to the next call of either function. This unreduced search validates `every_write`."""
    return [[*run.taken, Step(number, dies=False)] for number in run.alive]


def explore(race: Race, next_paths: Callable[["Run"], list[Path]] = every_write) -> Explored:
    """Find every outcome of a race, and run the federation to completion from each."""
    federation = race.prepare()
    restore = _snapshot(federation)
    seen: set[State] = set()
    checked: set[State] = set()
    ends: set[State] = set()
    paths: list[Path] = [[]]
    while paths:
        restore()
        run = Run(federation, race.functions)
        while paths and run.leads_to(paths[-1]):  # a path that extends this run needs no restart
            path = paths.pop()
            remaining_steps = path[len(run.taken) :]
            for step in remaining_steps:
                run.advance(step.number, step.dies)
            state = run.state()
            if state in seen:
                continue
            seen.add(state)
            paths += run.crash_paths()
            paths += next_paths(run)  # `every_write` also advances the run, possibly to its end
            if run.alive:
                continue

            end = run.state()
            if end not in checked:
                checked.add(end)
                ends.add(run.outcome())
                _check_end(race, federation, run)
        run.close()
    return Explored(len(seen), ends)


def _check_end(race: Race, federation: Federation, run: "Run") -> None:
    federation.watch = lambda store: store  # the race is over, so store calls are no longer suspended
    try:
        for function, error in zip(race.functions, run.errors, strict=True):
            assert error is None or isinstance(error, Killed), error
            if error is not None:  # a crashed function is invoked again
                function(federation)
        federation.run()
        federation.assert_sound()
        race.check(federation)
    except (AssertionError, FedbucketError) as failure:
        step_labels = [f"{number} dies" if dies else str(number) for number, dies in run.taken]
        steps = " ".join(step_labels)
        failure.add_note(f"{race.name}, in the order {steps}")
        raise


@dataclass(frozen=True)
class _Call:
    """A call to a store that a function is about to make.

    Attributes:
        prefix: the common prefix of all keys that the call touches.
    """

    store: Store
    prefix: str
    creates: bool = False

    def writes(self) -> bool:
        """Return whether the call would change the store now. Creating an existing object counts as a read."""
        return self.creates and not exists(self.store, self.prefix)

    def finds(self, write: "_Call") -> bool:
        """Return whether the call's result may depend on the object that `write` creates."""
        return self.store is write.store and write.prefix.startswith(self.prefix)


@dataclass
class Run:
    """A partial execution of a race.

    Attributes:
        taken: the steps so far.
        errors: for each function, the error that ended it, if any.
        responses: for each function, the results of its store calls.
        waiting: for each function, its next call, or None once the function has ended.
    """

    federation: Federation
    functions: Sequence[RacingFunction]
    taken: Path = field(default_factory=list)
    errors: list[BaseException | None] = field(default_factory=list)
    responses: list[list[Any]] = field(default_factory=list)
    waiting: list[_Call | None] = field(default_factory=list)
    _contexts: list[greenlet] = field(default_factory=list)
    _current: int = _NONE_RUNNING  # the index of the running function

    def __post_init__(self) -> None:
        self.errors = [None] * len(self.functions)
        self.responses = [[] for _ in self.functions]
        self.waiting = [None] * len(self.functions)
        # Each function has its own noise generator, so that its noise does not depend on the interleaving.
        draws = [np.random.default_rng(number).standard_normal for number in range(len(self.functions))]
        self.federation.watch = lambda store: _SteppedStore(store, self)
        self.federation._normals = lambda count: draws[self._current](count)
        function_numbers = range(len(self.functions))
        self._contexts = [greenlet(partial(self._run, number)) for number in function_numbers]
        for number in function_numbers:
            self._switch(number)  # run the function up to its first store call

    @property
    def alive(self) -> list[int]:
        """The indices of the functions that have not ended."""
        return [number for number, call in enumerate(self.waiting) if call is not None]

    def leads_to(self, path: Path) -> bool:
        """Return whether `path` begins with the steps taken so far."""
        return path[: len(self.taken)] == self.taken

    def crash_paths(self) -> list[Path]:
        """Return the paths on which a function crashes now. A path has at most one crash."""
        if any(step.dies for step in self.taken):
            return []
        return [[*self.taken, Step(number, dies=True)] for number in self.alive]

    def run_until_write(self, number: int) -> list[_Call]:
        """Run a function until it would change a store, or ends. Return the calls that it made."""
        calls = []
        call = self.waiting[number]
        while call is not None and not call.writes():
            calls.append(call)
            self.advance(number, dies=False)
            call = self.waiting[number]
        return calls

    def advance(self, number: int, dies: bool) -> None:
        """Advance a function by one call, or kill it before that call."""
        self.taken.append(Step(number, dies))
        self._switch(number, Killed("here") if dies else None)

    def outcome(self) -> State:
        """Return the contents of the buckets, and the type of each function's error."""
        contents = []
        for bucket in _buckets(self.federation):
            objects = frozenset((key, stored.data) for key, stored in bucket._objects.items())
            contents.append(objects)
        error_types = [type(error) for error in self.errors]
        return (*contents, *error_types)

    def state(self) -> State:
        """Return everything that the rest of the run and the final checks depend on."""
        attempted_writes = tuple(frozenset(bucket.attempts) for bucket in _buckets(self.federation))
        responses = tuple((number, tuple(self.responses[number])) for number in self.alive)
        return self.outcome(), attempted_writes, responses

    def suspend_before(self, call: _Call) -> None:
        """Suspend the running function just before it makes `call`."""
        if self._current != _NONE_RUNNING:
            self.waiting[self._current] = call
            getcurrent().parent.switch()

    def note(self, response: Any) -> None:
        """Record the result of a store call."""
        self.responses[self._current].append(response)

    def close(self) -> None:
        """Kill the functions that have not ended."""
        for number, context in enumerate(self._contexts):
            if not context.dead:
                self._switch(number, Killed("over"))

    def _switch(self, number: int, error: BaseException | None = None) -> None:
        self._current = number
        self.waiting[number] = None
        context = self._contexts[number]
        context.parent = getcurrent()
        if error is None:
            context.switch()
        else:
            context.throw(error)
        self._current = _NONE_RUNNING

    def _run(self, number: int) -> None:
        try:
            self.functions[number](self.federation)
        except BaseException as error:  # noqa: BLE001 - checked by `_check_end`
            self.errors[number] = error


class _SteppedStore:
    """A store that suspends its caller before each call, so that each call is one step of a run.

    `read_into` is not a step, because a byte range of a pinned version is the same at any time.
    """

    def __init__(self, inner: Store, run: Run) -> None:
        self.url = inner.url
        self._inner = inner
        self._run = run

    def create(self, key: str, data: bytes) -> str:
        return self._step(lambda: self._inner.create(key, data), "create", key)

    def read(self, key: str, version: str | None = None, limit: int = READ_LIMIT) -> bytes:
        return self._step(lambda: self._inner.read(key, version, limit), "read", key)

    def stat(self, key: str) -> ObjectInfo:
        return self._step(lambda: self._inner.stat(key), "stat", key)

    def read_into(self, key: str, offset: int, buffer: memoryview, version: str | None = None) -> None:
        self._inner.read_into(key, offset, buffer, version)

    @contextmanager
    def writer(self, key: str, size: int) -> Iterator[Writer]:
        try:
            with self._inner.writer(key, size) as out:
                yield out
                self._run.suspend_before(_Call(self._inner, key, creates=True))
        finally:
            error_type, _, _ = sys.exc_info()  # None on success
            self._run.note(("commit", key, error_type))

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        listing = self._step(lambda: tuple(self._inner.list(prefix)), "list", prefix)
        return iter(listing)

    def folders(self) -> Iterator[str]:
        names = self._step(lambda: tuple(self._inner.folders()), "folders", prefix="")
        return iter(names)

    def _step(self, call: Callable[[], Any], name: str, prefix: str) -> Any:
        self._run.suspend_before(_Call(self._inner, prefix, creates=name == "create"))
        try:
            response = call()
        except FedbucketError as error:
            self._run.note((name, prefix, type(error)))
            raise
        if name == "create":
            self._run.note((name, prefix, None))  # the response is only the new object's version
        else:
            self._run.note((name, prefix, _without_versions(response)))
        return response


def _without_versions(response: Any) -> Any:
    """Return a call's result without versions, which only tell in what order objects were created."""
    if isinstance(response, tuple):
        return tuple(map(_without_versions, response))
    if isinstance(response, ObjectInfo):
        return response.key
    return response


def _buckets(federation: Federation) -> list[Bucket]:
    return [federation.parent_bucket, *federation.inboxes.values(), *federation.states.values()]


def _snapshot(federation: Federation) -> Callable[[], None]:
    """Return a function that restores the federation's current state."""
    objects = [(bucket, dict(bucket._objects), bucket._versions) for bucket in _buckets(federation)]
    now = federation.clock.now
    firings = federation._firings

    def restore() -> None:
        federation.events.clear()
        federation.clock.now = now
        federation._firings = firings
        for bucket, contents, versions in objects:
            bucket._objects = dict(contents)
            bucket._keys = sorted(contents)
            bucket._versions = versions
            bucket.attempts.clear()

    return restore


# The races.


def races() -> list[Race]:
    """Return all races."""
    all_races = []
    for round_ in (0, 1):
        in_round = f"in round {round_}"
        ready = partial(_ready_to_close, round_)
        all_races += [
            Race(
                f"two aggregates {in_round}",
                ready,
                [_deliver_receipt("alder", round_), _deliver_receipt("birch", round_)],
                _all_averaged,
            ),
            Race(
                f"an aggregate and its redelivery {in_round}",
                ready,
                [_deliver_receipt("alder", round_)] * 2,
                _all_averaged,
            ),
            Race(
                f"sweep and aggregate {in_round}",
                ready,
                [Federation.sweep_parent, _deliver_receipt("alder", round_)],
                _all_averaged,
            ),
            Race(
                f"sweep and aggregate past the deadline {in_round}",
                partial(_past_the_deadline, round_),
                [Federation.sweep_parent, _deliver_receipt("alder", round_)],
                _alder_averaged,
            ),
            Race(
                f"train and its redelivery {in_round}",
                partial(_ready_to_train, round_, {}),
                [_deliver_ticket(round_)] * 2,
                _all_averaged,
            ),
            Race(
                f"train and its redelivery, with DP, {in_round}",
                partial(_ready_to_train, round_, {"privacy": PRIVATE}),
                [_deliver_ticket(round_)] * 2,
                lambda federation: None,  # noisy models have no reference, so only the checks of `_check_end` apply
            ),
        ]
    return all_races


def _deliver_receipt(client: str, round_: int) -> RacingFunction:
    key = str(keys.Receipt("orchard", round_, client))
    return lambda federation: federation.deliver(ObjectCreated("parent", key, f"parent:{key}"))


def _deliver_ticket(round_: int) -> RacingFunction:
    key = str(keys.Ticket("orchard", round_))
    return lambda federation: federation.deliver(ObjectCreated("alder", key, f"alder:{key}"))


def _ready_to_close(round_: int) -> Federation:
    """Return a federation in which both clients have a receipt, and the parent has not handled either receipt."""
    federation = Federation(federation_settings(PAIR, rounds=2, quorum=2)).start()
    # Events are delivered in order, so birch's receipt is written before the event of alder's receipt is due.
    _pause_at(federation, keys.Receipt("orchard", round_, "alder"))
    return federation


def _past_the_deadline(round_: int) -> Federation:
    """Return a federation in which alder has its receipt, birch's update has none, and the deadline has passed."""
    federation = Federation(federation_settings(PAIR, rounds=2, quorum=1)).start()
    _pause_at(federation, keys.Answer("orchard", "birch", round_))
    federation.clock.advance(DEADLINE)
    return federation


def _ready_to_train(round_: int, sections: dict[str, Any]) -> Federation:
    """Return a federation in which alder has its ticket, and has not acted on it."""
    federation = Federation(federation_settings(PAIR, rounds=2, quorum=2, **sections)).start()
    _pause_at(federation, keys.Ticket("orchard", round_))
    return federation


def _pause_at(federation: Federation, key: keys.Key) -> None:
    """Deliver events up to the event of `key`, and drop the pending events."""
    federation.deliver_until(key)
    federation.events.clear()


def _all_averaged(federation: Federation) -> None:
    assert federation.models == reference(federation.settings, [PAIR, PAIR])


def _alder_averaged(federation: Federation) -> None:
    averaged = [summary.averaged for summary in map(federation.summary, range(2)) if summary is not None]
    assert all("alder" in clients for clients in averaged)
    assert federation.models == reference(federation.settings, averaged)
