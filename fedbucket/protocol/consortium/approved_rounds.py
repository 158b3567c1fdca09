"""Compute how far a study can run if some clients have approved only its first rounds.

The parent and the clients both use this module, so that they agree on whether the study can produce a model.
"""

from collections.abc import Iterable

from fedbucket.protocol.kinds import find_kind
from fedbucket.protocol.settings import FederationSettings


def count_rounds_with_quorum(settings: FederationSettings, limits: Iterable[int | None]) -> int:
    """Return how many rounds, from the first, a quorum has approved.

    Args:
        limits: for each client that takes part, its number of approved rounds; None for all rounds.
    """
    total = settings.total_rounds
    quorum = settings.round.quorum
    approved_rounds = [min(limit, total) if limit else total for limit in limits]
    longest_first = sorted(approved_rounds, reverse=True)
    if len(longest_first) >= quorum:
        return min(longest_first[:quorum])  # the longest approvals form the quorum, which lasts until one of them ends
    return 0


def count_rounds_for_model(settings: FederationSettings) -> int:
    """Return the smallest number of rounds that produces a usable model.

    A model that is fitted from sums needs every round that uses training rows, but not the later evaluation on held-out
    rows. A model that averages trained weights is usable after the first round.
    """
    if not settings.uses_sums:  # the parent's function lacks the PyTorch kind, so it must not be looked up
        return 1
    training_rounds = [number for number, planned in enumerate(find_kind(settings).plan) if not planned.held_out]
    last_training_round = max(training_rounds, default=0)
    return last_training_round + 1  # rounds are numbered from 0


def can_give_model(settings: FederationSettings, limits: Iterable[int | None]) -> bool:
    """Return whether a quorum has approved enough rounds for a model.

    Args:
        limits: for each client that takes part, its number of approved rounds; None for all rounds.
    """
    rounds = count_rounds_with_quorum(settings, limits)
    return rounds == settings.total_rounds or rounds >= count_rounds_for_model(settings)


def rules_out_model(settings: FederationSettings, limit: int) -> bool:
    """Return whether one client's approval of only `limit` rounds leaves no model, even if the others approve all."""
    return not can_give_model(settings, [limit, *[None] * (len(settings.roster) - 1)])
