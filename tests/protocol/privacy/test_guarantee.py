"""The privacy parameters that parent and clients derive from the settings, using only the standard library."""

import math
import subprocess
import sys

import pytest
from mpmath import mp

from fedbucket.protocol.privacy.guarantee import format_guarantee, gaussian_epsilon, gaussian_mu, release_multiplier

EPSILONS = [1e-3, 0.1, 1.0, 4.0, 8.0, 50.0, 600.0, 1e4, 1e8, 1e12]
DELTAS = [0.1, 1e-3, 1e-5, 1e-10, 1e-15]


def exact_delta(mu: float, epsilon: float) -> mp.mpf:
    """Return δ(ε) of μ-Gaussian differential privacy, Φ(μ/2 − ε/μ) − exp(ε)·Φ(−μ/2 − ε/μ), computed with 60 digits."""
    mp.dps = 60
    exact_mu = mp.mpf(mu)
    exact_epsilon = mp.mpf(epsilon)
    first_term = mp.ncdf(exact_mu / 2 - exact_epsilon / exact_mu)
    second_term = mp.exp(exact_epsilon) * mp.ncdf(-exact_mu / 2 - exact_epsilon / exact_mu)
    return first_term - second_term


@pytest.mark.parametrize("epsilon", EPSILONS)
@pytest.mark.parametrize("delta", DELTAS)
def test_mu_is_accurate_to_nine_digits(epsilon: float, delta: float) -> None:
    mu = gaussian_mu(epsilon, delta)
    assert exact_delta(mu * (1 - 1e-9), epsilon) <= delta
    assert exact_delta(mu * (1 + 1e-9), epsilon) > delta


@pytest.mark.parametrize("epsilon", EPSILONS)
@pytest.mark.parametrize("delta", DELTAS)
def test_gaussian_epsilon_inverts_gaussian_mu(epsilon: float, delta: float) -> None:
    assert gaussian_epsilon(gaussian_mu(epsilon, delta), delta) == pytest.approx(epsilon, rel=1e-9)


@pytest.mark.parametrize(
    ("rounds", "multiplier", "epsilon"), [(30, 3.2876, 8.0), (20, 4, 4.98331), (100, 10, 4.37718), (100, 5, 9.99726)]
)
def test_multipliers_match_reference_values(rounds: int, multiplier: float, epsilon: float) -> None:
    assert release_multiplier(gaussian_mu(epsilon, 1e-5), rounds) == pytest.approx(multiplier, rel=1e-4)


def test_metric_uses_exactly_its_share_of_mu() -> None:
    z = release_multiplier(1.0, 25, metric_multiplier=10.0)
    # Each of the 25 rounds releases an update and a metric. A release with noise multiplier z adds 1/z² to μ².
    update_cost = 1 / z**2
    metric_cost = 1 / 10.0**2
    total_mu = math.sqrt(25 * (update_cost + metric_cost))
    assert total_mu == pytest.approx(1.0, rel=1e-12)
    with pytest.raises(ValueError, match=r"metrics.noise_multiplier: 25 metrics at 5 cost more than the whole"):
        release_multiplier(1.0, 25, metric_multiplier=5.0)


def test_error_names_the_invalid_argument() -> None:
    for epsilon in (0.0, -1.0, 1e-4, 1e13, math.nan):  # ε must lie between 1e-3 and 1e12
        with pytest.raises(ValueError, match="epsilon"):
            gaussian_mu(epsilon, 1e-5)
    for delta in (0.0, 1.0, math.nan):
        with pytest.raises(ValueError, match="delta"):
            gaussian_mu(1.0, delta)
    with pytest.raises(ValueError, match="rounds"):
        release_multiplier(1.0, 0)


def test_statement_gives_unit_adjacency_and_delta() -> None:
    assert format_guarantee("example", "add-or-remove", 1e-5) == "unit: one example, add-or-remove; δ = 1e-05"


def test_modules_import_no_heavy_library() -> None:
    code = (
        "import sys, fedbucket.protocol.privacy.guarantee, fedbucket.protocol.privacy.sensitivity;"
        "print([name for name in ('numpy', 'scipy', 'pydantic', 'torch') if name in sys.modules])"
    )
    process = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert process.stdout.strip() == "[]"
