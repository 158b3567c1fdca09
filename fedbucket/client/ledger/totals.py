"""The running totals of a ledger's charges, so that checking a new charge does not go through all earlier ones.

A federation's settings fix which rows it holds out. A row is therefore read either by its training rounds or by its
evaluation rounds, and only the costlier of the two totals counts (parallel composition). The costs of different
federations are composed sequentially.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field, replace

from fedbucket.client.privacy.accounting import PrivacyEvent, epsilon_of_repeated


@dataclass(frozen=True)
class _Total:
    """The sum of some rounds' charges.

    Attributes:
        events: how often each event was charged.
        mu_squared: Σ 1/z² over the events, where z is the noise multiplier. This is μ² of Gaussian differential
            privacy: the total with the larger value is taken as the costlier one.
    """

    events: Counter[PrivacyEvent] = field(default_factory=Counter)
    mu_squared: float = 0.0

    def plus(self, events: Sequence[PrivacyEvent]) -> "_Total":
        counts = self.events.copy()
        counts.update(events)
        added = sum(event.noise_multiplier**-2 for event in events)
        return _Total(counts, self.mu_squared + added)


@dataclass(frozen=True)
class FederationCost:
    """The totals of one federation's training rounds and evaluation rounds."""

    training: _Total = field(default_factory=_Total)
    evaluation: _Total = field(default_factory=_Total)

    @property
    def evaluation_costs_more(self) -> bool:
        """Whether the evaluation total exceeds the training total, so that only the evaluation total counts."""
        return self.evaluation.mu_squared > self.training.mu_squared

    def plus(self, events: Sequence[PrivacyEvent], *, held_out: bool) -> "FederationCost":
        """Return the cost with one more round."""
        if held_out:
            return replace(self, evaluation=self.evaluation.plus(events))
        return replace(self, training=self.training.plus(events))

    def with_both_totals(self) -> "FederationCost":
        """Return the cost with both totals added up. It applies if a row can be in both training and evaluation."""
        events = self.training.events + self.evaluation.events
        mu_squared = self.training.mu_squared + self.evaluation.mu_squared
        # The evaluation total stays empty, so the sum is the costlier total, and counts in full.
        return FederationCost(training=_Total(events, mu_squared))


NO_COST = FederationCost()


def count_events(costs: Iterable[FederationCost]) -> list[tuple[PrivacyEvent, int]]:
    """Return the events that bound the cost of these federations, each with the number of times that it occurs."""
    repeated: list[tuple[PrivacyEvent, int]] = []
    for cost in costs:
        if cost.evaluation_costs_more:
            repeated.extend(cost.evaluation.events.items())
        else:
            repeated.extend(cost.training.events.items())
    return repeated


def compose_costs(costs: Iterable[FederationCost], delta: float) -> float:
    """Return the ε of these federations together at `delta`."""
    return epsilon_of_repeated(count_events(costs), delta)
