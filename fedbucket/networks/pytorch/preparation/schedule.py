"""When a site compares its examples with the global model. Only public settings and round numbers decide that."""

import math
from collections.abc import Sequence
from typing import NamedTuple

from fedbucket.protocol.privacy.guarantee import gaussian_mu
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.private_score import count_training_rounds


class _Timing(NamedTuple):
    """The timing of one way to train.

    Attributes:
        shares: a short study's later comparisons, as shares of the rounds that follow the first.
        min_rounds: the fewest rounds between two comparisons. A single step can overshoot, and take a few to undo.
        early_rounds: the rounds in which a model may learn little but the event rate.
        confirming: how many of the preceding comparisons can confirm a finding. In FedAvg, a site with contradictory
            labels has the largest gradients, and pulls the model towards its coding in every second round.
    """

    shares: tuple[float, ...]
    min_rounds: int
    early_rounds: int
    confirming: int


_IN_BATCHES = _Timing(shares=(0.1, 0.2, 0.45, 0.9), min_rounds=1, early_rounds=6, confirming=2)
_IN_SINGLE_STEPS = _Timing(shares=(0.2, 0.4, 0.65, 0.9), min_rounds=4, early_rounds=40, confirming=1)
_LONG_STUDY_SHARES = (0.09, 0.14, 0.2, 0.3, 0.45, 0.65, 0.9)
_LONG_STUDY_ROUNDS = 50
_MIN_SIGNAL_TO_NOISE = 50


def _choose_timing(settings: FederationSettings) -> _Timing:
    return _IN_BATCHES if settings.train.batch_size else _IN_SINGLE_STEPS


def find_next_round(compared: Sequence[int], settings: FederationSettings) -> float:
    """Return the round from which the next comparison is due. A site that misses it compares in its next round."""
    if not compared:
        return 0
    timing = _choose_timing(settings)
    planned = _plan_rounds(compared[0], timing, settings)
    following = min((number for number in planned if number > compared[-1]), default=math.inf)
    return max(following, compared[-1] + timing.min_rounds)


def _plan_rounds(first: int, timing: _Timing, settings: FederationSettings) -> list[int]:
    """Return the rounds of all comparisons. One whose round is taken is postponed, so a short study loses none."""
    remaining = count_training_rounds(settings) - 1 - first
    shares = _LONG_STUDY_SHARES if remaining >= _LONG_STUDY_ROUNDS else timing.shares
    planned = [first]
    for share in shares:
        earliest = planned[-1] + timing.min_rounds
        planned.append(max(first + round(share * remaining), earliest))
    return planned


def count_confirming(settings: FederationSettings) -> int:
    """Return how many of the preceding comparisons can confirm a finding on labels."""
    return _choose_timing(settings).confirming


def is_early(rounds_trained: int, settings: FederationSettings) -> bool:
    """Return whether the model may still be learning the event rate."""
    return rounds_trained < _choose_timing(settings).early_rounds


def can_have_learned(rounds_trained: int, settings: FederationSettings) -> bool:
    """Return False before training, and while mainly the noise has moved the model."""
    guarantee = settings.guarantee
    if guarantee is None:
        return rounds_trained > 0
    sites = len(settings.client)
    units = sum(entry.examples for entry in settings.client) if settings.protects_examples else sites
    noise_sources = 1 if settings.shares_noise else sites
    spent_mu = gaussian_mu(guarantee.epsilon, guarantee.delta) * math.sqrt(rounds_trained / settings.rounds)
    return units * spent_mu / math.sqrt(noise_sources) >= _MIN_SIGNAL_TO_NOISE
