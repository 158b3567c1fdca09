"""The schedules of `early_ends`, and bugs that they must find."""

import pytest

from tests.simulation.campaign import quiet_and_memoized
from tests.simulation.early_ends import simulate
from tests.simulation.mutants import Edit, Mutant

pytestmark = pytest.mark.lengthy
SEEDS = range(40)
_MODULE = "fedbucket.aggregator.stopped_unmasking"


def simulate_all():
    with quiet_and_memoized():
        return {simulate(seed) for seed in SEEDS}


def test_a_stop_or_a_withdrawal_ends_the_unmasking_at_once():
    assert simulate_all() == {
        ("a stop request", True),
        ("a stop request", False),
        ("the stop command", True),
        ("the stop command", False),
        ("a silent member leaves", False),
        ("a member leaves after answering", True),
    }


# For each bug, its edit and the invariant that it violates.
MUTANTS = {
    "a stop waits for the deadline": (Edit(f"{_MODULE}:end_if_stopped", "if stop is None:", "if True:"), "waits"),
    "a withdrawn member's shares are awaited": (
        Edit(f"{_MODULE}:is_threshold_out_of_reach", " - len(lost)", ""),
        "waits",
    ),
    "a withdrawal discards a round that can complete": (
        Edit(f"{_MODULE}:end_if_stopped", "if stop.missing and", "if False and"),
        "sufficed",
    ),
    "a stop ignores sufficient shares": (Edit(f"{_MODULE}:end_unmasking", "if outcome.void:", "if True:"), "sufficed"),
    "a discarded round is averaged when its shares arrive": (
        Edit("fedbucket.aggregator.rounds:_advance_unmasking", '== "stopped"', "is ..."),
        "does not follow its outcome",
    ),
    "verify counts a share that arrived during the decision": (
        Edit(
            "fedbucket.aggregator.diagnostics.verify_outcome:_preceded_stop",
            "keys.Stop(name)",
            "keys.Outcome(name, outcome.round)",
        ),
        "omits answers",
    ),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_the_simulation_finds_broken_code(name):
    edit, violation = MUTANTS[name]
    with Mutant(name, (edit,)).applied(), pytest.raises(AssertionError, match=violation):
        simulate_all()
