"""The responses, means and likelihoods of the Gaussian, binomial and Poisson families, with canonical links."""

import math

import numpy as np

from fedbucket.protocol.settings.tables.regression import Family
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.state import RegressionState
from fedbucket.table_models.sums.learner import State
from fedbucket.tables.rows.columns import Parsed
from fedbucket.tables.rows.encoding import Floats

LARGEST_LOG = 40.0  # limits the logarithm of a mean or a hazard
_MIN_VARIANCE = 1e-15  # keeps Pearson's χ² finite where a fitted mean has no variance
_LARGEST_COUNT = 1e300  # keeps `math.lgamma` from overflowing


def response_of(design: Design, state: State, parsed: Parsed) -> Floats:
    """Return each row's response: 0 or 1 for a class or an event, a count, or a standardised number."""
    table = design.table
    if table.classes:
        return np.asarray(parsed[table.target] == table.classes.index(table.positive_class), np.float64)
    values = design.values_of(table.target, parsed)
    if table.family != "gaussian":
        return values.copy()
    fit = RegressionState(state)
    return (values - fit.target_centre) / fit.target_scale


def offset_of(design: Design, parsed: Parsed) -> Floats | float:
    """Return the logarithm of each row's exposure; 0 for a model without an exposure."""
    if design.table.exposure is None:
        return 0.0
    with np.errstate(divide="ignore", invalid="ignore"):
        return np.log(design.values_of(design.table.exposure, parsed))


def mean_of(family: Family, linear: Floats) -> Floats:
    """Apply the inverse link function, which converts linear predictors to means."""
    if family == "binomial":
        return np.asarray(np.exp(-np.logaddexp(0, -linear)))  # the logistic function, without overflow
    if family == "poisson":
        return np.exp(np.minimum(linear, LARGEST_LOG))
    return linear


def link_of(family: Family, mean: Floats) -> Floats:
    """Apply the link function, which converts means to linear predictors."""
    if family == "binomial":
        return np.log(mean / (1 - mean))
    if family == "poisson":
        return np.log(mean)
    return mean


def variance_of(family: Family, mean: Floats) -> Floats:
    """Return the variance function, which for a canonical link is also the derivative of the mean."""
    if family == "binomial":
        return mean * (1 - mean)
    if family == "poisson":
        return mean
    return np.ones_like(mean)


def log_likelihood(family: Family, response: Floats, linear: Floats) -> float:
    """Return the log-likelihood up to a constant; for "gaussian", −½ of the residual sum of squares."""
    if family == "binomial":
        return float((response * linear - np.logaddexp(0, linear)).sum())
    if family == "poisson":
        row_log_likelihoods = response * np.minimum(linear, LARGEST_LOG) - mean_of(family, linear)
        return float(row_log_likelihoods.sum())
    return -float(np.square(response - linear).sum()) / 2


def sum_goodness(family: Family, response: Floats, linear: Floats) -> Floats:
    """Return the log-likelihood, the deviance and Pearson's χ².

    For "gaussian", the first element is only −½ of the residual sum of squares. The full log-likelihood needs the
    residual variance of all sites, so `RegressionModel.goodness` computes it later.
    """
    mean = mean_of(family, linear)
    likelihood = log_likelihood(family, response, linear)
    variances = np.maximum(variance_of(family, mean), _MIN_VARIANCE)
    pearson = (np.square(response - mean) / variances).sum()
    # The deviance is twice the gap to a perfect (saturated) fit, whose `log_likelihood` is 0 except for counts.
    if family != "poisson":
        return np.array([likelihood, -2 * likelihood, pearson])
    # For a count y, `log_likelihood` is y·log(mean) − mean, without the constant −log(y!). The saturated fit has
    # mean = y. A count of 0 adds nothing to either of the sums below.
    counts, repeats = np.unique(response[response > 0], return_counts=True)
    capped_counts = (min(count, _LARGEST_COUNT) for count in counts.tolist())
    log_factorials = np.array([math.lgamma(count + 1) for count in capped_counts])
    log_factorial_sum = repeats @ log_factorials
    saturated_likelihood = repeats @ (counts * np.log(counts) - counts)
    return np.array([likelihood - log_factorial_sum, 2 * (saturated_likelihood - likelihood), pearson])
