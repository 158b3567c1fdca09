"""Two clients, two rounds, two functions at the same time: every interleaving of their calls to stores, and every place
where one of them may die.

Interleavings that no function can tell apart are run once (partial-order reduction). Objects are only ever created, so
a read commutes with every call but the creation of an object that it would find. States that are the same (what is in
the buckets, and what each running function has seen) are visited once, since a function depends only on what it sees.
"""

import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any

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
Act = Callable[[Federation], object]
Step = tuple[int, bool]  # which function goes on, or dies
Path = list[Step]
State = tuple[Any, ...]


@dataclass(frozen=True)
class Race:
    """Two functions that are about to run at the same time.

    Attributes:
        prepare: makes the federation as it stands before.
        check: is handed the federation after each way to its end; raises AssertionError.
    """

    name: str
    prepare: Callable[[], Federation]
    functions: Sequence[Act]
    check: Callable[[Federation], None]


@dataclass
class Explored:
    """How much there was to see.

    Attributes:
        states: how many were visited.
        ends: the different outcomes once both functions have ended.
    """

    states: int = 0
    ends: set[State] = field(default_factory=set)


def every_write(run: "Run") -> list[Path]:
    """Return the ways to the next creation of an object, one for each set of reads that miss this object.

    Each function runs up to its next creation. The other's reads come after that creation, or before it up to one that
    would find the object. If neither creates anything, both have now ended, and there is no way on.
    """
    before = list(run.taken)
    reads = [run.read_on(number) for number in (0, 1)]
    ways = []
    for writer, reader in ((0, 1), (1, 0)):
        write = run.waiting[writer]
        if write is not None:
            early = [count for count, read in enumerate(reads[reader], 1) if read.finds(write)]
            up_to_it = before + [(writer, False)] * len(reads[writer])
            ways += [up_to_it + [(reader, False)] * count + [(writer, False)] for count in (0, *early)]
    return ways


def every_call(run: "Run") -> list[Path]:
    """Return the ways to the next call of either function: no reduction, to check `every_write` against."""
    return [[*run.taken, (number, False)] for number in run.alive]


def explore(race: Race, ways_on: Callable[["Run"], list[Path]] = every_write) -> Explored:
    """Find every end of a race, and let the federation run from each to its own end."""
    federation = race.prepare()
    restore = _snapshot(federation)
    seen: set[State] = set()
    checked: set[State] = set()
    ends: set[State] = set()
    paths: list[Path] = [[]]
    while paths:
        restore()
        run = Run(federation, race.functions)
        while paths and run.leads_to(paths[-1]):  # a path that only goes further needs no new start
            for step in paths.pop()[len(run.taken) :]:
                run.go(*step)
            state = run.state()
            if state not in seen:
                seen.add(state)
                paths += run.deaths()
                paths += ways_on(run)
                if not run.alive and (end := run.state()) not in checked:
                    checked.add(end)
                    ends.add(run.outcome())
                    _check_end(race, federation, run)
        run.close()
    return Explored(len(seen), ends)


def _check_end(race: Race, federation: Federation, run: "Run") -> None:
    federation.watch = lambda store: store
    try:
        for function, error in zip(race.functions, run.errors, strict=True):
            assert error is None or isinstance(error, Killed), error
            if error is not None:  # whoever died is woken again
                function(federation)
        federation.run()
        federation.assert_sound()
        race.check(federation)
    except (AssertionError, FedbucketError) as failure:
        steps = " ".join(f"{number} dies" if dies else str(number) for number, dies in run.taken)
        failure.add_note(f"{race.name}, in the order {steps}")
        raise


@dataclass(frozen=True)
class _Call:
    """A call to a store that a function is about to make.

    Attributes:
        prefix: of every key that it touches.
    """

    store: Store
    prefix: str
    creates: bool = False

    def writes(self) -> bool:
        """Return whether it would change the store now. Creating an object that exists only reads."""
        return self.creates and not exists(self.store, self.prefix)

    def finds(self, write: "_Call") -> bool:
        """Return whether its result may depend on the object that `write` creates."""
        return self.store is write.store and write.prefix.startswith(self.prefix)


