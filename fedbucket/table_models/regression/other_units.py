"""Find the columns that some sites seem to have in another unit, from a regression's released figures alone.

A deployed site never refuses a study for its values, so only the result can stop such an input from giving a wrong
slope. With site effects, the information matrix holds each site's mean of each input, and a linear model's coefficients
then give that of the outcome. Without them, an exact fit still has each input's overall mean, which is compared with
the study's typical size.
"""

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.table_models.regression.design import Design, Factor
from fedbucket.table_models.regression.model import RegressionModel
from fedbucket.table_models.regression.private_fit.state import ClippedState
from fedbucket.table_models.regression.status import Withheld
from fedbucket.table_models.sums.units import has_unit
from fedbucket.tables.checks.typical_sizes import OTHER_UNIT_FACTOR
from fedbucket.tables.rows.encoding import Floats

# A mean near 0 is eightfold below any other, so the larger mean must also be this many within-site standard deviations.
_MIN_SPREADS = 2
_MIN_NOISE_SDS = 5  # a site's mean is used if the larger mean is this many standard deviations of its noise
_ROUNDING = 1e-9  # an exact mean of 0 is read with about this error, relative to the other sites' means
_NOISE_TOLERANCE = 3  # in standard deviations
# A long tail also lifts the overall mean above the typical size, but by less, or with a larger relative spread.
_OVERALL_FACTOR = 20
_CHANCE_SDS = 3.5  # the correlation of two unrelated inputs has the standard deviation 1 / √rows
_NOISY_CORRELATION = 0.3  # noise and clipping correlate the estimates of unrelated inputs almost this much
_MAX_RELATIVE_SPREAD = 4.5  # another unit at one site of twenty gives about √19


class _SiteMeans(NamedTuple):
    """An input's mean at each site, the standard deviation of its noise, and the input's spread within sites."""

    means: Floats
    noise_sds: Floats
    spread: float


def find_other_units(model: RegressionModel) -> list[str]:
    """Return the numeric columns whose sizes differ eightfold between sites, unless the study confirms their unit."""
    design = model.design
    if model.is_noised:
        has_site_means = len(design.sites) > 1 and "late.information" in model.state
    else:  # the covariance of a fit with an inseparable term does not determine them
        has_site_means = len(design.sites) > 1 and Withheld.INSEPARABLE not in model.withheld

    names = []
    for name, factor in _list_measurements(design):
        position = list(design.numbers).index(name)
        centre = float(model.tensors.centres[position])
        scale = float(model.tensors.scales[position])
        typical = design.table.typical_sizes.get(name, np.inf)
        if has_site_means:
            means, noise_sds, spread = _read_means(model, design.terms.index((factor,)))
            differs = _has_two_sizes(_SiteMeans(centre + scale * means, scale * noise_sds, scale * spread), typical)
        else:
            is_far = abs(centre) >= _OVERALL_FACTOR * typical
            differs = not model.is_noised and is_far and scale <= _MAX_RELATIVE_SPREAD * abs(centre)
        if differs:
            names.append(name)

    target = design.table.target
    if has_site_means and design.table.family == "gaussian" and has_unit(target, design.table):
        typical = design.table.typical_sizes.get(target, np.inf)
        if _has_two_sizes(_predict_site_means(model), typical):
            names.insert(0, target)
    return names


def find_related_terms(model: RegressionModel, covariance: Floats, is_misread: NDArray[np.bool_]) -> NDArray[np.bool_]:
    """Return a mask of the terms that are correlated with a misread one by more than chance, or than noise can hide."""
    variances = np.diag(covariance)
    with np.errstate(all="ignore"):
        correlations = np.abs(covariance[:, is_misread]) / np.sqrt(np.outer(variances, variances[is_misread]))
    counts = model.tensors.counts
    has_events = model.table.survival is not None
    limit = _CHANCE_SDS / max(float(counts.responses if has_events else counts.rows), 1) ** 0.5
    if model.is_noised:
        limit = max(limit, _NOISY_CORRELATION)
    is_related: NDArray[np.bool_] = (correlations > limit).any(axis=1)
    return is_related


def _list_measurements(design: Design) -> Iterator[tuple[str, Factor]]:
    """Yield the inputs that have a unit. Site effects absorb a logarithm's unit."""
    for name in design.inputs:
        if has_unit(name, design.table):
            yield name, design.factors_of(name)[0]


