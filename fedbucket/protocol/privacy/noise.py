"""Compute the standard deviation of the DP noise from a study's public settings.

The parent uses it to weight updates by their precision, and secure aggregation to choose its quantisation step.
"""

from fedbucket.protocol.privacy.guarantee import gaussian_mu, release_multiplier
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.sampling import find_sampled_privacy


def noise_sd(settings: FederationSettings, num_examples: int) -> float:
    """Return the standard deviation of the noise on one update of a client with `num_examples` declared examples.

    The result is the noise multiplier times the sensitivity Δ, to nine significant digits. A client enlarges Δ slightly
    to allow for rounding (`client.privacy.lattice`). That allowance is omitted here: it is less than 1e-6 of Δ for up
    to 1e6 elements.
    """
    guarantee = settings.guarantee
    assert guarantee is not None, "only a federation with a guarantee has noise"
    # If the rounds sample examples, finding the multiplier needs an accounting library, so the settings state it.
    sampled = find_sampled_privacy(settings)
    if sampled is not None and sampled.noise_multiplier is not None:
        multiplier = sampled.noise_multiplier
    else:
        mu = gaussian_mu(guarantee.epsilon, guarantee.delta)  # the same guarantee in Gaussian DP
        multiplier = release_multiplier(mu, settings.rounds, settings.metrics.noise_multiplier)
    sd = multiplier * guarantee.sensitivity(settings.train, num_examples)
    return float(f"{sd:.9g}")  # nine digits are the same on every machine
