"""What a sequence of releases costs, exactly.

Gaussian releases add up in closed form (`exchange.guarantee`). Poisson-sampled steps (DP-SGD) have no such form:
dp-accounting composes them numerically, rounded towards caution, as privacy loss distributions. The relation there is
add-or-remove throughout: z holds the sensitivity already, and dp-accounting's replace-one would double it again.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING

from fedbucket.exchange.checks import count, inside_unit_interval, positive, probability
from fedbucket.exchange.guarantee import gaussian_epsilon, gaussian_mu, release_multiplier

if TYPE_CHECKING:
    from dp_accounting.pld.privacy_loss_distribution import PrivacyLossDistribution

CAUTION = 1 + 1e-9  # more noise than needed by so much, so that rounding never ends above the target
_INTERVALS = (1e-3, 3e-4, 1e-4)  # of privacy loss; the last is dp-accounting's own default
_SHARE_OF_LOSS = 0.028  # of a step's loss is an interval that adds 0.01 % to ε; what it adds grows as its square
_TOLERANCE = 1.001  # of a sampled step's z; worth about 0.2 % of ε
OVERFLOW = 1e-12  # at most so likely has a sampled step more examples than slots (`learners.neural.per_example.slots`)
_SMALLEST_MULTIPLIER, _LARGEST_MULTIPLIER = 0.2, 1e6  # the size of a PLD grows as 1/z²
_LARGEST_MU = 10.0  # in a PLD, whose size grows as μ²: ε near 90, an odds factor of e⁹⁰, which protects nobody


@dataclass(frozen=True)
class GaussianRelease:
    """One release of a sum of sensitivity Δ with Gaussian noise of sd zΔ a coordinate; the OU mechanism is one.

    Attributes:
        noise_multiplier: z > 0.
        shared_by: h, how many clients' noises make it together, as secure aggregation has it. Each alone has z/√h.
    """

    noise_multiplier: float
    shared_by: int = 1

    def __post_init__(self) -> None:
        positive("noise_multiplier", self.noise_multiplier)
        count("shared_by", self.shared_by)

    @property
    def own_multiplier(self) -> float:
        """z/√h, of one client's noise alone."""
        return self.noise_multiplier / math.sqrt(self.shared_by)


@dataclass(frozen=True)
class SampledSteps:
    """Steps of DP-SGD: in each, every example takes part with probability q, and noise of sd zC is put on the sum.

    A step with a larger sample than fits its slots is noise alone. That happens with a probability of at most
    `OVERFLOW`, which each step adds to δ; never at q = 1.

    C is the clip norm. Neighbouring data sets differ by one example, added or removed; for a replaced one this account
    does not hold.

    Attributes:
        sampling_probability: q in (0, 1]; at 1 the steps are plain Gaussian releases.
        noise_multiplier: z > 0.
        steps: how many, at least 1.
    """

    sampling_probability: float
    noise_multiplier: float
    steps: int

    def __post_init__(self) -> None:
        probability("sampling_probability", self.sampling_probability)
        positive("noise_multiplier", self.noise_multiplier)
        count("steps", self.steps)


PrivacyEvent = GaussianRelease | SampledSteps


def compose(multipliers: Iterable[float]) -> float:
    """Return μ = √(Σ 1/z²) of Gaussian releases with these z, 0 for none; raises ValueError for z ≤ 0."""
    return math.hypot(*(1 / positive("noise_multiplier", multiplier) for multiplier in multipliers))


def calibrate_multiplier(epsilon: float, delta: float, rounds: int) -> float:
    """Return the z at which `rounds` Gaussian releases together are (ε, δ)-DP, and not more than that.

    Raises:
        ValueError: ε is not a number from 0.001 to 1e12, δ is not inside (0, 1), or `rounds` is below 1.
    """
    return release_multiplier(gaussian_mu(epsilon, delta) / CAUTION, rounds)


def epsilon(events: Sequence[PrivacyEvent], delta: float) -> float:
    """Return the ε of all `events` together at `delta`.

    The ε is exact if every event is Gaussian. Otherwise dp-accounting's PLD accountant computes it, at a discretisation
    that rounds up by little. Equal events are grouped, so that their order does not matter. Beside Gaussian events that
    protect nobody (ε near 90 and above) the result is the sum of both kinds' ε at δ/2, which is never less.

    Raises:
        ValueError: δ is not inside (0, 1).
    """
    inside_unit_interval("delta", delta)
    mus, sampled = [0.0], Counter[tuple[float, float]]()
    for event in events:
        match event:
            case GaussianRelease(multiplier):
                mus.append(1 / multiplier)
            case SampledSteps(1, multiplier, steps):
                mus.append(math.sqrt(steps) / multiplier)
            case SampledSteps(rate, multiplier, steps):
                sampled[rate, multiplier] += steps
    mu = math.hypot(*mus)
    if not sampled:
        return gaussian_epsilon(mu, delta) if mu else 0.0
    steps_taken = tuple(sorted((*steps, number) for steps, number in sampled.items()))
    if mu > _LARGEST_MU:
        return gaussian_epsilon(mu, delta / 2) + _pld_epsilon(0.0, steps_taken, delta / 2)
    return _pld_epsilon(mu, steps_taken, delta)


def epsilon_without_masks(events: Sequence[PrivacyEvent], delta: float) -> float | None:
    """Return the `epsilon` of all events if masks fail, so that each client has its own noise alone.

    It is None if no event has noise that clients share.
    """
    alone = [GaussianRelease(event.own_multiplier) if isinstance(event, GaussianRelease) else event for event in events]
    return epsilon(alone, delta) if alone != list(events) else None


