"""Who is left out after a dispute, and what liars can cost: found by trying all that they can do, round after round."""

from collections.abc import Iterator
from itertools import combinations, product

import pytest

from fedbucket.aggregator.faults import Dispute, add_faults, disputes_of, excluded, smallest_cover
from fedbucket.protocol.records import Outcome

NOBODY = Outcome(
    federation="orchard",
    round=0,
    answers={},
    secrets={},
    void_because="answers",
    disputes=(),
    suspects=(),
    faulty=(),
    forgiven=False,
    frozen_by="",
)


def up_to_two(clients: list[str]) -> Iterator[tuple[str, ...]]:
    for size in range(3):
        yield from combinations(clients, size)


class Game:
    """A federation with liars that wish for void rounds; t = q.

    Attributes:
        clients: ids in order; liars, some of them.
        quorum: q.
    """

    def __init__(self, clients: str, liars: str, quorum: int) -> None:
        self.clients = clients
        self.liars = liars
        self.quorum = quorum
        self.known: dict[object, int] = {}

    def most_void_rounds(self, before: Outcome = NOBODY, absences: int = 0) -> int:
        """Return how many rounds in a row can be void; raises RecursionError where there is no end to them.

        Args:
            absences: how often an honest client is missing, just when the liars like it.
        """
        state = (self._renamed(before), absences)
        if state not in self.known:
            after = {(self._renamed(outcome), left): outcome for outcome, left in self._void(before, absences)}
            rounds = [1 + self.most_void_rounds(outcome, left) for (_, left), outcome in after.items()]
            self.known[state] = max(rounds, default=0)
        return self.known[state]

    def _void(self, before: Outcome, absences: int) -> Iterator[tuple[Outcome, int]]:
        """Yield how void rounds can end: whatever each liar deals and says, and whether it is there."""
        left_out = excluded(before, len(self.liars))
        here = [client for client in self.clients if client not in left_out]
        liars, honest = [[each for each in here if (each in self.liars) is lying] for lying in (True, False)]
        old = {client for dispute in before.disputes for client in dispute}
        told = [each for each in honest if each in old] + [each for each in honest if each not in old][:2]
        deeds = [("absent", (), ()), *product(["silent"], up_to_two(told), [()])]
        deeds += product(["answers"], up_to_two(told), up_to_two(told))
        for missing in [(), *((each,) for each in told if absences)]:
            for does in product(deeds, repeat=len(liars)):
                plan = dict(zip(liars, does, strict=True))
                for late in (False, True):  # the honest client is missing from the first hop on, or in the second only
                    ended = self._round(before, here, plan, missing, late)
                    if ended is not None:
                        yield ended, absences - len(missing)

    def _round(self, before: Outcome, here: list[str], plan: dict, missing: tuple[str, ...], late: bool):
        """Return the outcome of a round; None for a mean."""
        absent = {each for each, (does, *_) in plan.items() if does == "absent"} | (set() if late else set(missing))
        members = [client for client in here if client not in absent]
        if len(members) < self.quorum:
            return add_faults(before, len(self.liars), silent=absent)
        silent = absent | {each for each, (does, *_) in plan.items() if does == "silent"} | set(missing)
        refusals: set[Dispute] = {(liar, each) for liar, (_, garbled, _) in plan.items() for each in garbled}
        refusals |= {(dealer, liar) for liar, (_, _, accused) in plan.items() for dealer in accused}
        refused = {
            dealer: [each for each in here if each not in silent and (dealer, each) in refusals] for dealer in members
        }
        shares = {dealer: len(set(here) - silent) - len(by) for dealer, by in refused.items()}
        lacking = {dealer: self.quorum - count for dealer, count in shares.items()}
        if max(lacking.values()) <= 0:
            return None
        disputes = disputes_of(lacking, refused)
        return add_faults(before, len(self.liars), disputes, silent=() if disputes else silent)

    def _renamed(self, outcome: Outcome) -> object:
        """Return the outcome's disputes with honest clients called in the order in which they come."""
        names = {liar: liar for liar in self.liars}
        for dispute in sorted(outcome.disputes, key=lambda each: [client in self.liars for client in each]):
            for client in dispute:
                names.setdefault(client, str(len(names)))
        disputes = frozenset((names[one], names[other]) for one, other in outcome.disputes)
        return disputes, frozenset(names.get(client, client) for client in outcome.suspects)


@pytest.mark.parametrize("liar", ["a", "e"])
@pytest.mark.parametrize("absences", [0, 1, 2])
def test_one_liar_costs_one_round_and_makes_two_of_every_honest_absence(liar: str, absences: int) -> None:
    assert Game("abcde", liar, quorum=4).most_void_rounds(absences=absences) == 1 + 2 * absences


@pytest.mark.parametrize("liars", ["ab", "gh"])
def test_two_liars_cost_three_rounds(liars: str) -> None:
    assert Game("abcdefgh", liars, quorum=6).most_void_rounds() == 3


def test_the_fewest_clients_that_explain_all_disputes_are_left_out() -> None:
    assert smallest_cover([("a", "b")]) == {"a"}, "of two the dealer"
    assert smallest_cover([("a", "c"), ("b", "c")]) == {"c"}
    assert smallest_cover([("a", "c"), ("b", "c")], suspects=["a", "b"]) == {"a", "b"}
    assert smallest_cover([("a", "c"), ("b", "c")], suspects=["a", "b"], colluding=1) == {"c"}, (
        "one is at fault at most"
    )
    assert smallest_cover([]) == set()


def test_a_complaint_is_a_dispute_only_if_the_missing_share_would_have_been_enough() -> None:
    assert disputes_of({"birch": 1}, {"birch": ["alder"]}) == {("birch", "alder")}
    assert disputes_of({"birch": 2}, {"birch": ["alder"]}) == set(), "the round is void whatever alder says"
    assert disputes_of({"birch": 0}, {"birch": ["alder"]}) == set()