@dataclass
class Run:
    """One way through a race, so far.

    Attributes:
        taken: the steps.
        seen: by function, what its calls to stores came to.
        waiting: by function, its next call; None once it has ended.
    """

    federation: Federation
    functions: Sequence[Act]
    taken: Path = field(default_factory=list)
    errors: list[BaseException | None] = field(default_factory=list)
    seen: list[list[Any]] = field(default_factory=list)
    waiting: list[_Call | None] = field(default_factory=list)
    _contexts: list[greenlet] = field(default_factory=list)
    _current: int = -1

    def __post_init__(self) -> None:
        self.errors = [None] * len(self.functions)
        self.seen = [[] for _ in self.functions]
        self.waiting = [None] * len(self.functions)
        draws = [np.random.default_rng(number).standard_normal for number in range(len(self.functions))]
        self.federation.watch = lambda store: _Stepped(store, self)
        self.federation._normals = lambda count: draws[self._current](count)
        self._contexts = [greenlet(partial(self._run, number)) for number in range(len(self.functions))]
        for number in range(len(self.functions)):
            self._switch(number)  # up to its first call

    @property
    def alive(self) -> list[int]:
        """The functions that have not ended."""
        return [number for number, call in enumerate(self.waiting) if call is not None]

    def leads_to(self, path: Path) -> bool:
        """Return whether `path` begins with the steps taken so far."""
        return path[: len(self.taken)] == self.taken

    def deaths(self) -> list[Path]:
        """Return the ways on in which a function dies now; one death is enough."""
        if any(died for _, died in self.taken):
            return []
        return [[*self.taken, (number, True)] for number in self.alive]

    def read_on(self, number: int) -> list[_Call]:
        """Let a function go on until it would change a store, or ends. Return the calls that it made."""
        calls = []
        while (call := self.waiting[number]) is not None and not call.writes():
            calls.append(call)
            self.go(number, dies=False)
        return calls

    def go(self, number: int, dies: bool) -> None:
        """Let a function go on to its next call, or die before it."""
        self.taken.append((number, dies))
        self._switch(number, Killed("here") if dies else None)

    def outcome(self) -> State:
        """Return what is in the buckets, and which function has died or failed."""
        return (
            *(frozenset((key, at.data) for key, at in bucket._objects.items()) for bucket in _buckets(self.federation)),
            *(type(error) for error in self.errors),
        )

    def state(self) -> State:
        """Return all that the future and the checks depend on."""
        return (
            self.outcome(),
            *(frozenset(bucket.attempts) for bucket in _buckets(self.federation)),
            *(tuple(seen) if number in self.alive else None for number, seen in enumerate(self.seen)),
        )

    def stop(self, call: _Call) -> None:
        """Stop the function whose turn it is, before a call."""
        if self._current >= 0:
            self.waiting[self._current] = call
            getcurrent().parent.switch()

    def note(self, what: Any) -> None:
        """Take down what a call came to."""
        self.seen[self._current].append(what)

    def close(self) -> None:
        """End whatever still waits."""
        for number, context in enumerate(self._contexts):
            if not context.dead:
                self._switch(number, Killed("over"))

    def _switch(self, number: int, error: BaseException | None = None) -> None:
        self._current = number
        self.waiting[number] = None
        context = self._contexts[number]
        context.parent = getcurrent()
        context.throw(error) if error is not None else context.switch()
        self._current = -1

    def _run(self, number: int) -> None:
        try:
            self.functions[number](self.federation)
        except BaseException as error:  # noqa: BLE001 - the end of the race looks at it
            self.errors[number] = error


class _Stepped:
    """A store whose every visible call is a step of a run; ranges of a pinned version are the same at any time."""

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
                self._run.stop(_Call(self._inner, key, creates=True))
        finally:
            self._run.note(("commit", key, sys.exc_info()[0]))

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        return iter(self._step(lambda: tuple(self._inner.list(prefix)), "list", prefix))

    def folders(self) -> Iterator[str]:
        return iter(self._step(lambda: tuple(self._inner.folders()), "folders", ""))

    def _step(self, call: Callable[[], Any], name: str, prefix: str) -> Any:
        self._run.stop(_Call(self._inner, prefix, creates=name == "create"))
        try:
            found = call()
        except FedbucketError as error:
            self._run.note((name, prefix, type(error)))
            raise
        self._run.note((name, prefix, None if name == "create" else _without_versions(found)))
        return found