def calibrate_sampled(epsilon: float, delta: float, sampling_probability: float, steps: int) -> float:
    """Return a z at which `steps` Poisson-sampled steps are (ε, δ)-DP, at most 0.1 % above the smallest such z.

    The function bisects with the accountant that `epsilon` uses, first at a coarse discretisation and then at the one
    that `epsilon` takes, so that the two agree. It starts at the central limit, μ = √steps·`_step_loss` (Bu, Dong,
    Long, Su, "Deep Learning with Gaussian Differential Privacy", 2020). It never returns less than 0.2.

    Raises:
        ValueError: a number is out of its range, or ε is too small for the accountant to show for so many steps.
    """
    if sampling_probability == 1:
        return calibrate_multiplier(epsilon, delta, steps)
    relative_mu = 1 / (
        calibrate_multiplier(epsilon, delta, steps) * probability("sampling_probability", sampling_probability)
    )
    multiplier = max(1 / math.sqrt(math.log1p(relative_mu**2)), _SMALLEST_MULTIPLIER)
    for interval, stride in ((_INTERVALS[0], 1.05), (None, _TOLERANCE)):

        def sound(multiplier: float, interval: float | None = interval) -> bool:
            return _pld_epsilon(0.0, ((sampling_probability, multiplier, steps),), delta, interval) <= epsilon

        multiplier = _smallest(sound, multiplier, stride)
    if multiplier == _LARGEST_MULTIPLIER:
        raise ValueError(f"epsilon: expected a value that the accountant can reach in {steps} steps, got {epsilon!r}")
    return multiplier


def _smallest(sound: Callable[[float], bool], guess: float, stride: float) -> float:
    # `sound` holds from some multiplier on. Bracket that one from the guess by ever longer strides, then bisect.
    if sound(guess):
        upper = guess
        while upper > _SMALLEST_MULTIPLIER and sound(lower := max(upper / stride, _SMALLEST_MULTIPLIER)):
            upper, stride = lower, stride**2
        if upper == _SMALLEST_MULTIPLIER:
            return upper
    else:
        lower = guess
        while not sound(upper := min(lower * stride, _LARGEST_MULTIPLIER)):
            if upper == _LARGEST_MULTIPLIER:
                return upper
            lower, stride = upper, stride**2
    while upper / lower > _TOLERANCE:
        middle = math.sqrt(lower * upper)
        lower, upper = (lower, middle) if sound(middle) else (middle, upper)
    return upper


def _step_loss(sampling_probability: float, noise_multiplier: float) -> float:
    """Return the standard deviation of a sampled step's privacy loss."""
    return sampling_probability * math.sqrt(math.expm1(min(noise_multiplier**-2, 700.0)))  # of more there is no float


def _interval(mu: float, sampled: tuple[tuple[float, float, int], ...]) -> float:
    """Return the longest interval that adds little to ε.

    It does not depend on the number of steps, or one step more might cost less.
    """
    least = min(_step_loss(rate, multiplier) for rate, multiplier, _ in sampled)
    needed = _SHARE_OF_LOSS * min(least, mu or math.inf)
    return next((each for each in _INTERVALS if each <= needed), _INTERVALS[-1])


@lru_cache(maxsize=4096)  # up to a second each; the clients of a federation ask the same, round by round
def _pld_epsilon(
    mu: float, sampled: tuple[tuple[float, float, int], ...], delta: float, interval: float | None = None
) -> float:
    interval = interval or _interval(mu, sampled)
    question = f"{mu!r} {sampled!r} {delta!r} {interval!r}"
    if (known := _shared.find(question)) is None:
        known = _composed(mu, sampled, delta, interval)
        _shared.add(question, known)
    return known


class _Shared:
    """What the processes of one run tell each other: a line for each question, appended."""

    def __init__(self) -> None:
        self.path: Path | None = None

    def find(self, question: str) -> float | None:
        if self.path is None or not self.path.exists():
            return None
        answers = (line.rpartition("\t") for line in self.path.read_text("utf-8").splitlines(keepends=True))
        return next((float(value) for asked, _, value in answers if asked == question and value.endswith("\n")), None)

    def add(self, question: str, value: float) -> None:
        if self.path is not None and self.path.parent.is_dir():  # a run's folder may be gone before its process is
            with self.path.open("a", encoding="utf-8") as file:
                file.write(f"{question}\t{value!r}\n")


_shared = _Shared()


def share_in(path: Path) -> None:
    """Share what the accountant finds with other processes of this machine that name the same file."""
    _shared.path = path


def _composed(mu: float, sampled: tuple[tuple[float, float, int], ...], delta: float, interval: float) -> float:
    """Return what dp-accounting's PLDAccountant does; here a step's distribution is made once for all rounds."""
    if (left := delta - OVERFLOW * sum(steps for _, _, steps in sampled)) <= 0:
        return math.inf
    from dp_accounting.pld import privacy_loss_distribution  # it takes a second, which Gaussian releases need not wait

    total = privacy_loss_distribution.identity(value_discretization_interval=interval)
    if mu:
        total = total.compose(_loss_distribution(1 / mu, 1.0, interval))
    for rate, multiplier, steps in sampled:
        total = total.compose(_loss_distribution(multiplier, rate, interval).self_compose(steps))
    return float(total.get_epsilon_for_delta(left))


@lru_cache(maxsize=8)  # some megabytes each
def _loss_distribution(multiplier: float, rate: float, interval: float) -> "PrivacyLossDistribution":
    import dp_accounting
    from dp_accounting.pld import privacy_loss_distribution

    return privacy_loss_distribution.from_gaussian_mechanism(
        standard_deviation=multiplier,
        value_discretization_interval=interval,
        sampling_prob=rate,
        neighboring_relation=dp_accounting.NeighboringRelation.ADD_OR_REMOVE_ONE,
    )
