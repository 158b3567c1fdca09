"""Store wrappers with hooks around every call, to inject a crash or to run another function first."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, field
from random import Random
from typing import Literal

from fedbucket.protocol.errors import StoreUnavailable
from fedbucket.protocol.stores import READ_LIMIT, ObjectInfo, Store, Writer


class Unavailable(StoreUnavailable):
    """An injected store failure, which a handler may catch."""


class Killed(BaseException):
    """An injected kill of the function. This is a BaseException so that no handler catches it."""


@dataclass
class Crash:
    """A plan to crash before or after one store call. In the second case, the call still takes effect.

    Attributes:
        at: the call's index in `calls`, or its name as "METHOD KEY". With None, the plan only records the calls.
        calls: the calls so far, as "METHOD KEY". A writer's methods are "begin", "write" and "commit".
        crashed: whether the crash has happened.
    """

    at: int | str | None = None
    when: Literal["before", "after"] = "before"
    error: type[BaseException] = Unavailable
    calls: list[str] = field(default_factory=list)
    crashed: bool = False

    def before(self, call: str) -> int:
        """Record a call that is about to be made, crash if planned, and return the call's index."""
        number = len(self.calls)
        self.calls.append(call)
        self._crash(number, "before")
        return number

    def after(self, number: int) -> None:
        """Crash after the call with this index, if planned."""
        self._crash(number, "after")

    def _crash(self, number: int, when: str) -> None:
        is_planned_call = self.at in (number, self.calls[number])  # by index or by name
        if when == self.when and is_planned_call and not self.crashed:
            self.crashed = True
            raise self.error(f"made to fail {when} {self.calls[number]}")


class Flaky(Crash):
    """A seeded plan that crashes with some probability before and after every call.

    With an odd seed, a crash kills the function. With an even seed, only the store call fails.
    """

    def __init__(self, seed: int, probability: float) -> None:
        super().__init__(error=Killed if seed % 2 else Unavailable)
        self._random = Random(seed)
        self._probability = probability

    def _crash(self, number: int, when: str) -> None:
        if self._random.random() < self._probability:
            self.crashed = True
            raise self.error(f"made to fail {when} {self.calls[number]}")


class WatchedStore:
    """A store that runs two hooks around each call: `number = before("METHOD KEY")`, and then `after(number)`.

    Closing a writer is the call "commit". If `before` raises, the object is not created. If `after` raises, the object
    already exists.
    """

    def __init__(self, inner: Store, before: Callable[[str], int], after: Callable[[int], None]) -> None:
        self.url = inner.url
        self._inner = inner
        self._before = before
        self._after = after

    def create(self, key: str, data: bytes) -> str:
        with self._call(f"create {key}"):
            return self._inner.create(key, data)

    def read(self, key: str, version: str | None = None, limit: int = READ_LIMIT) -> bytes:
        with self._call(f"read {key}"):
            return self._inner.read(key, version, limit)

    def stat(self, key: str) -> ObjectInfo:
        with self._call(f"stat {key}"):
            return self._inner.stat(key)

    def read_into(self, key: str, offset: int, buffer: memoryview, version: str | None = None) -> None:
        with self._call(f"read_into {key}"):
            self._inner.read_into(key, offset, buffer, version)

    @contextmanager
    def writer(self, key: str, size: int) -> Iterator[Writer]:
        with self._call(f"begin {key}"):
            pass  # only run the hooks
        commit_number = None  # stays None if the upload fails before its commit
        try:
            with self._inner.writer(key, size) as out:
                yield _WatchedWriter(out, lambda: self._call(f"write {key}"))
                commit_number = self._before(f"commit {key}")
        finally:
            if commit_number is not None:
                self._after(commit_number)

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        number = self._before(f"list {prefix}")
        yield from self._inner.list(prefix)
        self._after(number)

    def remove(self, key: str) -> None:
        with self._call(f"remove {key}"):
            self._inner.remove(key)

    def folders(self) -> Iterator[str]:
        number = self._before("folders")
        yield from self._inner.folders()
        self._after(number)

    @contextmanager
    def _call(self, call: str) -> Iterator[None]:
        number = self._before(call)
        try:
            yield
        finally:  # also after an error such as NotFound, because a crash can lose that response too
            self._after(number)


class CrashingStore(WatchedStore):
    """A store that crashes according to `plan`. Several stores may share one plan."""

    def __init__(self, inner: Store, plan: Crash) -> None:
        super().__init__(inner, plan.before, plan.after)


class CountingStore(WatchedStore):
    """A store that counts, in `asked`, the bytes requested by range reads."""

    def __init__(self, inner: Store) -> None:
        super().__init__(inner, before=lambda call: 0, after=lambda number: None)  # the hooks do nothing
        self.asked = 0

    def read_into(self, key: str, offset: int, buffer: memoryview, version: str | None = None) -> None:
        self.asked += len(buffer)
        super().read_into(key, offset, buffer, version)


class _WatchedWriter:
    def __init__(self, inner: Writer, call: Callable[[], AbstractContextManager[None]]) -> None:
        self._inner = inner
        self._call = call

    def write(self, data: bytes | bytearray | memoryview, /) -> object:
        with self._call():
            return self._inner.write(data)


@contextmanager
def suppress_injected_failures() -> Iterator[None]:
    """Suppress injected failures, also inside exception groups, and propagate all other errors."""
    try:
        with suppress(Unavailable, Killed):
            yield
    except BaseExceptionGroup as group:
        _, rest = group.split((Unavailable, Killed))
        if rest is not None:
            raise rest from None
