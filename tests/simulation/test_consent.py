"""Seeded crashes while members approve, pay for and leave two studies on a budget that cannot pay for both.

One study averages weights and the other fits a table model. Both use secure aggregation. Any store call may fail,
including during `approve`, `withdraw` and the deletion of a key. An approval may cover only some rounds, or expire.
"""

from collections import Counter
from contextlib import suppress
from functools import partial
from random import Random

import numpy as np
import pytest

from fedbucket.aggregator.diagnostics import inspection
from fedbucket.aggregator.rounds import request_stop
from fedbucket.aggregator.studies import propose
from fedbucket.client.consortium import relay
from fedbucket.client.consortium.approvals import find_approval
from fedbucket.client.consortium.budgets import estimate_cost, free_reservations
from fedbucket.client.consortium.deciding import record_withdrawal
from fedbucket.client.ledger.ledger import events_of
from fedbucket.client.privacy.accounting import epsilon
from fedbucket.client.update import Learned
from fedbucket.protocol import keys
from fedbucket.protocol.errors import ConsentRefused
from fedbucket.protocol.settings import Budget
from fedbucket.protocol.stores import exists
from fedbucket.protocol.sums import SUM
from fedbucket.protocol.weights import layout
from fedbucket.studies.propose.start import first_model
from fedbucket.table_models.sums.plans import learner_of
from fedbucket.tables.rows.columns import Split
from tests.simulation.consortium_steps import step
from tests.simulation.mutants import Edit, Mutant
from tests.support.data.tables import PRIVACY, columns_of, schema
from tests.support.settings import CLIENTS
from tests.support.stores.watched import Flaky, WatchedStore, suppress_injected_failures
from tests.support.studies.consortium import DAY, Consortium

