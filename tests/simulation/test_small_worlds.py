"""Every interleaving of two concurrent functions, with two clients and two rounds."""

from collections.abc import Iterator

import pytest

from tests.simulation import campaign
from tests.simulation.small_worlds import Race, every_call, explore, races

RACES = {race.name: race for race in races()}
NOISED = [race for name, race in RACES.items() if "with noise" in name]
PAST_THE_DEADLINE = RACES["sweep and aggregate past the deadline in round 1"]


@pytest.fixture(autouse=True)
def _hushed() -> Iterator[None]:
    with campaign.hushed():
        yield


@pytest.mark.parametrize(
    "race",
    [
        pytest.param(race, id=name, marks=pytest.mark.slow if race in NOISED else pytest.mark.lengthy)
        for name, race in RACES.items()
    ],
)
def test_every_interleaving_keeps_the_invariants(race: Race):
    explored = explore(race)  # checks each end
    print(f"{race.name}: {explored.states} states, {len(explored.ends)} ends")
    assert explored.states > len(explored.ends) >= 3  # nobody dies, or either function does


@pytest.mark.lengthy
@pytest.mark.parametrize(
    "name",
    ["an aggregate and its redelivery in round 1", PAST_THE_DEADLINE.name, "train and its redelivery in round 1"],
)
def test_the_reduction_finds_the_ends_of_all_interleavings(name: str):
    reduced = explore(RACES[name])
    full = explore(RACES[name], every_call)
    assert reduced.ends == full.ends
    assert reduced.states < full.states


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("mutant", "race"),
    [
        ("list again after freezing", PAST_THE_DEADLINE),
        ("the drawn bytes uploaded in place of those read back", NOISED[1]),
    ],
    ids=["cohort", "noise"],
)
def test_a_fault_that_needs_a_race_is_found(mutant: str, race: Race):
    with campaign.find_mutant(mutant).applied(), pytest.raises(AssertionError, match="in the order"):
        explore(race)
