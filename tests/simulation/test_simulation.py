"""Random schedules, and checks that the simulation is reproducible and detects broken handlers.

A *schedule* is one simulated run, and its *departures* are the settings and faults in which it differs from the default
run. A *law* is an invariant, and `outcome.law` names the violated one. A *mutant* is a deliberate bug in the handlers.

The first seed is drawn for each test run and printed in pytest's header.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from itertools import islice

import pytest

from fedbucket.protocol.errors import LedgerError
from tests.simulation import campaign, duties, laws
from tests.simulation.choices import ReplayedChoices
from tests.simulation.mutants import MUTANTS, Edit, Mutant, StaleMutant
from tests.simulation.schedule import format_trace, run, shrink
from tests.simulation.scheduler import Violation
from tests.simulation.world import World

SCHEDULES = 80  # about three seconds
MASKED_SEED = 9  # a schedule with DP and secure aggregation, which draws the most randomness
ROLLBACK_SEED = 763657328741  # a site is rolled back, and then asked for shares in a round without its upload
PRUNED_SEED = 559454042863  # a slow sweep reads its release back after the site has pruned it
REPLACED_SEED = 68321852216
REPLACED_UPLOAD = {  # an upload is lost, and the parent rejects another file under its key
    "clients": "4",
    "private": "True",
    "seconds until fault injection ends": "700.0",
    "seconds between timers": "75.0",
    "dogwood in round 0": "uploads with another tool, late",
    "the event of public/models/000000 in the parent bucket": "late by 130 s",
    "the private state of dogwood after round 0": "loses its release, and the parent loses the uploaded copy",
    "the event of updates/dogwood/000000 in the parent bucket": "lost",
}
QUORUM_MUTANT = "the quorum is one too low"


@pytest.fixture(autouse=True)
def _quiet_and_memoized() -> Iterator[None]:
    with campaign.quiet_and_memoized():
        yield


@pytest.mark.lengthy
def test_no_schedule_violates_an_invariant():
    first_seed = int(os.environ["FEDBUCKET_SIMULATION_SEED"])
    for seed in range(first_seed, first_seed + SCHEDULES):
        outcome = run(seed)
        assert outcome.law is None, f"{outcome.detail}\npython -m tests.simulation --seed {seed}"


@pytest.mark.lengthy
def test_site_without_an_upload_notices_its_rollback(monkeypatch: pytest.MonkeyPatch):
    assert run(ROLLBACK_SEED).law is None
    monkeypatch.setattr("fedbucket.client.masking.unmasking._list_earlier_uploads", lambda *_: [])
    assert run(ROLLBACK_SEED).law is not None, "the draws have changed, so this seed no longer shows the fault"


@pytest.mark.lengthy
def test_a_slow_sweep_does_not_miss_its_pruned_release(monkeypatch: pytest.MonkeyPatch):
    assert run(PRUNED_SEED).law is None
    monkeypatch.setattr("fedbucket.client.release.NotFound", ZeroDivisionError)
    assert run(PRUNED_SEED).law is not None, "the draws have changed, so this seed no longer shows the fault"


@pytest.mark.lengthy
def test_verify_accepts_a_rejected_file_but_not_the_upload_that_it_replaced(monkeypatch: pytest.MonkeyPatch):
    assert run(REPLACED_SEED, REPLACED_UPLOAD).law is None

    def find_original(actors, key, _):
        return actors._world.parent.first[key].sha256

    monkeypatch.setattr("tests.simulation.others.ExternalActors._find_rejected_digest", find_original)
    assert run(REPLACED_SEED, REPLACED_UPLOAD).law == "verify accepts a genuine history"


@pytest.mark.lengthy
def test_schedules_inject_crashes_and_duplicates():
    tally = campaign.run_some(range(30))
    assert tally.seeds_of_failures == []
    assert tally.store_calls > 300 * tally.schedules
    assert tally.crashes > tally.schedules
    assert tally.duplicates > 0


@pytest.mark.lengthy
def test_seed_reproduces_the_schedule_across_processes():
    traces = [
        subprocess.run(
            [sys.executable, "-m", "tests.simulation", "--seed", str(MASKED_SEED)],
            env=os.environ | {"PYTHONHASHSEED": hash_seed},
            capture_output=True,
            check=True,
            text=True,
        ).stdout
        for hash_seed in ("1", "2")
    ]
    assert traces[0] == traces[1] == format_trace(run(MASKED_SEED)) + "\n"


@pytest.mark.lengthy
@pytest.mark.parametrize("seed", range(10))
def test_departures_reproduce_a_schedule(seed: int):
    drawn = run(seed)
    assert run(seed, drawn.departures) == drawn


@pytest.mark.lengthy
def test_failing_schedule_shrinks_to_a_minimal_one():
    with campaign.find_mutant(QUORUM_MUTANT).applied():
        outcomes = (run(seed) for seed in range(100))
        failures = (outcome for outcome in outcomes if outcome.law)
        failed = next(failure for failure in failures if len(failure.departures) > 50)
        smallest = shrink(failed)
        assert smallest.law == failed.law
        assert len(smallest.departures) <= 10
        # The schedule is minimal: without any one of its departures, it no longer violates this law.
        for name in smallest.departures:
            subset = {other: option for other, option in smallest.departures.items() if other != name}
            assert run(failed.seed, subset).law != failed.law, f"{name} does not matter"
    assert f"VIOLATED  {smallest.law}" in format_trace(smallest)
    assert run(failed.seed, smallest.departures).law is None, "the schedule also fails without the mutant"


@pytest.mark.slow
def test_twenty_mutants_are_found_by_the_first_schedules():
    detected_mutants = (
        number
        for number in range(len(MUTANTS))
        if campaign.find_detecting_seed(number, first_seed=0, max_schedules=6) is not None
    )
    # At least 20 mutants must be detected. The search is lazy, so it stops at the twentieth.
    assert len(list(islice(detected_mutants, 20))) == 20


@pytest.mark.slow
@pytest.mark.parametrize("number", range(len(MUTANTS)), ids=[mutant.name for mutant in MUTANTS])
def test_every_mutant_is_found(number: int):
    assert campaign.find_detecting_seed(number, first_seed=int(os.environ["FEDBUCKET_SIMULATION_SEED"])) is not None


@pytest.mark.lengthy
def test_every_mutant_is_undone_afterwards():
    for mutant in MUTANTS:
        with mutant.applied():
            pass
    assert run(0).law is None


def test_failed_command_of_an_operator_is_a_violation():
    """Such an error must not end a campaign: it shows that a mutant has corrupted the ledger."""

    def prune():
        raise LedgerError("the chain is broken")

    world = World(ReplayedChoices({}), 0, duties.check, laws.check_status)
    world.act("an operator prunes", 1, prune)
    with pytest.raises(Violation, match="the chain is broken"):
        world.run()


def test_stale_mutant_is_an_error():
    stale = Mutant("stale", (Edit("fedbucket.aggregator.cohort:close", "text that is not in the source", "pass"),))
    with pytest.raises(StaleMutant, match="text that is not in the source"), stale.applied():
        pass
