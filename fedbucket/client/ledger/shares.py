"""Privacy costs as shares of a budget. Shares add up, and ε values do not.

Gaussian releases compose by adding μ², where μ is the parameter of Gaussian DP (Dong, Roth and Su, 2019, corollary
3.3). A cost's share is therefore its μ² divided by the budget's μ², and the budget is spent when the shares reach 1.
Steps of DP-SGD and sampled rounds have no μ, and so no share.
"""

from collections.abc import Sequence

from fedbucket.client.privacy.accounting import GaussianRelease, PrivacyEvent, compose
from fedbucket.protocol.privacy.guarantee import gaussian_mu
from fedbucket.protocol.settings import Budget

_DECIMALS = 7  # rounding hides the noise calibration's margin of 1e-9, which would otherwise show as unspent budget


def share_of_events(events: Sequence[PrivacyEvent], budget: Budget) -> float | None:
    """Return the share of a budget that some events cost.

    Returns None if they include DP-SGD or sampled rounds, or if no noise can be calibrated for the budget's ε.
    """
    multipliers = [event.noise_multiplier for event in events if isinstance(event, GaussianRelease)]
    if len(multipliers) < len(events):
        return None
    return _share_of_mu(compose(multipliers), budget)


def share_of_epsilon(epsilon: float, delta: float, budget: Budget) -> float | None:
    """Return the share of a budget that a study with Gaussian noise costs.

    Example:
        `share_of_epsilon(2, 1e-5, budget)` is 0.063 for a budget of ε = 10 at the same δ.
    """
    return _share_of_mu(gaussian_mu(epsilon, delta), budget)


def _share_of_mu(mu: float, budget: Budget) -> float | None:
    try:
        budget_mu = gaussian_mu(budget.epsilon, budget.delta)
    except ValueError:  # an ε for which no noise can be calibrated
        return None
    return round((mu / budget_mu) ** 2, _DECIMALS)
