"""The schedules of `absentees`, and bugs that they must find."""

import pytest

from tests.simulation.absentees import simulate
from tests.simulation.mutants import Edit, Mutant

pytestmark = pytest.mark.lengthy
SEEDS = range(16)


def simulate_all():
    return [simulate(seed) for seed in SEEDS]


def test_a_study_without_some_members_ends_soundly_under_crashes():
    outcomes = simulate_all()
    completed_with = {role for roles, reason in outcomes if reason == "rounds" for role in roles}
    assert completed_with >= {"declines", "silent", "late", "dies"}
    assert any("hidden" in roles for roles, _ in outcomes)


MUTANTS = {
    "a late approval keeps its reservation": Edit(
        "fedbucket.client.consortium.approvals:has_started_without", "member.id not in opening.ready", "False"
    ),
    "rounds ask the outsiders": Edit(
        "fedbucket.protocol.public:starting_clients", " and settings.needed_to_start == len(settings.client)", ""
    ),
}


@pytest.mark.parametrize("name", MUTANTS)
def test_the_simulation_finds_broken_code(name):
    with Mutant(name, (MUTANTS[name],)).applied(), pytest.raises(AssertionError):
        simulate_all()
