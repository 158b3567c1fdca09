"""Privacy accounting: the exact cost of a sequence of releases, and the noise that meets a given budget.

Gaussian releases compose in closed form (`protocol.privacy.guarantee`). Poisson-sampled steps are composed numerically
with privacy loss distributions, or PLDs (`protocol.privacy.sampled_loss`).

z is the noise multiplier: the noise's standard deviation (sd) divided by the sensitivity. μ is the parameter of
Gaussian DP, which is 1/z for one release.
"""

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

from fedbucket.protocol.privacy.checks import (
    require_inside_unit_interval,
    require_positive,
    require_positive_integer,
    require_probability,
)
from fedbucket.protocol.privacy.guarantee import gaussian_epsilon
from fedbucket.protocol.privacy.sampled_loss import (
    choose_coarse_interval,
    pld_epsilon,
)

# The largest μ that is composed in a PLD, because the PLD's size grows as μ². At this μ, ε is already about 90.
_LARGEST_MU = 10.0


@dataclass(frozen=True)
class GaussianRelease:
    """One release of a sum with sensitivity Δ and Gaussian noise of sd zΔ per coordinate, as in `client.privacy.ou`.

    Attributes:
        noise_multiplier: z > 0.
        shared_by: h, the number of clients whose noises add up to z under secure aggregation. Each adds z/√h.
    """

    noise_multiplier: float
    shared_by: int = 1

    def __post_init__(self) -> None:
        require_positive("noise_multiplier", self.noise_multiplier)
        require_positive_integer("shared_by", self.shared_by)

    @property
    def own_multiplier(self) -> float:
        """z/√h, the multiplier of one client's own noise."""
        return self.noise_multiplier / math.sqrt(self.shared_by)


@dataclass(frozen=True)
class SampledSteps:
    """Steps of DP-SGD, or sampled rounds: each samples every example with probability q, and adds noise of sd zC.

    A step has a fixed number of slots for examples (`secret_slots`). If the sample is larger, the step releases only
    noise. Such an overflow has a probability of at most `OVERFLOW`, and each step adds that probability to δ. There is
    no overflow at q = 1.

    C is the clip norm. Neighbouring data sets differ by one added or removed example; this analysis does not hold for a
    replaced one.

    Attributes:
        sampling_probability: q in (0, 1]; at 1 the steps are plain Gaussian releases.
        noise_multiplier: z > 0.
        steps: the number of steps, at least 1.
        shared_by: h, the number of clients whose noises add up to z under secure aggregation. Each adds z/√h.
    """

    sampling_probability: float
    noise_multiplier: float
    steps: int
    shared_by: int = 1

    def __post_init__(self) -> None:
        require_probability("sampling_probability", self.sampling_probability)
        require_positive("noise_multiplier", self.noise_multiplier)
        require_positive_integer("steps", self.steps)
        require_positive_integer("shared_by", self.shared_by)

    @property
    def own_multiplier(self) -> float:
        """z/√h, the multiplier of one client's own noise."""
        return self.noise_multiplier / math.sqrt(self.shared_by)


PrivacyEvent = GaussianRelease | SampledSteps


def compose(multipliers: Iterable[float]) -> float:
    """Return μ = √(Σ 1/z²) of Gaussian releases with these z, 0 for none; raises ValueError for z ≤ 0."""
    mus = [1 / require_positive("noise_multiplier", multiplier) for multiplier in multipliers]
    return math.hypot(*mus)


def epsilon(events: Sequence[PrivacyEvent], delta: float) -> float:
    """Return the ε of all `events` together at `delta`.

    The result is exact if every event is Gaussian. Otherwise dp-accounting's PLD accountant computes it, at a
    discretisation that rounds up slightly. Equal events are grouped, so their order does not matter. If the Gaussian
    events alone reach an ε of about 90, which protects nobody, the result is an upper bound: the ε of the Gaussian
    events plus the ε of the sampled steps, each at δ/2.

    Raises:
        ValueError: δ is not inside (0, 1).
    """
    return epsilon_of_repeated([(event, 1) for event in events], delta)


def epsilon_of_repeated(
    repeated: Iterable[tuple[PrivacyEvent, int]], delta: float, *, is_coarse: bool = False
) -> float:
    """Compute `epsilon` from pairs of an event and its number of occurrences.

    Args:
        is_coarse: whether a coarser discretisation is enough, which is faster and rounds up further.
    """
    require_inside_unit_interval("delta", delta)
    mus: list[float] = []
    step_counts = Counter[tuple[float, float]]()  # by sampling probability and noise multiplier
    for event, times in repeated:
        if isinstance(event, GaussianRelease):
            mus += [1 / event.noise_multiplier] * times  # each release has μ = 1/z
        elif event.sampling_probability == 1:
            # Without sampling, each step is a Gaussian release, and their μ² add up.
            mus += [math.sqrt(event.steps) / event.noise_multiplier] * times
        else:
            step_counts[event.sampling_probability, event.noise_multiplier] += event.steps * times
    mu = math.hypot(*mus)  # √Σμ² composes the Gaussian releases, and is 0 if there are none
    if not step_counts:
        return gaussian_epsilon(mu, delta) if mu else 0.0

    steps_taken = tuple((rate, multiplier, steps) for (rate, multiplier), steps in sorted(step_counts.items()))
    interval = choose_coarse_interval(mu, steps_taken) if is_coarse else None
    if mu > _LARGEST_MU:
        # Basic composition: the Gaussian and the sampled releases each get half of δ, and their ε add up.
        return gaussian_epsilon(mu, delta / 2) + pld_epsilon(0.0, steps_taken, delta / 2, interval)
    return pld_epsilon(mu, steps_taken, delta, interval)


def epsilon_without_masks(events: Sequence[PrivacyEvent], delta: float) -> float | None:
    """Return the ε of all events if secure aggregation fails, so that only each client's own noise protects it.

    The result is None if no event has shared noise.
    """
    return epsilon_of_repeated_without_masks([(event, 1) for event in events], delta)


def epsilon_of_repeated_without_masks(repeated: Sequence[tuple[PrivacyEvent, int]], delta: float) -> float | None:
    """Compute `epsilon_without_masks` from pairs of an event and its number of occurrences."""
    shared_events = [event for event, _ in repeated if event.shared_by > 1]
    if not shared_events:
        return None
    unmasked_events = []
    for event, times in repeated:
        unmasked_event = replace(event, noise_multiplier=event.own_multiplier, shared_by=1)
        unmasked_events.append((unmasked_event, times))
    has_sampled_rounds = any(isinstance(event, SampledSteps) for event in shared_events)
    # Sampled steps with only a share of the noise have a small z, and their PLD grows as 1/z². A coarse discretisation
    # keeps them fast, and still gives an upper bound.
    return epsilon_of_repeated(unmasked_events, delta, is_coarse=has_sampled_rounds)
