"""The total privacy cost of Gaussian releases, computed independently of the code under test."""

import math
from collections.abc import Iterable
from functools import lru_cache

from scipy.optimize import brentq
from scipy.special import ndtr


def epsilon_of(multipliers: Iterable[float], delta: float) -> float:
    """Return the total ε at `delta` of releases with these noise multipliers, by Gaussian DP (Dong et al. 2019)."""
    # A release has μ = 1 / multiplier, and the squares of μ add up under composition.
    mu_squared = math.fsum(multiplier**-2 for multiplier in multipliers)
    return _epsilon(math.sqrt(mu_squared), delta)


@lru_cache(maxsize=4096)
def _epsilon(mu: float, delta: float) -> float:
    if mu == 0:
        return 0.0

    def excess_delta(epsilon: float) -> float:
        # The δ of μ-Gaussian DP at this ε, minus the target δ. `ndtr` is the standard normal distribution function.
        return ndtr(mu / 2 - epsilon / mu) - math.exp(epsilon) * ndtr(-mu / 2 - epsilon / mu) - delta

    return float(brentq(excess_delta, 0, 100))