def _without_versions(found: Any) -> Any:
    """Return a call's result without versions, which only tell in what order objects were created."""
    if isinstance(found, tuple):
        return tuple(map(_without_versions, found))
    if isinstance(found, ObjectInfo):
        return found.key
    return found


def _buckets(federation: Federation) -> list[Bucket]:
    return [federation.parent_bucket, *federation.inboxes.values(), *federation.states.values()]


def _snapshot(federation: Federation) -> Callable[[], None]:
    """Return what puts the federation back to where it is now."""
    objects = [(bucket, dict(bucket._objects), bucket._versions) for bucket in _buckets(federation)]
    now = federation.clock.now
    firings = federation._firings

    def restore() -> None:
        federation.events.clear()
        federation.clock.now = now
        federation._firings = firings
        for bucket, found, versions in objects:
            bucket._objects, bucket._keys, bucket._versions = dict(found), sorted(found), versions
            bucket.attempts.clear()

    return restore


# The races.


def races() -> list[Race]:
    """Return all races."""
    found = []
    for round_ in (0, 1):
        at = f"in round {round_}"
        both = partial(_ready_to_close, round_)
        found += [
            Race(f"two aggregates {at}", both, [_receipt("alder", round_), _receipt("birch", round_)], _all_averaged),
            Race(f"an aggregate and its redelivery {at}", both, [_receipt("alder", round_)] * 2, _all_averaged),
            Race(
                f"sweep and aggregate {at}", both, [Federation.sweep_parent, _receipt("alder", round_)], _all_averaged
            ),
            Race(
                f"sweep and aggregate past the deadline {at}",
                partial(_past_the_deadline, round_),
                [Federation.sweep_parent, _receipt("alder", round_)],
                _alder_averaged,
            ),
            Race(
                f"train and its redelivery {at}", partial(_ticketed, round_, {}), [_ticket(round_)] * 2, _all_averaged
            ),
            Race(
                f"train and its redelivery, with noise, {at}",
                partial(_ticketed, round_, {"privacy": PRIVATE}),
                [_ticket(round_)] * 2,
                lambda federation: None,
            ),
        ]
    return found


def _receipt(client: str, round_: int) -> Act:
    key = str(keys.Receipt("orchard", round_, client))
    return lambda federation: federation.deliver(ObjectCreated("parent", key, f"parent:{key}"))


def _ticket(round_: int) -> Act:
    key = str(keys.Ticket("orchard", round_))
    return lambda federation: federation.deliver(ObjectCreated("alder", key, f"alder:{key}"))


def _ready_to_close(round_: int) -> Federation:
    """Return a federation in which both have their receipts, and nobody has acted on these."""
    federation = Federation(federation_settings(PAIR, rounds=2, quorum=2)).start()
    _until_both(federation, lambda client: keys.Receipt("orchard", round_, client))
    return federation


def _past_the_deadline(round_: int) -> Federation:
    """Return a federation in which alder has its receipt, birch's update has none, and the deadline has passed."""
    federation = Federation(federation_settings(PAIR, rounds=2, quorum=1)).start()
    federation.deliver_until(keys.Answer("orchard", "birch", round_))
    federation.events.clear()
    federation.clock.advance(DEADLINE)
    return federation


def _ticketed(round_: int, sections: dict[str, Any]) -> Federation:
    """Return a federation in which alder has its ticket, and has not acted on it."""
    federation = Federation(federation_settings(PAIR, rounds=2, quorum=2, **sections)).start()
    _until_both(federation, lambda client: keys.Ticket("orchard", round_))
    return federation


def _until_both(federation: Federation, key: Callable[[str], keys.Key]) -> None:
    federation.deliver_until(key("alder"))
    federation.events.clear()


def _all_averaged(federation: Federation) -> None:
    assert federation.models == reference(federation.settings, [PAIR, PAIR])


def _alder_averaged(federation: Federation) -> None:
    averaged = [summary.averaged for summary in map(federation.summary, range(2)) if summary is not None]
    assert all("alder" in clients for clients in averaged)
    assert federation.models == reference(federation.settings, averaged)