def _has_two_sizes(sites: _SiteMeans, typical: float) -> bool:
    """Return whether the sites fall into two groups whose means have one sign, and differ eightfold."""
    is_known = np.isfinite(sites.means) & np.isfinite(sites.noise_sds)
    largest = np.abs(sites.means[is_known]).max(initial=0.0)
    is_known &= np.abs(sites.means) + sites.noise_sds > _ROUNDING * largest  # a site with only zeros has no unit
    means = sites.means[is_known]
    noise_sds = sites.noise_sds[is_known]
    for size in means[np.abs(means) > _MIN_NOISE_SDS * noise_sds]:  # try each as the smallest of the larger group
        is_precise = _MIN_NOISE_SDS * noise_sds < abs(size)
        shares = means[is_precise] / size
        margins = _NOISE_TOLERANCE * noise_sds[is_precise] / abs(size)
        is_smaller = shares < 1
        if not is_smaller.any():
            continue
        shares = shares[is_smaller]
        margins = margins[is_smaller]
        are_small = np.all((shares > -margins) & (shares <= 1 / OTHER_UNIT_FACTOR + margins))
        # Noise may explain one site's share, but not that of the whole group.
        pooled_margin = np.linalg.norm(margins) / len(margins) / _NOISE_TOLERANCE
        is_small_together = shares.mean() <= 1 / OTHER_UNIT_FACTOR + pooled_margin
        stands_out = abs(size) >= min(_MIN_SPREADS * sites.spread, OTHER_UNIT_FACTOR * typical)
        if are_small and is_small_together and stands_out:
            return True
    return False


def _select_sites(design: Design) -> Floats:
    """Return each site's intercept as a combination of the terms, shape (sites, terms)."""
    selection = np.eye(len(design.terms))[design.is_intercept]
    selection[:, 0] = 1.0
    return selection


def _predict_site_means(model: RegressionModel) -> _SiteMeans:
    """Return a linear model's mean prediction at each site, which is that site's mean outcome."""
    fit = model.tensors
    site_terms = _select_sites(model.design)  # shape (sites, terms)
    for term in np.flatnonzero(~model.design.is_intercept):
        site_terms[:, term] = _read_means(model, int(term)).means
    means = fit.target_centre + fit.target_scale * site_terms @ fit.coefficients
    variances = np.einsum("ij,jk,ik->i", site_terms, fit.covariance, site_terms)
    errors = fit.target_scale * np.sqrt(np.maximum(variances, 0))
    # A mean of n rows has the variance spread² / n, and the sites' n add up to all rows. Noise overstates this spread.
    with np.errstate(all="ignore"):
        spread = np.sqrt(max(fit.counts.rows, 1) / np.nansum(1 / np.square(errors)))
    return _SiteMeans(means, errors, float(spread))


def _read_means(model: RegressionModel, term: int) -> _SiteMeans:
    with np.errstate(all="ignore"):  # a site without rows has no mean
        return _read_noisy_means(model, term) if model.is_noised else _read_exact_means(model, term)


def _read_exact_means(model: RegressionModel, term: int) -> _SiteMeans:
    """Return a standardised term's means from the covariance.

    The error of a site's intercept is minus its means times the slopes' errors, plus an independent error. The inverse
    of that error's variance is the site's share of the information.
    """
    covariance = model.tensors.covariance
    is_slope = ~model.design.is_intercept
    sites = _select_sites(model.design)
    within_sites = np.linalg.pinv(covariance[np.ix_(is_slope, is_slope)], hermitian=True)
    cross = sites @ covariance[:, is_slope]
    means = -cross @ within_sites
    own_variances = np.diag(sites @ covariance @ sites.T) + (means * cross).sum(axis=1)
    slope = int(is_slope[:term].sum())
    spread = np.sqrt(within_sites[slope, slope] / (1 / own_variances).sum())
    return _SiteMeans(means[:, slope], np.zeros(len(sites)), float(spread))


def _read_noisy_means(model: RegressionModel, term: int) -> _SiteMeans:
    """Return a standardised term's means from the information that the late rounds of a private fit have measured."""
    design = model.design
    fit = ClippedState(model.state)
    unwhitening = np.linalg.pinv(fit.whitening)
    slope_count = len(design.terms) - 1  # the parameters are the slopes, and then an intercept per piece
    balanced = np.vstack([unwhitening[slope_count:].sum(axis=0), unwhitening[:slope_count]])
    terms = np.linalg.solve(design.from_balanced().T, balanced)  # each term as a combination of whitened ones
    indicators = terms[design.is_intercept]
    indicators[0] -= indicators[1:].sum(axis=0)  # the reference site has the rows of no other site

    weights = indicators @ fit.late_information @ terms[0]
    means = indicators @ fit.late_information @ terms[term] / weights
    entry_noise_sd = fit.caps.information * np.sqrt(fit.tally.noise_variance)
    lengths = np.linalg.norm(indicators, axis=1) * np.linalg.norm(terms[term])
    noise_sds = np.where(weights > 0, entry_noise_sd * lengths / weights, np.inf)

    is_used = noise_sds < 1  # a tiny site's noise would swamp the others
    between_sites = weights[is_used] @ np.square(means[is_used])
    squares = terms[term] @ fit.late_information @ terms[term] - between_sites
    return _SiteMeans(means, noise_sds, float(np.sqrt(max(squares, 0) / weights.sum())))
