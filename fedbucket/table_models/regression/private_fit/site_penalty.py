"""Keep the effects of small sites from running away in a private regression (the setting `site_penalty`).

Noise alone can move the effect of a site with few events by several units. The model then predicts far too many events
there, and so overstates the information on every term. A ridge penalty on the differences between the sites prevents
that. It is the same for all sites and follows from the noise alone, so it reveals nothing about a site's events.

With H for the information and P for the penalty's Hessian, the fit estimates (I − S)·θ instead of θ, where the
*shrinkage* is S = (H + P)⁻¹·P. Multiplying the estimate by I + S leaves only the bias −S²·θ (iterated Tikhonov
regularisation). That holds only as far as the log-likelihood is quadratic, so the variance allows for an error as large
as the whole correction.
"""

from dataclasses import dataclass
from functools import cached_property

import numpy as np

from fedbucket.table_models.regression.private_fit.clipped_sums import ClippedSums
from fedbucket.tables.rows.encoding import Floats

_EVENTS_PER_NOISE_SD = 4.0  # the penalty on a site's effect weighs as much as this many events, per SD of noise
_LONGEST_SITE_STEP = 1.0  # on the log or logit scale
_RANK_TOLERANCE = 1e-9  # the distances add up to 0, so one singular value is only rounding error
_TINY = 1e-300  # a survival model's intercept term has no variance


@dataclass(frozen=True)
class SitePenalty:
    """Restrains the site effects of one fit.

    Attributes:
        noise_sd: the standard deviation of the noise in a total that spent the whole budget of the fit.
    """

    sums: ClippedSums
    noise_sd: float

    @cached_property
    def hessian(self) -> Floats:
        """The Hessian of the penalty on each site's distance from the sites' mean, shape (parameters, parameters)."""
        hessian = _EVENTS_PER_NOISE_SD * self.noise_sd * self._to_distances.T @ self._to_distances
        return np.pad(hessian, (0, self.sums.pieces))  # zeros for the intercepts

    def limit_step(self, step: Floats) -> Floats:
        """Return a step in the parameters that moves no site far from the median site.

        Newton's method overshoots for a small site with a high rate, even without noise.
        """
        slope_steps, intercept_steps = np.split(step, [self.sums.slopes])
        site_steps = self._to_distances @ slope_steps
        site_steps = site_steps - np.median(site_steps)
        excess = site_steps - np.clip(site_steps, -_LONGEST_SITE_STEP, _LONGEST_SITE_STEP)
        # The slopes hold the sites' distances from their mean, and the intercepts hold that mean.
        return np.append(slope_steps - self._from_distances @ excess, intercept_steps - excess.mean())

    @cached_property
    def _to_distances(self) -> Floats:
        """The matrix that converts the slopes to each site's distance from the sites' mean, shape (sites, slopes)."""
        design = self.sums.design
        to_effects = design.from_balanced()[design.is_intercept, 1:]
        to_effects[0] = 0.0  # this row was the overall intercept, and now stands for the reference site
        return np.asarray(to_effects - to_effects.mean(axis=0))

    @cached_property
    def _from_distances(self) -> Floats:
        return np.asarray(np.linalg.pinv(self._to_distances, rcond=_RANK_TOLERANCE))


def measure_reliance(to_terms: Floats, inverse_information: Floats, shrinkage: Floats) -> Floats:
    """Return the share of each term's precision that comes from the penalty, and not from the rows.

    The model-based covariance A = (H + P)⁻¹ is the sum of A·H·A from the rows, and A·P·A from the penalty. The share is
    near 1 for a tiny site, and for an input that is constant within sites.

    Args:
        to_terms: (terms, parameters), which converts parameters to the terms to judge.
    """
    variances = np.diag(to_terms @ inverse_information @ to_terms.T)
    from_penalty = np.diag(to_terms @ shrinkage @ inverse_information @ to_terms.T)
    return np.asarray(from_penalty / np.maximum(variances, _TINY))
