"""Reproducible races: interleave functions at their store calls, in an order that a test chooses."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from queue import SimpleQueue
from threading import Semaphore, Thread, local

from fedbucket.protocol.stores import Store
from tests.support.stores.watched import WatchedStore

Chooser = Callable[[list[int]], int]
"""Given the indices of the paused functions, returns the index of the one that continues."""

# Methods of a store. "begin", "write" and "commit" are the stages of a streamed upload.
_ORDER_INDEPENDENT = {"read_into", "begin", "write"}
_VISIBLE_WRITES = {"create", "commit"}
_TO_THE_END = 1000  # calls; more than any handler makes here
_TIMEOUT = 20  # seconds; only a test that is broken waits so long


@dataclass
class Interleaver:
    """Runs functions in turns. Each pauses before its calls to watched stores, and continues when it is chosen.

    A function does not pause where the order cannot matter: before reading a pinned version, or before writing bytes
    that are not yet visible.

    Attributes:
        errors: each function's error, or None if the function returned.
        steps: which function was chosen, step by step.
        calls: the calls before which each function paused, as "METHOD KEY".
    """

    errors: list[BaseException | None] = field(default_factory=list)
    steps: list[int] = field(default_factory=list)
    calls: list[list[str]] = field(default_factory=list)
    _thread_state: local = field(default_factory=local)
    # A function reports (its index, whether it has ended) here, whenever it pauses or ends.
    _arrived: "SimpleQueue[tuple[int, bool]]" = field(default_factory=SimpleQueue)
    _semaphores: list[Semaphore] = field(default_factory=list)

    def watch(self, store: Store) -> Store:
        """Wrap a store, so that a function pauses before its calls to the store."""
        return WatchedStore(store, self._pause_before, lambda number: None)

    def run(self, functions: Sequence[Callable[[], object]], choose: Chooser) -> None:
        """Run all functions to completion. `choose` picks the next one from the indices of the unfinished functions."""
        self.errors = [None] * len(functions)
        self.calls = [[] for _ in functions]
        self._semaphores = [Semaphore(0) for _ in functions]
        threads = [Thread(target=self._run, args=pair, daemon=True) for pair in enumerate(functions)]
        waiting = set()
        for number, thread in enumerate(threads):
            thread.start()
            if self._wait_for_pause(number):
                waiting.add(number)
        while waiting:
            chosen = choose(sorted(waiting))
            self.steps.append(chosen)
            waiting.remove(chosen)
            self._semaphores[chosen].release()
            if self._wait_for_pause(chosen):
                waiting.add(chosen)
        for thread in threads:
            thread.join(_TIMEOUT)

    def _wait_for_pause(self, number: int) -> bool:
        """Wait until function `number` pauses or ends, and return whether it paused."""
        arrived, done = self._arrived.get(timeout=_TIMEOUT)
        assert arrived == number, "a function ran out of turn"
        return not done

    def _run(self, number: int, function: Callable[[], object]) -> None:
        self._thread_state.number = number
        try:
            function()
        except BaseException as error:  # noqa: BLE001 - the test inspects `errors`
            self.errors[number] = error
        self._arrived.put((number, True))

    def _pause_before(self, call: str) -> int:
        number = getattr(self._thread_state, "number", None)  # None in a thread that `run` did not start
        if number is not None and call.split()[0] not in _ORDER_INDEPENDENT:
            self.calls[number].append(call)
            self._arrived.put((number, False))
            assert self._semaphores[number].acquire(timeout=_TIMEOUT)
        return 0  # `WatchedStore` passes this value to its second hook, which ignores it


def after(*runs: tuple[int, int]) -> Chooser:
    """Return a chooser that follows a plan of (function index, number of calls), and then finishes each function.

    For example, `after((0, 2), (1, 5))` lets function 0 make two calls, and then function 1 make five.
    """
    call_order = []
    for function_index, call_count in runs:
        call_order += [function_index] * call_count
    planned = iter(call_order)

    def choose(waiting: list[int]) -> int:
        for number in planned:  # the iterator resumes where the previous choice left it
            if number in waiting:
                return number
        return waiting[0]

    return choose


def interruptions(calls: Sequence[Sequence[str]]) -> Iterator[Chooser]:
    """Yield a chooser for each way in which one of two functions can interrupt the other once.

    The interruption may start at any call. The interrupting function then runs until just before or just after one of
    its visible writes, or to its end. Stopping it anywhere else is equivalent to one of these cases.

    Args:
        calls: the calls that each function makes when it runs by itself, as "METHOD KEY".
    """
    for interrupted, other in ((0, 1), (1, 0)):
        interruption_lengths = {len(calls[other])}
        for index, call in enumerate(calls[other]):
            if call.split()[0] in _VISIBLE_WRITES:
                interruption_lengths.update((index, index + 1))
        for calls_before_interruption in range(len(calls[interrupted]) + 1):
            for interrupting_calls in sorted(interruption_lengths - {0}):
                yield after(
                    (interrupted, calls_before_interruption),
                    (other, interrupting_calls),
                    (interrupted, _TO_THE_END),
                    (other, _TO_THE_END),
                )
