"""Fault injection at a simulated serverless function's calls to a store."""

from fedbucket.protocol.errors import AlreadyExists
from fedbucket.protocol.stores import Store
from tests.simulation.buckets import Bucket
from tests.simulation.choices import Choices
from tests.simulation.scheduler import Scheduler
from tests.support.stores.watched import Killed, Unavailable, WatchedStore

# `_inject` parses these descriptions: the first word selects the fault, and the number is the delay.
BEFORE = ("fails before", "dies before", "waits 3 s before", "waits 15 s before", "waits 40 s before")
AFTER = ("fails after", "dies after", "waits 3 s after", "waits 15 s after", "waits 40 s after")
_FALSE_CONFLICT = ("succeeds, but the SDK's retry reports that the object already exists",)
_READ_FAULTS = BEFORE + AFTER
_WRITE_FAULTS = BEFORE + AFTER + _FALSE_CONFLICT
_WRITES = ("create", "commit")
_WRITE_FACTOR = 3  # races occur at writes, so writes are disturbed this many times as often as reads
_NO_FAULT = -1


class Faults:
    """Injects faults at store calls: the call fails, or the function is killed, delayed or overtaken by another.

    Attributes:
        rate: the probability of a fault per call.
        crashes: how many calls failed or ended the function.
        quiet: whether fault injection has ended.
        unreachable: the names of the buckets that no function can reach.
    """

    def __init__(self, scheduler: Scheduler, choices: Choices, rate: float) -> None:
        self.rate = rate
        self.crashes = 0
        self.quiet = False
        self.unreachable: set[str] = set()
        self._scheduler = scheduler
        self._choices = choices
        self._faults_after_call: list[tuple[str, str]] = []

    def watch(self, bucket: Bucket) -> Store:
        """Wrap a bucket so that its calls are subject to faults."""
        name = bucket.name
        return WatchedStore(bucket, lambda call: self._before(f"{call} in {name}", name), self._after)

    def stop_injecting(self) -> None:
        """Stop injecting faults."""
        self.quiet = True
        self.unreachable.clear()

    def _before(self, call: str, bucket: str) -> int:
        """Draw a call's fault, and inject it now if it is due before the call.

        Returns:
            An index into `_faults_after_call` if the fault is due after the call, and otherwise `_NO_FAULT`.
        """
        scheduler = self._scheduler
        task = scheduler.current
        if task is None:  # the call does not come from a simulated function
            return _NO_FAULT
        scheduler.step += 1
        if bucket in self.unreachable:
            self._fail(f"{call}: {bucket} is unreachable")
        if self.quiet:
            return _NO_FAULT

        task.calls[call] = task.calls.get(call, 0) + 1
        name = f"{task.name}: {call} ({task.calls[call]})"
        if call.startswith(_WRITES):
            factor = _WRITE_FACTOR
            options = _WRITE_FAULTS
        else:
            factor = 1
            options = _READ_FAULTS
        scheduler.interrupt(name, factor)  # may let another function run first

        fault = self._choices.maybe_choose(name, self.rate * factor, options)
        if fault in BEFORE:
            self._inject(fault, name)
        elif fault is not None:
            self._faults_after_call.append((fault, name))
            return len(self._faults_after_call) - 1
        return _NO_FAULT

    def _after(self, fault_index: int) -> None:
        """Inject the fault, if any, that `_before` postponed until after the call."""
        if fault_index != _NO_FAULT and self._scheduler.current is not None:
            fault, name = self._faults_after_call[fault_index]
            self._inject(fault, name)

    def _inject(self, fault: str, name: str) -> None:
        verb, _, rest = fault.partition(" ")
        if verb == "waits":
            seconds = float(rest.split()[0])
            self._scheduler.pause(seconds)
        elif verb == "fails":
            self._fail(f"{name} {fault}")
        elif verb == "dies":
            self._record_crash(f"{name} {fault}")
            raise Killed(f"{name} {fault}")
        else:  # the fault in _FALSE_CONFLICT
            self._record_crash(f"{name} {fault}")
            raise AlreadyExists(name)

    def _fail(self, description: str) -> None:
        self._record_crash(description)
        raise Unavailable(description)

    def _record_crash(self, description: str) -> None:
        self.crashes += 1
        assert self._scheduler.current is not None
        self._scheduler.current.injected_faults.append(description)
