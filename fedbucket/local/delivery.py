"""Event delivery as in the clouds: at least once, with retries and backoff, and optionally with injected faults."""

import heapq
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from itertools import count
from random import Random
from threading import Lock
from typing import Generic, Literal, TypeVar

MAX_ATTEMPTS = 8
_FIRST_BACKOFF = 0.05  # seconds, doubled with each attempt. Clouds start at 10 s, which a local run does not need


@dataclass(frozen=True)
class Chaos:
    """The faults to inject into event delivery. `duplicate`, `delay` and `fail` are probabilities."""

    seed: int
    duplicate: float = 0.3
    delay: float = 0.5
    max_delay: float = 0.4
    """In seconds; long enough for events to overtake each other, and for rounds to close before some arrive."""
    fail: float = 0.2
    """The probability that a handler fails, either before it starts or after it has finished."""


Failing = Literal["before", "after"] | None
Item = TypeVar("Item")


@dataclass(frozen=True, order=True)
class Delivery(Generic[Item]):
    """A pending event, ordered by its due time.

    Attributes:
        due: the time of delivery, in seconds.
        number: a sequence number, which orders deliveries that are due at the same time.
        copy: the index among an event's injected duplicates. A retry keeps it.
        failing: whether a failure is injected before or after the handler runs, or None for no failure. The queue's
            consumer sets it from `Queue.failure`.
    """

    due: float
    number: int
    event: Item = field(compare=False)
    copy: int = field(compare=False, default=0)
    attempt: int = field(compare=False, default=1)
    failing: Failing = field(compare=False, default=None)


class Queue(Generic[Item]):
    """The events that have not been handled yet.

    Args:
        chaos: the faults to inject; None for no faults.
    """

    def __init__(self, chaos: Chaos | None) -> None:
        self._chaos = chaos
        self._random = Random(chaos.seed if chaos else 0)
        self._heap: list[Delivery[Item]] = []
        self._numbers = count()
        self._lock = Lock()

    @property
    def is_ordered(self) -> bool:
        """Whether each event arrives once and in order, apart from retries."""
        return self._chaos is None

    def post(self, event: Item, now: float) -> None:
        """Enqueue an event, which injected faults may duplicate or delay. Any thread may call this."""
        with self._lock:
            copies = 2 if self._draw_fault("duplicate") else 1
            for copy in range(copies):
                if self._chaos and self._draw_fault("delay"):
                    max_delay = self._chaos.max_delay
                else:
                    max_delay = 0.0
                delay = self._random.uniform(0, max_delay)
                heapq.heappush(self._heap, Delivery(now + delay, next(self._numbers), event, copy))

    def retry(self, delivery: Delivery[Item], now: float, wait: float | None = None) -> None:
        """Deliver again after `wait` seconds; by default with exponential backoff."""
        if wait is None:
            wait = _FIRST_BACKOFF * 2 ** (delivery.attempt - 1)
        due = now + wait
        self.postpone(replace(delivery, attempt=delivery.attempt + 1), due)

    def postpone(self, delivery: Delivery[Item], due: float) -> None:
        """Deliver again at `due`, without counting an attempt."""
        heapq.heappush(self._heap, replace(delivery, due=due, number=next(self._numbers), failing=None))

    def due(self, now: float) -> Iterator[Delivery[Item]]:
        """Remove and yield the deliveries that are due, including those posted meanwhile."""
        while self._heap and self._heap[0].due <= now:
            yield heapq.heappop(self._heap)

    @property
    def next_due(self) -> float | None:
        """When the next delivery is due; None if there is none."""
        return self._heap[0].due if self._heap else None

    def failure(self, delivery: Delivery[Item]) -> Failing:
        """Draw whether to inject a failure "before" or "after" this handler, or return None for no failure.

        Late attempts never fail, so that injected faults cannot use up all retries.
        """
        is_late_attempt = delivery.attempt >= MAX_ATTEMPTS // 2
        if is_late_attempt or not self._draw_fault("fail"):
            return None
        return self._random.choice(["before", "after"])

    def _draw_fault(self, fault: Literal["duplicate", "delay", "fail"]) -> bool:
        """Draw whether to inject a fault, with its probability in `Chaos`."""
        if self._chaos is None:
            return False
        probability: float = getattr(self._chaos, fault)
        return self._random.random() < probability
