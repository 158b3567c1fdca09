"""Pool the sites' estimates of one metric by a random-effects meta-analysis, and measure their heterogeneity."""

import math
from collections.abc import Sequence
from typing import Literal

import numpy as np

from fedbucket.learners.results.intervals import Estimate, estimate_from_bounds
from fedbucket.learners.results.scores import students_t
from fedbucket.protocol.documents import Document
from fedbucket.tables.rows.encoding import Floats

Scale = Literal["logit", "log", "identity"]
# Values are clipped to these limits, within which their transform is finite.
_LIMITS = {"logit": (1e-3, 1 - 1e-3), "log": (1e-9, math.inf), "identity": (-math.inf, math.inf)}
_MIN_VARIANCE_RATIO = 1e-12
_MAX_EXPONENT = 30.0  # prevents an overflow in exp()
_TINY = 1e-200  # keeps a divisor above 0


class Pooled(Document):
    """A random-effects estimate of the mean of one metric over the sites.

    Attributes:
        tau_squared: the variance of the true values between sites, on `scale`.
        i_squared: the share of the observed variance that is due to real differences between sites.
    """

    mean: Estimate
    scale: Scale
    tau_squared: float
    i_squared: float
    sites: int


def pool(figures: Sequence[Estimate], scale: Scale) -> Pooled | None:
    """Return the random-effects estimate of DerSimonian and Laird (1986); None for fewer than two sites.

    With few sites, the usual normal interval misses too often. The interval therefore follows Hartung and Knapp (2001),
    with their variance factor floored at 1.
    """
    if len(figures) < 2:
        return None
    values = np.clip([figure.value for figure in figures], *_LIMITS[scale])
    effects, derivatives = _transform(values, scale)
    errors = np.array([figure.error for figure in figures]) / derivatives  # on `scale`, by the delta method
    variances = np.maximum(np.square(errors), _TINY)
    # Raise variances that are tiny beside the median. Otherwise a site with an error of 0 would get so large a weight
    # that the other weights would be lost in rounding.
    variances = np.maximum(variances, _MIN_VARIANCE_RATIO * np.median(variances))

    weights = 1 / variances
    degrees_of_freedom = len(figures) - 1
    fixed_effect = np.average(effects, weights=weights)
    cochran_q = float(weights @ np.square(effects - fixed_effect))
    # effective_weight = Σw − Σw²/Σw. Dividing first keeps the squares of huge weights from overflowing.
    weight_shares = weights / weights.sum()
    effective_weight = float(weights.sum() - weights @ weight_shares)
    # Solve E[Q] = degrees_of_freedom + τ²·effective_weight for τ², the variance between the sites.
    tau_squared = max(0.0, (cochran_q - degrees_of_freedom) / max(effective_weight, _TINY))

    random_effect_weights = 1 / (variances + tau_squared)
    mean = float(np.average(effects, weights=random_effect_weights))
    weighted_squares = float(random_effect_weights @ np.square(effects - mean))
    hartung_knapp = max(1.0, weighted_squares / degrees_of_freedom)
    t_quantile = students_t(degrees_of_freedom)  # for a two-sided 95 % interval
    half_width = t_quantile * math.sqrt(hartung_knapp / random_effect_weights.sum())
    estimate = estimate_from_bounds(
        _invert(mean, scale), _invert(mean - half_width, scale), _invert(mean + half_width, scale)
    )
    i_squared = max(0.0, 1 - degrees_of_freedom / cochran_q) if cochran_q else 0.0
    return Pooled(mean=estimate, scale=scale, tau_squared=tau_squared, i_squared=i_squared, sites=len(figures))


def _transform(values: Floats, scale: Scale) -> tuple[Floats, Floats]:
    """Return the values on `scale`, and the derivatives of the inverse transform there."""
    if scale == "logit":
        return np.log(values / (1 - values)), values * (1 - values)
    if scale == "log":
        return np.log(values), values
    return values, np.ones(len(values))


def _invert(effect: float, scale: Scale) -> float:
    """Convert a value on `scale` back to the metric's original scale."""
    if scale == "identity":
        return effect
    exponential = math.exp(min(effect, _MAX_EXPONENT))
    return exponential / (1 + exponential) if scale == "logit" else exponential
