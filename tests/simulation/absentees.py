"""Seeded crashes in a masked study that can start without some members.

A member may decline, stay silent, approve after the start, or stop answering. The coordinator may show the members
different openings. `python -m tests.simulation.absentees N` tries N fresh schedules.
"""

import secrets
import sys
from collections import Counter
from contextlib import suppress
from random import Random

from fedbucket.aggregator.diagnostics import inspection
from fedbucket.aggregator.next_model import read_summary
from fedbucket.client.consortium import relay
from fedbucket.protocol import keys
from fedbucket.protocol.consortium.records import Opening
from fedbucket.protocol.documents import find
from fedbucket.protocol.errors import ConsentRefused
from tests.simulation.campaign import quiet_and_memoized
from tests.simulation.consortium_steps import step
from tests.support.stores.watched import Flaky, WatchedStore
from tests.support.studies.openings import MEMBERS, QUORUM, LargeConsortium

_FAULT_RATE = 0.002  # the probability of a fault before, and again after, each store call
_ROLES = ("declines", "silent", "late", "dies", "hidden")


class _Schedule:
    def __init__(self, seed):
        self.random = Random(seed)
        self.faults = Flaky(seed, _FAULT_RATE)
        self.consortium = LargeConsortium()
        self.settings = self.consortium.start_masked(approvals=self.random.choice((QUORUM, QUORUM + 1)))
        unusual = self.random.sample(MEMBERS, self.random.choice((1, 2, 2)))
        self.roles = {client: self.random.choice(_ROLES) for client in unusual}

    def having(self, *roles):
        return [client for client, role in self.roles.items() if role in roles]

    def run(self, steps):
        self.consortium.watch = lambda store: WatchedStore(store, self.faults.before, self.faults.after)
        for _ in range(steps):
            with self.consortium.noting_refusals():
                step(self.consortium, self.random)
        self.consortium.watch = lambda store: store

    def decide(self):
        consortium = self.consortium
        if self.having("hidden"):
            deceived = self.random.sample(MEMBERS, self.random.randint(1, len(MEMBERS)))
            consortium.hidden = dict.fromkeys(deceived, self.having("hidden")[:1])
        for client in self.random.sample(MEMBERS, len(MEMBERS)):
            self.run(self.random.randrange(6))
            if client in self.having("declines"):
                consortium.decline(self.settings, client)
            elif client not in self.having("silent"):
                if client in self.having("late"):
                    consortium.offline.add(client)  # so its approval reaches the coordinator only after the start
                with suppress(ConsentRefused):  # two refusals may have ended the study
                    consortium.approve(self.settings, client)
        self.run(self.random.randrange(40))
        if self.having("silent", "late"):
            assert not any(consortium.charged_rounds(self.settings).values()), "somebody paid before the start"

    def finish(self):
        consortium = self.consortium
        consortium.sweep_clients()  # relays any approval whose function has crashed
        consortium.clock.advance(self.settings.study.wait if self.having("silent", "late") else 0)
        consortium.sweep_clients()  # sends fresh heartbeats
        consortium.sweep_parent()
        consortium.offline.clear()
        for client in self.having("late"):
            relay.sweep(consortium.member(client))  # copies the opening
            relay.sweep(consortium.member(client))
            assert not consortium.ledger(client).chain().reservations, "a late approval keeps its reservation"
        self.run(self.random.randrange(120))
        consortium.offline.update(self.having("dies"))
        self.run(30)
        deadlines = [self.settings.round.deadline] * 2 * self.settings.rounds
        for wait in [*deadlines, self.settings.longest_wait] * self.settings.rounds:
            if consortium.ending(self.settings) is None:
                consortium.settle(after=wait)
        consortium.offline.clear()
        consortium.settle(after=self.settings.round.deadline)


def simulate(seed):
    """Run one schedule, check its invariants, and return the roles of its unusual members and why it ended."""
    schedule = _Schedule(seed)
    schedule.decide()
    schedule.finish()
    _check(schedule)
    reason, _ = schedule.consortium.ending(schedule.settings)
    return sorted(schedule.roles.values()), reason


def _check(schedule):
    consortium = schedule.consortium
    settings = schedule.settings
    ending = consortium.ending(settings)
    assert ending is not None, "the study is stuck"
    outsiders = schedule.having("declines", "silent", "late")
    charged = consortium.charged_rounds(settings)
    assert not any(charged[client] for client in outsiders), "an outsider paid"
    summaries = [read_summary(consortium.bucket, settings.name, round_) for round_ in range(ending[1])]
    if len(MEMBERS) - len(outsiders) < settings.needed_to_start:
        assert ending[0] in ("declined", "unapproved")
        assert not any(charged.values())
    elif not consortium.hidden:
        assert ending == ("rounds", settings.rounds)
        assert not consortium.refusals
        assert all(len(summary.averaged) >= QUORUM for summary in summaries)
        assert not any(set(summary.absent) & set(outsiders) for summary in summaries), "a round awaited an outsider"
    for summary in summaries:
        openings = [
            find(consortium.states[client], str(keys.Opening(settings.name)), Opening) for client in summary.averaged
        ]
        assert len({opening.masking_context for opening in openings}) <= 1, "a sum mixes two openings"
    assert {verdict.verdict for verdict in inspection.verify(consortium.bucket, settings.name)} <= {"good"}
    uploads = Counter(key for key, _content in set(consortium.bucket.attempts) if "/updates/" in key)
    assert max(uploads.values(), default=1) == 1, "two different uploads under one key"
    consortium.assert_clean()


def main():
    first_seed = secrets.randbelow(2**40)
    print(f"from seed {first_seed}", flush=True)
    endings = Counter()
    with quiet_and_memoized():
        for seed in range(first_seed, first_seed + int(sys.argv[1])):
            try:
                endings[simulate(seed)[1]] += 1
            except AssertionError as error:
                endings["failures"] += 1
                print(f"seed {seed}: {error}", flush=True)
    print(dict(endings))
    return 1 if endings["failures"] else 0


if __name__ == "__main__":
    sys.exit(main())
