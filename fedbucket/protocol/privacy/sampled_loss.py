"""The privacy loss of Poisson-sampled Gaussian steps, and the noise that meets a given ε.

DP-SGD takes such steps. z is the noise multiplier, q the sampling probability, and μ a privacy cost in Gaussian
differential privacy.

The steps' ε has no closed form, so dp-accounting composes their privacy loss distributions (PLDs) numerically. It
rounds each loss pessimistically to a grid, whose spacing is called the *interval*. The library is always called with
add-or-remove adjacency: z already includes the sensitivity, which the library's replace-one mode would double again.
The parent's cloud functions never run this accountant.
"""

import math
from collections.abc import Callable
from functools import lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING

from fedbucket.protocol.privacy.checks import require_probability
from fedbucket.protocol.privacy.guarantee import gaussian_mu, release_multiplier

if TYPE_CHECKING:
    from dp_accounting.pld.privacy_loss_distribution import PrivacyLossDistribution

SAFETY_FACTOR = 1 + 1e-9  # safety factor on the noise, so that rounding never takes ε above the target
_INTERVALS = (1e-3, 3e-4, 1e-4)  # discretisations of the privacy loss; the last is dp-accounting's default
# The desired interval, in standard deviations of one step's privacy loss. At this value, ε is overstated by 0.01 %. The
# excess grows with the square of the interval.
_INTERVAL_PER_LOSS_SD = 0.028
_TOLERANCE = 1.001  # relative precision of a sampled step's z; about 0.2 % of ε
# A step has room for a fixed number of examples (`client.privacy.secret_slots`). This bounds the probability that its
# random sample is larger. Each step uses up this much of δ.
OVERFLOW = 1e-12
_SMALLEST_MULTIPLIER = 0.2  # the size of a PLD grows as 1/z²
_LARGEST_MULTIPLIER = 1e6
_COARSE_STRIDE = 1.05  # the first factor by which the coarse search moves z
_MAX_EXPONENT = 700.0  # exp overflows slightly above this
# The next two constants are for the ε if secure aggregation fails. Only the client's own share of the noise then
# protects it, so z is small and the privacy losses are large enough for a coarse interval.
_COARSE_INTERVAL = 1e-2
# An interval of this value divided by z² keeps a step's PLD to a few thousand points, however small z is.
_INTERVAL_AT_UNIT_NOISE = 4e-4


def calibrate_multiplier(epsilon: float, delta: float, rounds: int) -> float:
    """Return the smallest z at which `rounds` Gaussian releases together are (ε, δ)-DP.

    Raises:
        ValueError: ε is not a number from 0.001 to 1e12, δ is not inside (0, 1), or `rounds` is below 1.
    """
    return release_multiplier(gaussian_mu(epsilon, delta) / SAFETY_FACTOR, rounds)


