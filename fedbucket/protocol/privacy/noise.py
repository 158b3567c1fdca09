"""The noise level that the settings prescribe. Precision weights and the step of masked updates derive from it."""

from fedbucket.protocol.privacy.guarantee import gaussian_mu, release_multiplier
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.sampling import find_sampled_privacy


def noise_sd(settings: FederationSettings, num_examples: int) -> float:
    """Return zΔ to nine digits: the sd of the noise on a release of a client with `num_examples` declared examples.

    The allowance for rounding to the lattice is omitted: it is less than 1e-6 of Δ for up to 1e6 elements.
    """
    guarantee = settings.guarantee
    assert guarantee is not None, "only a federation with a guarantee has noise"
    sampled = find_sampled_privacy(settings)
    if sampled is not None and sampled.noise_multiplier is not None:
        multiplier = sampled.noise_multiplier
    else:
        mu = gaussian_mu(guarantee.epsilon, guarantee.delta)
        multiplier = release_multiplier(mu, settings.rounds, settings.metrics.noise_multiplier)
    sd = multiplier * guarantee.sensitivity(settings.train, num_examples)
    return float(f"{sd:.9g}")
