"""Estimate the counts of a histogram from their noised values. This costs no further privacy budget."""

import math

import numpy as np

from fedbucket.tables.rows.encoding import Floats

SIGNIFICANT_SDS = 3.0
MIN_NOISE_SD = 1e-6  # in rows: stands in for no noise, so that one formula serves both cases
MIN_MASS = MIN_NOISE_SD**2  # in rows: keeps estimates positive, and is negligible beside even the smallest noise


def denoise_counts(counts: Floats, expected: Floats, noise_sd: float) -> Floats:
    """Return positive estimates of noised counts: the posterior mean under exponential priors with mean `expected`.

    A count that is significant by itself is not shrunk by more than one standard deviation.
    """
    noise_sd = max(noise_sd, MIN_NOISE_SD)
    # The likelihood N(count, noise_sd²) times the prior exp(−x / expected) is proportional to a normal with the mean
    # count − noise_sd² / expected. In units of the noise, the posterior is therefore N(centre, 1), truncated to x > 0.
    centres = counts / noise_sd - noise_sd / np.maximum(expected, MIN_MASS)
    means_in_sds = np.array([_positive_normal_mean(centre) for centre in centres.tolist()])
    posterior = noise_sd * means_in_sds
    is_significant = counts > SIGNIFICANT_SDS * noise_sd
    return np.where(is_significant, np.maximum(posterior, counts - noise_sd), posterior)


def _positive_normal_mean(centre: float) -> float:
    """Return the mean of N(centre, 1) truncated to the positive numbers."""
    if centre < -20:  # the exact formula loses its digits to cancellation here, so use the asymptote
        return -1 / centre
    # centre + φ(centre) / Φ(centre), with the standard normal density φ and distribution function Φ.
    twice_density = math.sqrt(2 / math.pi) * math.exp(-centre * centre / 2)
    twice_cdf = math.erfc(-centre / math.sqrt(2))
    return centre + twice_density / twice_cdf
