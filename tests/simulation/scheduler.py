"""Interleave concurrent tasks at their store calls, on a clock that advances only when all tasks wait."""

from collections.abc import Callable
from dataclasses import dataclass, field
from heapq import heappop, heappush
from itertools import count

from greenlet import getcurrent, greenlet

from tests.simulation.choices import Choices
from tests.support.stores.watched import Killed

BEGIN = 1_700_000_000.0  # the start of every schedule, in seconds since 1970


class Violation(BaseException):
    """The code under test violated an invariant, named by `law`. As a BaseException, it escapes every handler."""

    def __init__(self, law: str, detail: str) -> None:
        super().__init__(f"{law}: {detail}")
        self.law = law


@dataclass(eq=False)
class Task:
    """One invocation of a function, or one action by an outside party.

    Attributes:
        name: a description that is unique within the schedule.
        event_id: the id of the triggering event. It is empty for an outside party.
        limit: seconds after which the platform kills the task.
        ended: called at the end with the task's error, or with None if the task returned.
        skew: seconds by which the clock of its machine is wrong.
        began, began_at: the values of `Scheduler.step` and `Scheduler.now` when the task started.
        injected_faults: descriptions of the faults that were injected into the task.
        calls: how often the task has made each store call so far.
        turns: how often the task was first in line while other tasks were ready too.
        context: the task's greenlet. It is None before the task starts and after it ends.
    """

    name: str
    run: Callable[[], None]
    ended: Callable[["Task", BaseException | None], None]
    event_id: str = ""
    limit: float = float("inf")
    skew: float = 0.0
    began: int = 0
    began_at: float = 0.0
    injected_faults: list[str] = field(default_factory=list)
    calls: dict[str, int] = field(default_factory=dict)
    turns: int = 0
    context: greenlet | None = None


class Scheduler:
    """Runs tasks in turns.

    Attributes:
        now: the true time, in seconds since 1970.
        step: the number of store calls so far. It orders events that happen at the same time.
        current: the running task, or None between turns.
        switching: the probability that another task runs first, at a store call or at the start of a turn.
    """

    def __init__(self, choices: Choices, switching: float) -> None:
        self.now = BEGIN
        self.step = 0
        self.current: Task | None = None
        self.switching = switching
        self._choices = choices
        self._tie_breaker = count()
        self._ready: list[Task] = []
        self._delayed: list[tuple[float, int, Task]] = []  # a heap of (due time, tie-breaker, task)
        self._next_task: Task | None = None

    def add(self, task: Task, delay: float = 0.0) -> None:
        """Start or resume `task` in `delay` seconds."""
        if delay > 0:
            heappush(self._delayed, (self.now + delay, next(self._tie_breaker), task))
        else:
            self._ready.append(task)

    def run(self, is_over: Callable[[], bool]) -> None:
        """Run tasks until `is_over()` is true or no task is left."""
        while not is_over():
            if not self._ready and not self._delayed:
                return
            self._wake_due_tasks()
            self._resume(self._pick())

    def pause(self, seconds: float) -> None:
        """Suspend the current task, and kill it if it reaches its time limit meanwhile."""
        task = self.current
        assert task is not None
        time_left = task.began_at + task.limit - self.now
        self.add(task, min(seconds, time_left))
        self._scheduler_greenlet.switch()  # returns when the scheduler resumes this task
        if seconds >= time_left:
            task.injected_faults.append("the time limit was reached")
            raise Killed("the time limit was reached")

    def interrupt(self, name: str, factor: int) -> None:
        """Draw whether another task runs before the current task continues.

        Args:
            name: the current task and its store call. The draw is recorded under this name, so that it can be replayed.
            factor: multiplies the probability of a switch.
        """
        if self._ready:
            others = {task.name: task for task in self._ready}
            chosen = self._choices.maybe_choose(f"{name}: overtaken by", self.switching * factor, list(others))
            if chosen is not None:
                self._next_task = others[chosen]
                self.pause(0)

    def is_running(self, name: str) -> bool:
        """Return whether another task whose name contains `name` has started and not yet ended."""
        started_tasks = (task for task in self._waiting_tasks() if task.context is not None)
        return any(name in task.name for task in started_tasks)

    def close(self) -> None:
        """Kill all suspended tasks."""
        tasks = self._waiting_tasks()
        self._ready = []
        self._delayed = []
        for task in tasks:
            if task.context is not None:
                task.context.throw(Killed("the schedule is over"))

    def _wake_due_tasks(self) -> None:
        """Make the due tasks ready. If no task is ready, advance the clock to the next delayed task."""
        while self._delayed:
            due_at, _, task = self._delayed[0]
            if self._ready and due_at > self.now:
                return
            heappop(self._delayed)
            self.now = max(self.now, due_at)
            self._ready.append(task)

    def _waiting_tasks(self) -> list[Task]:
        return self._ready + [task for _, _, task in self._delayed]

    def _pick(self) -> Task:
        """Take the task that `interrupt` chose, or else the first ready task, unless another overtakes it."""
        chosen = self._next_task
        self._next_task = None
        if chosen is None:
            chosen = self._ready[0]
            if len(self._ready) > 1:
                chosen.turns += 1
                others = {task.name: task for task in self._ready[1:]}
                name = f"turn {chosen.turns} of {chosen.name}: overtaken by"
                overtaker = self._choices.maybe_choose(name, self.switching, list(others))
                if overtaker is not None:
                    chosen = others[overtaker]
        self._ready.remove(chosen)
        return chosen

    def _resume(self, task: Task) -> None:
        self._scheduler_greenlet = getcurrent()
        if task.context is None:
            task.began = self.step
            task.began_at = self.now
            task.context = greenlet(lambda: self._run(task))
        self.current = task
        error = task.context.switch()  # returns when the task pauses, or with the result of `_run` when it ends
        self.current = None
        if task.context.dead:
            task.context = None
            if isinstance(error, Violation):
                raise error
            task.ended(task, error)

    def _run(self, task: Task) -> BaseException | None:
        try:
            task.run()
        except BaseException as error:  # noqa: BLE001 - passed to `task.ended`
            return error
        return None