pytestmark = pytest.mark.lengthy
MASKED = {"secure_aggregation": {"colluding": 1}}
SEEDS = range(10)
FAULT_RATE = 0.003  # the probability of a fault before, and again after, each store call
COMMAND_FAULT_RATE = 0.02  # the same, during a person's command
DISRUPTIONS = ("stop", "expiry", "withdrawal", "none", "stop")  # the seeds take these in turn
# The budget pays for one study at ε = 4, and for some rounds of the other.
BUDGET = Budget(unit="example", adjacency="add-or-remove", epsilon=5.6, delta=1e-5)
ROWS = columns_of(ward=np.arange(40) % 2, y=np.arange(40) // 20)
TABLE = schema({"ward": {"kind": "category", "levels": ["a", "b"]}})


class World:
    """Two studies, the members who decide on them, and the history that the invariants need."""

    def __init__(self, seed):
        self.random = Random(seed)
        self.faults = Flaky(seed, FAULT_RATE)
        self.event_counts = Counter()
        consortium = Consortium(budget=BUDGET)
        self.consortium = consortium
        for client, learn in consortium.learners.items():
            consortium.learners[client] = partial(learn_weights_or_sum, learn=learn)
        table = consortium.settings(
            "table", rounds=1, privacy=PRIVACY, table=TABLE, terms={"task_sha256": None}, **MASKED
        )
        propose(consortium.bucket, table, first_model(None, table))
        self.studies = [table, consortium.start("weights", rounds=4, privacy=PRIVACY, **MASKED)]
        if seed % 2 == 0:
            self.studies.reverse()  # the study that comes first has the first claim on the budget
        self.charged_at_end = {}  # for each (client, study), the rounds that were charged when the approval ended

    def run_with_faults(self, action, faults=None):
        faults = faults or self.faults
        self.consortium.watch = lambda store: WatchedStore(store, faults.before, faults.after)
        with suppress_injected_failures():
            action()
        self.consortium.watch = lambda store: store

    def run(self, steps):
        for _ in range(steps):
            self.note_ended_approvals()
            self.run_with_faults(lambda: step(self.consortium, self.random))
            check_charges(self)

    def retry_command(self, action, is_done):
        """Let a person repeat a command, under frequent faults, until it has taken effect."""
        while not is_done():
            faults = Flaky(self.random.randrange(2**32), COMMAND_FAULT_RATE)
            self.run_with_faults(action, faults)
            if faults.crashed:
                self.event_counts["a person's command crashed"] += 1
            self.note_ended_approvals()
            self.run(self.random.randrange(3))

    def approve(self, client, settings, expires_in):
        consortium = self.consortium

        def decide():
            free_reservations(consortium.member(client))
            rounds = estimate_cost(consortium.ledger(client), BUDGET, client, settings).affordable_rounds
            # Approve as many rounds as the budget pays for. If it pays for none, decline with the reason "budget".
            if rounds == 0:
                fields = {"answer": "budget"}
            elif rounds < settings.total_rounds:
                fields = {"rounds": rounds}
            else:
                fields = {}
            with suppress(ConsentRefused):  # the study has ended meanwhile
                consortium.approve(settings, client, expires_at=int(consortium.clock()) + expires_in, **fields)

        def is_settled():
            # The member has decided, or has seen the parent's record that the study has started or ended without it.
            opening = str(keys.Opening(settings.name))
            return self.approval(client, settings) or exists(consortium.states[client], opening)

        self.retry_command(decide, is_settled)

    def withdraw(self, client, settings):
        approval = self.approval(client, settings)
        if approval and approval.answer == "ready":
            self.retry_command(
                action=lambda: record_withdrawal(self.consortium.member(client), settings.name, "tester"),
                is_done=lambda: self.is_revoked(client, settings),
            )

    def approval(self, client, settings):
        return find_approval(self.consortium.member(client), settings.name)

    def is_revoked(self, client, settings):
        return exists(self.consortium.approvals[client], str(keys.Revocation(settings.name)))

    def note_ended_approvals(self):
        for settings in self.studies:
            for client in CLIENTS:
                approval = self.approval(client, settings)
                if not approval:
                    continue
                if self.is_revoked(client, settings) or self.consortium.clock() >= approval.expires_at:
                    charged = self.consortium.charged_rounds(settings)[client]
                    self.charged_at_end.setdefault((client, settings.name), charged)


def learn_weights_or_sum(assignment, learn):
    """Return a client's result for either study: a change of weights from `learn`, or a sum over ROWS."""
    if not assignment.settings.uses_sums:
        update = learn(assignment).difference
        # Scale the update down, so that it stays within the norm bound.
        return Learned({name: array * 1e-6 for name, array in update.items()})
    total = learner_of(assignment.settings).row_sum(assignment.round, layout.load(assignment.model), Split(ROWS, ROWS))
    return Learned({SUM: total}, is_sum=True)


def check_charges(world):
    """No client is charged beyond its approval or its budget."""
    for client in CLIENTS:
        _, charges, _ = world.consortium.ledger(client).read()
        assert epsilon(events_of(charges), BUDGET.delta) <= BUDGET.epsilon, "charged beyond the budget"
        for settings in world.studies:
            rounds = [charge.round for charge in charges if charge.federation == settings.name]
            approval = world.approval(client, settings)
            if approval and approval.answer == "ready":
                approved = approval.rounds or settings.total_rounds  # None approves all rounds
            else:
                approved = 0
            assert all(round_ < approved for round_ in rounds), "charged beyond the approval"
            charged_at_end = world.charged_at_end.get((client, settings.name))
            if charged_at_end is not None:  # the approval has expired or was withdrawn
                assert rounds == charged_at_end, "charged beyond the approval"


def check_keys(world):
    """Once a study or its approval has ended, one sweep without faults must delete the masking key."""
    consortium = world.consortium
    world.note_ended_approvals()
    for client in CLIENTS:
        with suppress(ExceptionGroup):  # a sweep deletes keys first, and reports failed studies at its end
            relay.sweep(consortium.member(client))
        for settings in world.studies:
            if consortium.ending(settings) or (client, settings.name) in world.charged_at_end:
                has_key = exists(consortium.masking_keys[client], str(keys.MaskingKey(settings.name)))
                assert not has_key, "a key outlives its study"


def approve_studies(world, disruption):
    """Approve both studies. Once the first study's cost is reserved, a budget pays for only part of the second."""
    first, second = world.studies
    for settings in world.studies:
        if settings is second and disruption == "none":
            world.run(world.random.randrange(20))
        if settings is first and disruption == "stop":
            clients = ["alder"]  # the study cannot start, so alder's reservation is unspent when it is stopped
        else:
            clients = world.random.sample(CLIENTS, len(CLIENTS))  # all clients, in random order
        for client in clients:
            expires_early = client == "cedar" and disruption == "expiry"
            world.approve(client, settings, DAY if expires_early else 60 * DAY)


def simulate(seed):
    """Simulate both studies for one seed, and return the counts of their endings and other notable events."""
    world = World(seed)
    consortium = world.consortium
    random = world.random
    first, _ = world.studies
    disruption = DISRUPTIONS[seed % len(DISRUPTIONS)]
    approve_studies(world, disruption)
    world.run(random.randrange(10, 50))
    if disruption == "stop":
        # This frees the budget that alder reserved for the first study. Its approval of the second must stay partial.
        request_stop(consortium.bucket, first)
    elif disruption == "expiry":
        consortium.clock.advance(DAY)
    elif disruption == "withdrawal":
        for settings in world.studies:
            world.withdraw("cedar", settings)
    check_keys(world)
    world.run(40)
    for _ in range(3):  # let deadlines pass, so that a study that waits for a missing member can end
        world.note_ended_approvals()
        # Advance the clock by one deadline, and then run all parties until nothing more is written.
        consortium.settle(after=first.round.deadline)
    check_charges(world)
    check_keys(world)
    consortium.assert_clean()
    for settings in world.studies:
        assert consortium.ending(settings) is not None, f"{settings.name} is stuck"
        for check in inspection.verify(consortium.bucket, settings.name):
            assert check.verdict == "good"
        reason, final_round = consortium.ending(settings)
        world.event_counts[reason] += 1
        approval = world.approval("alder", settings)
        is_partial = approval is not None and approval.rounds is not None
        if is_partial and final_round > 0:
            world.event_counts["a partial approval ran"] += 1
    return world.event_counts


def simulate_all_seeds():
    event_counts = Counter()
    for seed in SEEDS:
        event_counts += simulate(seed)
    return event_counts


def test_two_studies_on_a_tight_budget_survive_crashes():
    event_counts = simulate_all_seeds()
    # The seeds must cover four reasons for which a study ends, and two special situations.
    assert {event for event, count in event_counts.items() if count > 0} >= {
        "rounds",  # the study completed its rounds
        "declined",
        "stopped",
        "abandoned",
        "a partial approval ran",
        "a person's command crashed",
    }


CONSORTIUM = "fedbucket.client.consortium"
# For each deliberate bug: a pattern for the message of the assertion that must fail, then the edits that cause the bug.
MUTANTS = {
    "a study continues beyond a partial approval": (
        "beyond the approval",
        Edit(f"{CONSORTIUM}.relay:_sign_decision", "rounds=approval.rounds if", "rounds=None if"),
        Edit(
            f"{CONSORTIUM}.terms:_count_approved_rounds",
            "min(limit for limit in limits if limit is not None)",
            "rounds_with_quorum",
        ),
    ),
    "rounds are charged after the approval has expired": (
        "beyond the approval|outlives",
        Edit(f"{CONSORTIUM}.approvals:departure_reason", 'return "expired"', "pass"),
    ),
    "reservations are overlooked and the budget is not enforced": (
        "beyond the budget",
        Edit("fedbucket.client.ledger.chain:Chain.reserved_charges", "self.reservations.values()", "()"),
        Edit("fedbucket.client.ledger.rules:check_budget", "> budget.epsilon:", "> 99:"),
        Edit("fedbucket.client.ledger.rules:_can_pay", "<= budget.epsilon", "<= 99"),
    ),
    "a masking key is kept after a withdrawal": (
        "outlives",
        Edit(f"{CONSORTIUM}.relay:clean_up", "member.masking_keys.remove(info.key)", "pass"),
    ),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_the_invariants_find_broken_code(name):
    invariant, *edits = MUTANTS[name]
    with Mutant(name, tuple(edits)).applied(), pytest.raises(AssertionError, match=invariant):
        simulate_all_seeds()
