"""Rounds in which each client uploads a sum over its rows, to which every row adds a vector of L2 norm at most 1.

Histograms, gradients and curvature are all such sums. The plan of a federation lists its rounds and follows from the
settings alone. Each round spends a share of μ², where μ is the Gaussian differential privacy parameter of the agreed
(ε, δ). The shares of the rounds on training rows add up to 1, and so do those on held-out rows: a row is in only one of
the two sets, so they compose in parallel.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.privacy.guarantee import gaussian_mu
from fedbucket.protocol.settings import Guarantee

State = Mapping[str, NDArray[np.float64]]
"""The tensors of a global model, by name."""

SUM = "sum"  # the name of an update's only tensor, without secure aggregation
FIT = "fit"  # the kind of the rounds that the setting `rounds` counts
PAIRS = "pairs"  # further fitting rounds, for interactions

_MAX_GROWTH = 4.0  # a client's table may have this many times the number of rows that the settings declare for it


@dataclass(frozen=True)
class SumRound:
    """One round of a plan.

    Attributes:
        kind: what the round computes, such as "ranges" or "fit".
        size: the number of elements in the sum.
        share: the round's share of the privacy budget, as a fraction of μ².
        held_out: whether the round reads the held-out rows instead of the training rows.
        undeclared: the number of elements, at the end of the sum, that the parent skips when it checks the sum's norm
            against the client's declared row count. They include the counts of the rows that the study leaves out,
            which the declared count does not cover.
    """

    kind: str
    size: int
    share: float
    held_out: bool = False
    undeclared: int = 0

    @property
    def declared_part(self) -> slice:
        """The slice of the sum whose norm the parent checks against the declared row count."""
        return slice(self.size - self.undeclared)


@dataclass(frozen=True)
class Total:
    """The sum over the clients that took part in a round.

    Attributes:
        values: shape (size,), including noise.
        noise_sd: the standard deviation of each element's noise.
        coverage: the share of all declared rows that these clients hold, not counting the outsiders' rows.
        parts: each client's own sum, in a study with per-site results.
        absent: the clients that did not take part in this round.
        outsiders: the clients that the study started without. They are not among the absent ones.
        largest_site: the largest of the other clients, if there are outsiders.
    """

    values: NDArray[np.float64]
    noise_sd: float
    coverage: float = 1.0
    parts: Mapping[str, "Total"] = field(default_factory=dict)
    absent: tuple[str, ...] = ()
    outsiders: tuple[str, ...] = ()
    largest_site: str | None = None

    @property
    def extrapolated(self) -> "Total":
        """The total, scaled up to the rows of all clients."""
        return Total(self.values / self.coverage, self.noise_sd / self.coverage)


def sum_sensitivity(guarantee: Guarantee) -> float:
    """Return the L2 sensitivity of a sum. Replacing a row removes one contribution and adds another."""
    if guarantee.adjacency == "replace-one":
        return 2.0
    return 1.0


def sum_multiplier(guarantee: Guarantee, share: float) -> float:
    """Return the noise multiplier z of a release that spends `share` of μ²."""
    return 1 / (gaussian_mu(guarantee.epsilon, guarantee.delta) * math.sqrt(share))


def sum_noise_sd(guarantee: Guarantee, share: float) -> float:
    """Return the standard deviation of the noise that protects one element of a sum.

    Its last digits may differ between machines. It is therefore rounded to nine significant digits, so that all parties
    derive the same plan from it, and the same integer encoding for secure aggregation.
    """
    noise_sd = sum_multiplier(guarantee, share) * sum_sensitivity(guarantee)
    return float(f"{noise_sd:.9g}")


def max_noiseless_sum_norm(declared_rows: int) -> float:
    """Return the largest L2 norm, before noise, that the parent accepts for a sum over this many declared rows.

    A sum over n rows has a norm of at most n. A client sums all of its rows, even if it has more than it declared:
    refusing the round, or dropping the excess, would depend on the private row count. The limit therefore lets a table
    grow to several times its declared size.
    """
    return _MAX_GROWTH * declared_rows
