"""Seeded crashes and races in a masked study that is stopped, or left, while a round waits for secret shares.

A late member's shares and a second call of the parent can arrive between any two of the parent's store calls.
`python -m tests.simulation.early_ends N` tries N fresh schedules.
"""

import secrets
import sys
from collections import Counter
from random import Random

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.aggregator.diagnostics import inspection
from fedbucket.aggregator.next_model import read_summary
from fedbucket.aggregator.round_inputs import read_outcome
from fedbucket.aggregator.stopping import finish_stopped
from fedbucket.client.consortium import relay
from fedbucket.client.consortium.deciding import record_withdrawal
from fedbucket.protocol import keys
from fedbucket.protocol.stores import exists
from tests.simulation.campaign import quiet_and_memoized
from tests.simulation.consortium_steps import step
from tests.support.settings import CLIENTS
from tests.support.stores.watched import Flaky, WatchedStore, suppress_injected_failures
from tests.support.studies.consortium import MASKED, TIME_LIMIT, Consortium

ACCIDENTS = ("a stop request", "the stop command", "a silent member leaves", "a member leaves after answering")
_FAULT_RATE = 0.003  # the probability of a fault before, and again after, each store call
_MAX_CALLS_BEFORE_RACE = 120  # about twice as many as precede the outcome, before which a race happens at the latest
_ROUNDS = 2


class _Schedule:
    """A study of which the members `late` have not sent their shares of the round `round`."""

    def __init__(self, seed):
        self.random = Random(seed)
        self.faults = Flaky(seed, _FAULT_RATE)
        self.accident = ACCIDENTS[seed % len(ACCIDENTS)]
        self.round = self.random.randrange(_ROUNDS)
        self.late = self.random.sample(CLIENTS, self.random.choice((0, 1, 1, 2) if self.is_stop else (1, 2)))
        self.returns = self.accident == "a member leaves after answering" or self.random.random() < 0.6
        self.consortium = Consortium()
        self.settings = self.consortium.start(rounds=_ROUNDS, **MASKED)
        self.name = self.settings.name
        self._may_race = self.returns
        self._calls_before_race = self.random.randrange(_MAX_CALLS_BEFORE_RACE)

    @property
    def is_stop(self):
        return "stop" in self.accident

    def reach_unmasking(self):
        consortium = self.consortium
        consortium.approve(self.settings)
        consortium.sweep_clients()
        consortium.deliver_until(keys.Cohort(self.name, self.round))
        consortium.offline.update(self.late)
        consortium.sweep_clients()
        consortium.events.clear()  # so the parent has not acted on any answer

    def strike(self):
        consortium = self.consortium
        consortium.clock.advance(2)  # the answers so far are older than the stop
        if self.is_stop:
            parent_rounds.request_stop(consortium.bucket, self.settings)
            return
        punctual = [client for client in CLIENTS if client not in self.late]
        leaver = self.late[0] if self.accident == "a silent member leaves" else punctual[0]
        record_withdrawal(consortium.member(leaver), self.name, "tester")
        relay.sweep(consortium.member(leaver))

    def run(self):
        """Let the parent act under faults, and then without them. No deadline passes."""
        consortium = self.consortium
        consortium.watch = lambda store: WatchedStore(store, self._before_call, self.faults.after)
        if self.accident == "the stop command":
            with suppress_injected_failures():
                finish_stopped(consortium.parent, self.settings, "stop")
        consortium.sweep_parent()
        consortium.watch = lambda store: store
        if self.returns:
            consortium.offline.clear()
        step(consortium, self.random)
        for _ in range(2):
            consortium.settle(after=TIME_LIMIT)

    def _before_call(self, call):
        self._calls_before_race -= 1
        is_writing_outcome = call == f"create {keys.Outcome(self.name, self.round)}"
        if self._may_race and (self._calls_before_race < 0 or is_writing_outcome):
            self._may_race = False
            self._race()
        return self.faults.before(call)

    def _race(self):
        """Let the late members answer, and perhaps another call of the parent act on that."""
        consortium = self.consortium
        watch = consortium.watch
        consortium.watch = lambda store: store
        consortium.offline.clear()
        consortium.sweep_clients()
        consortium.clock.advance(1)  # their answers are older than the outcome
        if self.random.random() < 0.5:
            consortium.deliver_until()
        consortium.watch = watch


def simulate(seed):
    """Run one schedule, check its invariants, and return its accident and whether the round was averaged."""
    schedule = _Schedule(seed)
    schedule.reach_unmasking()
    charges = schedule.consortium.charged_rounds(schedule.settings)
    schedule.strike()
    schedule.run()
    assert schedule.consortium.charged_rounds(schedule.settings) == charges, "a member paid after the end"
    return schedule.accident, _check(schedule)


def _check(schedule):
    bucket = schedule.consortium.bucket
    ending = schedule.consortium.ending(schedule.settings)
    assert ending is not None, "the study waits for shares that it does not need, or cannot get"
    averaged = read_summary(bucket, schedule.name, schedule.round).averaged
    outcome = read_outcome(bucket, schedule.name, schedule.round)
    is_discarded = exists(bucket, str(keys.Discarded(schedule.name, schedule.round)))
    assert averaged in ((), tuple(CLIENTS)), "a part of the cohort was averaged"
    assert is_discarded == outcome.void == (not averaged), "the round does not follow its outcome"
    if not schedule.late or schedule.accident == "a member leaves after answering":
        assert averaged, "a round was discarded although its shares sufficed"
    if is_discarded:
        assert not outcome.secrets, "a discarded sum was unmasked"
        assert ending == ("stopped" if schedule.is_stop else "abandoned", schedule.round + 1)
    for verdict in inspection.verify(bucket, schedule.name):
        assert verdict.verdict == "good", verdict.detail
    return bool(averaged)


def main():
    first_seed = secrets.randbelow(2**40)
    print(f"from seed {first_seed}", flush=True)
    endings = Counter()
    with quiet_and_memoized():
        for seed in range(first_seed, first_seed + int(sys.argv[1])):
            try:
                endings[simulate(seed)] += 1
            except AssertionError as error:
                endings["failures"] += 1
                print(f"seed {seed}: {error}", flush=True)
    print(dict(endings))
    return 1 if endings["failures"] else 0


if __name__ == "__main__":
    sys.exit(main())
