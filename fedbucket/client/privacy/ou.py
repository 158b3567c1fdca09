"""The Ornstein-Uhlenbeck mechanism, at a fixed time.

The process dX = θ(μ − X)dt + σ dW starts at the client's clipped weights X₀ = μ + u and reverts to μ, the global model,
which is public to the federation. Its transition is exact (Uhlenbeck and Ornstein 1930): after time t

    X_t = μ + a·u + s·ξ,    a = e^(−θt),    s² = σ²(1 − e^(−2θt)) / (2θ),    ξ ~ N(0, I)

with a = 1 and s² = σ²t for θ = 0 (Brownian motion). (X_t − μ)/a = u + (s/a)ξ is a public bijection of it, so that with
L2 sensitivity Δ of u the release is exactly a Gaussian mechanism with noise multiplier z = s/(aΔ), and its privacy is
that of `client.privacy.accounting` at z. As a diffusion mechanism: Balle, Barthe, Gaboardi, Geumlek, "Privacy
Amplification by Mixing and Diffusion Mechanisms" (NeurIPS 2019), section 5.

Only z matters for privacy accounting. θ and t determine how far a release is pulled towards the global model if it is
left contracted (`debias = "none"`), and how the diffusion σ relates to z. The defaults, `DEFAULT_THETA` and
`DEFAULT_TIME`, give a = 0.78.
"""

import math
from dataclasses import dataclass
from typing import Literal

from fedbucket.protocol.privacy.checks import (
    require_non_negative,
    require_one_of,
    require_positive,
    require_positive_integer,
)

Debias = Literal["exact", "none", "optimal"]

DEFAULT_THETA = 1.0  # time is measured in units of the process's relaxation time
DEFAULT_TIME = 0.25  # a = e^(−1/4) = 0.78: a mild pull
_MAX_EXPONENT = 700.0  # e^(2θt) stays a finite float64


@dataclass(frozen=True)
class OrnsteinUhlenbeck:
    """The transition of dX = θ(μ − X)dt + σ dW over a fixed time.

    Attributes:
        theta: θ ≥ 0, the rate of reversion, per unit of time.
        time: t > 0.
        sigma: σ > 0, the diffusion, in units of the weights per square root of time.

    Raises:
        ValueError: a parameter is out of range or not finite, or 2θt > 700 (the release would be pure noise).
    """

    theta: float
    time: float
    sigma: float

    def __post_init__(self) -> None:
        _require_valid_exponent(self.theta, self.time)
        require_positive("sigma", self.sigma)

    @property
    def contraction(self) -> float:
        """a = e^(−θt): the share of the difference u that remains."""
        return math.exp(-self.theta * self.time)

    @property
    def noise_sd(self) -> float:
        """s = σ√((1 − e^(−2θt)) / (2θ)): the noise per coordinate of the release, in units of the weights."""
        return self.debiased_sd * self.contraction

    @property
    def debiased_sd(self) -> float:
        """s/a = σ√((e^(2θt) − 1) / (2θ)): the noise per coordinate of u + (s/a)ξ, in units of the weights."""
        return self.sigma * _debiased_sd_per_sigma(self.theta, self.time)

    def noise_multiplier(self, sensitivity: float) -> float:
        """Return z = s/(aΔ), where `sensitivity` is Δ, the L2 sensitivity of u."""
        return self.debiased_sd / require_positive("sensitivity", sensitivity)


def calibrate(
    noise_multiplier: float, sensitivity: float, theta: float = DEFAULT_THETA, time: float = DEFAULT_TIME
) -> OrnsteinUhlenbeck:
    """Return the mechanism with noise multiplier z: σ = zΔ√(2θ / (e^(2θt) − 1)).

    Args:
        noise_multiplier: z > 0, as `client.privacy.accounting` gives it for a budget.
        sensitivity: Δ > 0, the L2 sensitivity of u, rounding included (`client.privacy.lattice.padded_sensitivity`).
        theta: θ ≥ 0.
        time: t > 0.

    Raises:
        ValueError: a parameter is out of its range or not finite.
    """
    debiased_sd = require_positive("noise_multiplier", noise_multiplier) * require_positive("sensitivity", sensitivity)
    return OrnsteinUhlenbeck(theta, time, debiased_sd / _debiased_sd_per_sigma(theta, time))


def release_scale(
    debias: Debias, mechanism: OrnsteinUhlenbeck, *, dimension: int, clients: int, update_bound: float
) -> float:
    """Return the factor that scales the debiased difference u + (s/a)ξ before it is added to the global model.

    - "exact" gives 1, so the release is unbiased.
    - "none" gives a, so the release is the process's own a·u + s·ξ.
    - "optimal" gives a* = 1/(1 + k), with k = d(s/a)² / (K R²) = d z²Δ² / (K R²).

    The optimal factor is a linear shrinkage, as in James and Stein (1961). Let ū be the mean difference of K clients of
    equal weight. Its noise has the expected squared norm d(s/a)²/K, so c = ‖ū‖²/(‖ū‖² + d(s/a)²/K) minimises
    E‖c(ū + noise) − ū‖². Since ‖ū‖ is secret, its bound R replaces it. That gives the best factor for the worst case.

    Each factor depends only on public numbers, so applying it is post-processing and leaves z unchanged.

    Args:
        debias: which of the three factors to return.
        mechanism: the process that made the release.
        dimension: d, the number of released parameters.
        clients: K, the number of averaged clients. It must be public: the number of clients asked to train in a round,
            or the quorum, and not the number that actually answered.
        update_bound: R, the public bound on ‖u‖₂ in units of the weights: the clip norm C at client level, ηC for one
            full-batch step at learning rate η with examples clipped to C.

    Raises:
        ValueError: an unknown choice, or a number out of its range.
    """
    require_one_of("debias", debias, ("exact", "none", "optimal"))
    update_bound = require_positive("update_bound", update_bound)
    clients = require_positive_integer("clients", clients)
    dimension = require_positive_integer("dimension", dimension)

    signal = update_bound * math.sqrt(clients)  # R√K
    noise = mechanism.debiased_sd * math.sqrt(dimension)  # (s/a)√d
    noise_to_signal = (noise / signal) ** 2  # k
    factors = {"exact": 1.0, "none": mechanism.contraction, "optimal": 1 / (1 + noise_to_signal)}
    return factors[debias]


def _require_valid_exponent(theta: float, time: float) -> float:
    """Validate θ and t, and return 2θt; raises ValueError."""
    exponent = 2 * require_non_negative("theta", theta) * require_positive("time", time)
    if exponent > _MAX_EXPONENT:
        raise ValueError(f"theta and time: expected 2·theta·time of at most {_MAX_EXPONENT:g}, got {exponent:g}")
    return exponent


def _debiased_sd_per_sigma(theta: float, time: float) -> float:
    # √((e^x − 1)/(2θ)) = √(t·(e^x − 1)/x) with x = 2θt; expm1 keeps it exact down to the Brownian limit x = 0.
    exponent = _require_valid_exponent(theta, time)
    if exponent == 0:
        return math.sqrt(time)
    return math.sqrt(time * (math.expm1(exponent) / exponent))