def calibrate_sampled(epsilon: float, delta: float, sampling_probability: float, steps: int) -> float:
    """Return a z at which `steps` Poisson-sampled steps are (ε, δ)-DP, at most 0.1 % above the smallest such z.

    The function bisects with the ledger's accountant: first at a coarse discretisation, and then at the ledger's own
    discretisation, so that the ledger later computes the same ε. It starts at the central-limit approximation, μ =
    √steps·`_step_loss_sd` (Bu, Dong, Long, Su, "Deep Learning with Gaussian Differential Privacy", 2020). The search
    does not go below `_SMALLEST_MULTIPLIER`.

    Raises:
        ValueError: a number is out of range, or ε is too small for the accountant to certify over so many steps.
    """
    if sampling_probability == 1:
        return calibrate_multiplier(epsilon, delta, steps)

    unsampled_multiplier = calibrate_multiplier(epsilon, delta, steps)
    # Solve the central-limit approximation μ = q√steps·√(exp(1/z²) − 1) for z. `unsampled_multiplier` is √steps/μ, so
    # `relative_mu` is μ/(q√steps).
    relative_mu = 1 / (unsampled_multiplier * require_probability("sampling_probability", sampling_probability))
    guess = max(1 / math.sqrt(math.log1p(relative_mu**2)), _SMALLEST_MULTIPLIER)

    def is_enough(multiplier: float, interval: float | None = None) -> bool:
        sampled = ((sampling_probability, multiplier, steps),)
        return pld_epsilon(0.0, sampled, delta, interval) <= epsilon  # μ = 0: there are no unsampled releases

    is_enough_on_coarse_grid = partial(is_enough, interval=max(_INTERVALS))
    coarse_multiplier = _find_smallest_multiplier(is_enough_on_coarse_grid, guess, stride=_COARSE_STRIDE)
    # Without an `interval`, `pld_epsilon` chooses the grid itself, as it does for the ledger.
    multiplier = _find_smallest_multiplier(is_enough, coarse_multiplier, stride=_TOLERANCE)
    if multiplier == _LARGEST_MULTIPLIER:  # the search returns this limit if no z is enough
        raise ValueError(f"epsilon: expected a value that the accountant can reach in {steps} steps, got {epsilon!r}")
    return multiplier


def _find_smallest_multiplier(is_enough: Callable[[float], bool], guess: float, stride: float) -> float:
    """Return the smallest z that `is_enough`, within `_TOLERANCE`, clamped to the supported range of z.

    The search starts at `guess`, and `stride` is the factor of its first move.
    """
    if is_enough(guess):
        lower, upper = _bracket_downwards(is_enough, guess, stride)
    else:
        lower, upper = _bracket_upwards(is_enough, guess, stride)
    while upper / lower > _TOLERANCE:
        middle = math.sqrt(lower * upper)
        if is_enough(middle):
            upper = middle
        else:
            lower = middle
    return upper


def _bracket_downwards(is_enough: Callable[[float], bool], upper: float, stride: float) -> tuple[float, float]:
    """Lower a sufficient z in growing strides, and return two values that enclose the smallest sufficient z."""
    while upper > _SMALLEST_MULTIPLIER:
        lower = max(upper / stride, _SMALLEST_MULTIPLIER)
        if not is_enough(lower):
            return lower, upper
        upper = lower
        stride = stride**2
    return upper, upper


def _bracket_upwards(is_enough: Callable[[float], bool], lower: float, stride: float) -> tuple[float, float]:
    """Raise an insufficient z in growing strides, and return two values that enclose the smallest sufficient z."""
    while True:
        upper = min(lower * stride, _LARGEST_MULTIPLIER)
        if is_enough(upper):
            return lower, upper
        if upper == _LARGEST_MULTIPLIER:
            return upper, upper
        lower = upper
        stride = stride**2


def _step_loss_sd(sampling_probability: float, noise_multiplier: float) -> float:
    """Return the central-limit approximation of the standard deviation of a sampled step's privacy loss."""
    exponent = min(noise_multiplier**-2, _MAX_EXPONENT)
    return sampling_probability * math.sqrt(math.expm1(exponent))


def choose_coarse_interval(mu: float, sampled: tuple[tuple[float, float, int], ...]) -> float:
    """Return a discretisation interval for steps with one client's share of the noise. Any interval rounds ε up.

    Args:
        mu: μ of the Gaussian releases that are composed with the steps; 0 for none.
        sampled: (sampling probability, noise multiplier, number of steps) for each kind of step.
    """
    accurate_interval = min(_accurate_interval(mu, sampled), _COARSE_INTERVAL)
    smallest_multiplier = min(multiplier for _, multiplier, _ in sampled)
    affordable_interval = _INTERVAL_AT_UNIT_NOISE / smallest_multiplier**2
    return max(accurate_interval, affordable_interval)


