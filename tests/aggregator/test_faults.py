"""Exclusion after disputes, and an exhaustive search for the most rounds that Byzantine clients can void.

In secure aggregation, each client (the dealer) sends secret shares to the others. If a recipient's complaint about a
share voids a round, the two clients are in a dispute, written (dealer, complainant). The parent cannot tell who lied,
so it excludes a cover: a set of clients that contains at least one side of every dispute. It prefers to exclude
suspects, the clients whose silence voided a round in which their opponent was excluded.
"""

from collections.abc import Iterator
from itertools import combinations, product
from typing import NamedTuple

import pytest

from fedbucket.aggregator.faults import Dispute, add_faults, disputes_of, list_excluded_clients, smallest_cover
from fedbucket.protocol.records import Outcome

NO_FAULTS = Outcome(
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
    """Yield every subset of at most two clients."""
    for size in range(3):
        yield from combinations(clients, size)


class Move(NamedTuple):
    """A Byzantine client's behaviour in one round."""

    action: str  # "absent", "silent" (uploads, but reveals no shares) or "answers"
    cheated: tuple[str, ...] = ()  # the clients to which it deals unreadable shares
    accused: tuple[str, ...] = ()  # the dealers about which it complains falsely


class Game:
    """A federation whose Byzantine clients try to void as many rounds as possible.

    Attributes:
        clients: one letter per client, in order.
        liars: the letters of the Byzantine clients.
        quorum: the quorum, which is also the threshold of secret sharing.
    """

    def __init__(self, clients: str, liars: str, quorum: int) -> None:
        self.clients = clients
        self.liars = liars
        self.quorum = quorum
        self.cache: dict[object, int] = {}

    def most_void_rounds(self, before: Outcome = NO_FAULTS, absences: int = 0) -> int:
        """Return the most consecutive void rounds. Raises RecursionError if there is no bound.

        Args:
            before: the previous round's outcome, which holds the disputes and suspects so far.
            absences: how often an honest client is missing, at times that the Byzantine clients choose.
        """
        state = (self._canonical_form(before), absences)
        if state not in self.cache:
            successors = {}
            for outcome, absences_left in self._void_outcomes(before, absences):
                successors[self._canonical_form(outcome), absences_left] = (outcome, absences_left)
            rounds = [1 + self.most_void_rounds(*successor) for successor in successors.values()]
            self.cache[state] = max(rounds, default=0)
        return self.cache[state]

    def _void_outcomes(self, before: Outcome, absences: int) -> Iterator[tuple[Outcome, int]]:
        """Yield each possible void outcome of the next round, with the number of absences left."""
        left_out = list_excluded_clients(before, len(self.liars))
        active = [client for client in self.clients if client not in left_out]
        liars = [client for client in active if client in self.liars]
        honest = [client for client in active if client not in self.liars]

        # Honest clients without a dispute are interchangeable, so only two of them are tried.
        disputants = {client for dispute in before.disputes for client in dispute}
        targets = [client for client in honest if client in disputants]
        targets += [client for client in honest if client not in disputants][:2]

        moves = [Move("absent")]
        moves += [Move("silent", cheated) for cheated in up_to_two(targets)]
        moves += [Move("answers", cheated, accused) for cheated, accused in product(up_to_two(targets), repeat=2)]
        missing_options = [()]
        if absences:
            missing_options += [(client,) for client in targets]

        for missing in missing_options:
            for chosen_moves in product(moves, repeat=len(liars)):
                plan = dict(zip(liars, chosen_moves, strict=True))
                for after_upload in (False, True):  # when the honest client goes missing
                    outcome = self._play_round(before, active, plan, missing, after_upload)
                    if outcome is not None:
                        yield outcome, absences - len(missing)

    def _play_round(
        self, before: Outcome, active: list[str], plan: dict[str, Move], missing: tuple[str, ...], after_upload: bool
    ):
        """Return the outcome of a void round, or None if the round succeeds.

        Args:
            active: the clients that are not excluded.
            plan: each active Byzantine client's move.
            missing: the honest client that drops out, if any.
            after_upload: whether that client drops out only after it has uploaded its update.
        """
        absent = {liar for liar, move in plan.items() if move.action == "absent"}
        if not after_upload:
            absent |= set(missing)
        members = [client for client in active if client not in absent]
        if len(members) < self.quorum:
            return add_faults(before, len(self.liars), silent=absent)

        silent_byzantine = {liar for liar, move in plan.items() if move.action == "silent"}
        silent = absent | silent_byzantine | set(missing)
        responders = [client for client in active if client not in silent]
        # A share is refused if a Byzantine dealer made it unreadable, or a Byzantine recipient claims that it is.
        refusals: set[Dispute] = {(liar, client) for liar, move in plan.items() for client in move.cheated}
        refusals |= {(dealer, liar) for liar, move in plan.items() for dealer in move.accused}
        refused_by = {dealer: [client for client in responders if (dealer, client) in refusals] for dealer in members}
        missing_shares = {}
        for dealer, refusers in refused_by.items():
            usable_shares = len(responders) - len(refusers)
            missing_shares[dealer] = self.quorum - usable_shares
        if max(missing_shares.values()) <= 0:
            return None

        disputes = disputes_of(missing_shares, refused_by)
        if disputes:
            return add_faults(before, len(self.liars), disputes)
        return add_faults(before, len(self.liars), silent=silent)

    def _canonical_form(self, outcome: Outcome) -> object:
        """Return the disputes and suspects, with honest clients numbered in order of appearance."""

        def which_are_byzantine(pair: Dispute) -> list[bool]:
            return [client in self.liars for client in pair]

        names = {liar: liar for liar in self.liars}
        # Sort by which parties are Byzantine, so that more equivalent states get the same numbers.
        for dispute in sorted(outcome.disputes, key=which_are_byzantine):
            for client in dispute:
                if client not in names:
                    names[client] = str(len(names))  # the next unused number
        disputes = frozenset((names[one], names[other]) for one, other in outcome.disputes)
        return disputes, frozenset(names.get(client, client) for client in outcome.suspects)


@pytest.mark.parametrize("liar", ["a", "e"])
@pytest.mark.parametrize("absences", [0, 1, 2])
def test_one_attacker_voids_one_round_plus_two_per_absence(liar: str, absences: int) -> None:
    assert Game("abcde", liar, quorum=4).most_void_rounds(absences=absences) == 1 + 2 * absences


@pytest.mark.parametrize("liars", ["ab", "gh"])
def test_two_attackers_void_three_rounds(liars: str) -> None:
    assert Game("abcdefgh", liars, quorum=6).most_void_rounds() == 3


def test_smallest_cover_of_the_disputes_is_excluded() -> None:
    assert smallest_cover([("a", "b")]) == {"a"}, "a tie is decided against the dealer"
    assert smallest_cover([("a", "c"), ("b", "c")]) == {"c"}
    assert smallest_cover([("a", "c"), ("b", "c")], suspects=["a", "b"]) == {"a", "b"}
    assert smallest_cover([("a", "c"), ("b", "c")], suspects=["a", "b"], colluding=1) == {"c"}, (
        "only one client can be Byzantine, so both suspects cannot be at fault"
    )
    assert smallest_cover([]) == set()


def test_only_a_decisive_complaint_is_a_dispute() -> None:
    # The arguments give, by dealer, the number of missing shares and the clients that complained.
    assert disputes_of({"birch": 1}, {"birch": ["alder"]}) == {("birch", "alder")}
    assert disputes_of({"birch": 2}, {"birch": ["alder"]}) == set(), "the round is void whatever alder says"
    assert disputes_of({"birch": 0}, {"birch": ["alder"]}) == set(), "there are enough shares without alder's"
