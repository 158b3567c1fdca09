"""Every interleaving of two concurrent functions, with two clients and two rounds."""

from collections.abc import Iterator

import pytest

from tests.simulation import campaign
from tests.simulation.small_worlds import Race, every_call, explore, races

RACES = {race.name: race for race in races()}
PRIVATE_RACES = [race for name, race in RACES.items() if "with DP" in name]
PAST_THE_DEADLINE = RACES["sweep and aggregate past the deadline in round 1"]
PRIVATE_REDELIVERY = RACES["train and its redelivery, with DP, in round 1"]


@pytest.fixture(autouse=True)
def _quiet_and_memoized() -> Iterator[None]:
    with campaign.quiet_and_memoized():
        yield


@pytest.mark.parametrize(
    "race",
    [
        pytest.param(race, id=name, marks=pytest.mark.slow if race in PRIVATE_RACES else pytest.mark.lengthy)
        for name, race in RACES.items()
    ],
)
def test_every_interleaving_keeps_the_invariants(race: Race):
    explored = explore(race)  # asserts the invariants for each outcome
    print(f"{race.name}: {explored.states} states, {len(explored.ends)} outcomes")
    assert explored.states > len(explored.ends)
    assert len(explored.ends) >= 3  # no function crashes, the first crashes, or the second crashes


@pytest.mark.lengthy
@pytest.mark.parametrize(
    "name",
    [
        "an aggregate and its redelivery in round 1",
        pytest.param(PAST_THE_DEADLINE.name, marks=pytest.mark.slow),
        pytest.param("train and its redelivery in round 1", marks=pytest.mark.slow),
    ],
)
def test_skipping_equivalent_interleavings_loses_no_outcome(name: str):
    reduced = explore(RACES[name])
    full = explore(RACES[name], every_call)  # tries a switch between the functions at every store call
    assert reduced.ends == full.ends
    assert reduced.states < full.states


@pytest.mark.lengthy
@pytest.mark.parametrize(
    ("mutant", "race"),
    [
        ("receipts are listed again after the cohort is frozen", PAST_THE_DEADLINE),
        ("a client uploads newly drawn noise instead of its stored release", PRIVATE_REDELIVERY),
    ],
    ids=["cohort", "noise"],
)
def test_a_fault_that_needs_a_race_is_found(mutant: str, race: Race):
    # `explore` adds the failing interleaving to the error, in a note with the words "in the order".
    with campaign.find_mutant(mutant).applied(), pytest.raises(AssertionError, match="in the order"):
        explore(race)