def _accurate_interval(mu: float, sampled: tuple[tuple[float, float, int], ...]) -> float:
    """Return an interval that is small beside the privacy loss of every step, and of the Gaussian releases."""
    loss_sds = [_step_loss_sd(rate, multiplier) for rate, multiplier, _ in sampled]
    if mu:
        loss_sds.append(mu)  # the privacy loss of μ-GDP has the standard deviation μ
    return _INTERVAL_PER_LOSS_SD * min(loss_sds)


def _choose_interval(mu: float, sampled: tuple[tuple[float, float, int], ...]) -> float:
    """Return the coarsest discretisation interval that adds little to ε.

    It must not depend on the number of steps, or an additional step could lower ε.
    """
    accurate_interval = _accurate_interval(mu, sampled)
    for interval in _INTERVALS:
        if interval <= accurate_interval:
            return interval
    return min(_INTERVALS)


@lru_cache(maxsize=4096)  # a call takes up to a second, and all clients repeat the same calls in each round
def pld_epsilon(
    mu: float, sampled: tuple[tuple[float, float, int], ...], delta: float, interval: float | None = None
) -> float:
    """Return the ε of Gaussian releases and sampled steps together.

    Args:
        mu: μ of the Gaussian releases; 0 for none.
        sampled: (sampling probability, noise multiplier, number of steps) for each kind of step.
        interval: the grid's spacing; None chooses one that adds little to ε.
    """
    interval = interval or _choose_interval(mu, sampled)
    query = f"{mu!r} {sampled!r} {delta!r} {interval!r}"
    epsilon = _file_cache.find(query)
    if epsilon is None:
        epsilon = _compose_epsilon(mu, sampled, delta, interval)
        _file_cache.add(query, epsilon)
    return epsilon


class _FileCache:
    """A cache of accountant results that the processes of one run share: a file with one appended line per query."""

    def __init__(self) -> None:
        self.path: Path | None = None

    def find(self, query: str) -> float | None:
        if self.path is None or not self.path.exists():
            return None
        for line in self.path.read_text("utf-8").splitlines(keepends=True):
            stored_query, _, value = line.rpartition("\t")
            if stored_query == query and value.endswith("\n"):  # without a newline, it is still being written
                return float(value)
        return None

    def add(self, query: str, value: float) -> None:
        if self.path is not None and self.path.parent.is_dir():  # the run folder may have been removed already
            with self.path.open("a", encoding="utf-8") as file:
                file.write(f"{query}\t{value!r}\n")


_file_cache = _FileCache()


def share_accountant_cache(path: Path | None) -> None:
    """Cache the accountant's results in `path`, shared with other processes on this machine. None turns this off."""
    _file_cache.path = path


def _compose_epsilon(mu: float, sampled: tuple[tuple[float, float, int], ...], delta: float, interval: float) -> float:
    """Compute ε as dp-accounting's PLDAccountant does, but build each step's distribution only once for all rounds."""
    remaining_delta = delta - OVERFLOW * sum(steps for _, _, steps in sampled)
    if remaining_delta <= 0:
        return math.inf
    from dp_accounting.pld import privacy_loss_distribution  # imported lazily: it takes a second

    total = privacy_loss_distribution.identity(value_discretization_interval=interval)
    if mu:
        total = total.compose(_loss_distribution(1 / mu, 1.0, interval))  # μ-GDP is one step with z = 1/μ and q = 1
    for rate, multiplier, steps in sampled:
        total = total.compose(_loss_distribution(multiplier, rate, interval).self_compose(steps))
    return float(total.get_epsilon_for_delta(remaining_delta))


@lru_cache(maxsize=8)  # several megabytes each
def _loss_distribution(multiplier: float, rate: float, interval: float) -> "PrivacyLossDistribution":
    import dp_accounting
    from dp_accounting.pld import privacy_loss_distribution

    return privacy_loss_distribution.from_gaussian_mechanism(
        standard_deviation=multiplier,
        value_discretization_interval=interval,
        sampling_prob=rate,
        neighboring_relation=dp_accounting.NeighboringRelation.ADD_OR_REMOVE_ONE,
    )
