"""A round without a quorum leaves the model unchanged, and three consecutive void rounds end the run.

`reference(settings, cohorts)` returns the expected model files, given the clients that each round averages. An empty
tuple stands for a void round.
"""

import numpy as np
import pytest

from fedbucket.aggregator import rounds as parent_rounds
from fedbucket.protocol import keys
from fedbucket.protocol.errors import CohortUnreadable
from fedbucket.protocol.public import FINAL
from fedbucket.protocol.weights import layout
from tests.support.federations.arithmetic import FIRST, reference
from tests.support.federations.federation import TIME_LIMIT, Federation
from tests.support.settings import CLIENTS, DEADLINE, federation_settings
from tests.support.stores.buckets import contents


def silence_clients(federation, rounds):
    """Make all clients do nothing in these rounds."""
    federation.overrides = {}
    for client in CLIENTS:
        for round_ in rounds:
            federation.overrides[(client, round_)] = lambda: None


def test_a_void_round_passes_the_model_on_unchanged():
    federation = Federation(federation_settings(rounds=2))
    silence_clients(federation, rounds=[0])
    federation.run()
    before = layout.load(federation.models[0])
    after = layout.load(federation.models[1])
    assert before.keys() == after.keys() == FIRST.keys()
    assert all(np.array_equal(after[name], array) for name, array in FIRST.items())
    assert federation.models == reference(federation.settings, [(), CLIENTS])
    summary = federation.summary(0)
    assert summary.averaged == ()
    assert summary.num_examples == 0
    assert summary.relative_change is None
    assert summary.absent == CLIENTS
    assert summary.void_rounds == 1
    assert summary.finished is None


def test_updates_below_the_quorum_are_not_averaged():
    federation = Federation(federation_settings(quorum=3, rounds=2))
    federation.overrides[("cedar", 0)] = lambda: federation.upload("cedar", 0, None)  # a withdrawal
    federation.run()
    assert federation.models == reference(federation.settings, [(), CLIENTS])
    assert federation.cohort(0).void
    assert federation.cohort(0).members == ()
    # A ticket tells the client how the previous round ended. The first ticket has no previous round.
    assert [ticket.last for ticket in federation.tickets("alder")] == [None, "void"]


def test_unanswered_round_ends_at_twice_its_deadline():
    federation = Federation(federation_settings(rounds=5))
    federation.offline = set(CLIENTS)
    started_at = federation.clock.now
    federation.run()
    cohorts = [federation.parent_bucket.stat(f"orchard/rounds/{round_:06d}/cohort.json") for round_ in range(3)]
    closing_times = [cohort.created - started_at for cohort in cohorts]
    assert closing_times == [2 * DEADLINE, 4 * DEADLINE, 6 * DEADLINE]


def test_three_void_rounds_in_a_row_finish_the_run():
    federation = Federation(federation_settings(rounds=10))
    federation.offline = set(CLIENTS)
    federation.run()
    assert len(federation.models) == 4
    assert federation.ending().reason == "void"
    assert federation.ending().round == 3
    assert [federation.summary(round_).finished for round_ in range(3)] == [None, None, "void"]
    assert layout.layout_of(federation.models[3]).metadata[FINAL] == "void"


def test_successful_round_resets_the_void_count():
    federation = Federation(federation_settings(rounds=6))
    silence_clients(federation, rounds=[0, 1, 3, 4])
    federation.run()
    assert federation.models == reference(federation.settings, [(), (), CLIENTS, (), (), CLIENTS])
    assert [federation.summary(round_).void_rounds for round_ in range(6)] == [1, 2, 0, 1, 2, 0]
    assert federation.ending().reason == "rounds"


def test_missing_previous_summary_is_an_error():
    """Closing a void round needs the previous summary, which holds the count of consecutive void rounds."""
    federation = Federation(federation_settings()).start()
    federation.deliver_until(keys.Model("orchard", 1))
    lost_key = str(keys.Summary("orchard", 0))
    objects = contents(federation.parent_bucket)
    federation.restore({key: data for key, data in objects.items() if key != lost_key})
    federation.clock.advance(2 * DEADLINE)
    with pytest.raises(ExceptionGroup) as caught:
        federation.sweep_parent()
    assert caught.group_contains(CohortUnreadable, match=lost_key)
    assert len(federation.models) == 2
    federation.parent_bucket.create(lost_key, objects[lost_key])
    federation.clock.advance(TIME_LIMIT)
    assert federation.run().models == reference(federation.settings, [CLIENTS, (), CLIENTS])


def test_void_last_round_ends_the_run_normally():
    federation = Federation(federation_settings(rounds=2))
    silence_clients(federation, rounds=[1])
    federation.run()
    assert federation.models == reference(federation.settings, [CLIENTS, ()])
    assert federation.ending().reason == "rounds"


def test_sweep_warns_of_an_overdue_round(caplog):
    federation = Federation(federation_settings()).start()
    federation.clock.advance(DEADLINE - 1)
    parent_rounds.sweep(federation.parent, "a timer")
    assert caplog.messages == []
    federation.clock.advance(1)
    parent_rounds.sweep(federation.parent, "a timer")
    assert caplog.messages == ["orchard: round 0 is past its deadline, without its quorum"]
