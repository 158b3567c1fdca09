"""Inverse-variance weights for averaging noisy updates, used if `strategy.weights` is "precision".

Client k has n_k examples and releases u_k, its noisy difference from the global model. Its weight is proportional to
1/(τ²/n_k + s_k²), the inverse of the variance of one element of u_k.

s_k = zΔ_k is the standard deviation of the client's noise. It is computed from the settings, and never taken from an
update's claim. z is the noise multiplier for ε, δ and the number of rounds. The sensitivity Δ_k is proportional to
1/n_k for the unit "example", and is twice the clip norm for the unit "client".

τ², the heterogeneity of the clients' data, is estimated by the method of moments. With d elements, K clients and their
unweighted mean ū, the equation

    E Σ_k ‖u_k − ū‖² = d(1 − 1/K) Σ_k (τ²/n_k + s_k²)

is solved for τ², which is 0 if noise alone explains the observed spread. All of this is post-processing of noised
releases.
"""

from collections.abc import Iterable, Sequence
from functools import reduce
from operator import add

from fedbucket.protocol.privacy.noise import noise_sd
from fedbucket.protocol.records import StoredUpdate
from fedbucket.protocol.settings import FederationSettings

# The mean takes integer weights (docs/specification/decisions.md), so the inverse variances ("precisions") are scaled
# to between 1 and this value.
_MAX_WEIGHT = 2**20
_MAX_HETEROGENEITY = 1e300  # Byzantine float64 norms may sum to infinity, which would make all weights 0


def weights(settings: FederationSettings, members: Sequence[StoredUpdate], moved: float, elements: int) -> list[int]:
    """Return the weight of each update in `members`, an integer from 1 to 2²⁰.

    Args:
        moved: ‖ū‖₂, the distance of the members' plain mean from the global model.
        elements: d, the total size of all floating-point tensors.
    """
    noise_variances = [noise_sd(settings, member.num_examples) ** 2 for member in members]
    inverse_sizes = [1 / member.num_examples for member in members]
    num_clients = len(members)

    sum_of_squares = _sum(member.unmasked_norm**2 for member in members)  # Σ_k ‖u_k‖²
    spread = max(0.0, sum_of_squares - num_clients * moved**2)  # Σ_k ‖u_k − ū‖² = Σ_k ‖u_k‖² − K‖ū‖²
    total_variance = 0.0
    if num_clients > 1:
        # Σ_k (τ²/n_k + s_k²), by the equation in the module's docstring.
        total_variance = spread / (max(1, elements) * (1 - 1 / num_clients))
    estimate = max(0.0, (total_variance - _sum(noise_variances)) / _sum(inverse_sizes))
    estimate = min(estimate, _MAX_HETEROGENEITY)
    # Round τ² to six digits, so that machines whose sums differ slightly compute the same weights. The rounding error
    # is far smaller than the estimate's statistical error.
    heterogeneity = float(f"{estimate:.6g}")

    precisions = []
    for inverse_size, noise_variance in zip(inverse_sizes, noise_variances, strict=True):
        precisions.append(1 / (heterogeneity * inverse_size + noise_variance))
    highest_precision = max(precisions)
    scaled_precisions = [_MAX_WEIGHT * precision / highest_precision for precision in precisions]
    return [max(1, round(precision)) for precision in scaled_precisions]


def _sum(values: Iterable[float]) -> float:
    """Add the values from left to right.

    The built-in `sum` of floats differs between Python versions, and `math.fsum` raises if a Byzantine client's norm
    makes the total overflow.
    """
    total: float = reduce(add, values)
    return total
