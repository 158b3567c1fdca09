"""Warn of a site effect so large that another unit or coding is a likelier cause than the site's patients."""

import math
from collections.abc import Iterator

import numpy as np

from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import Table
from fedbucket.table_models.regression.life_table import Z95
from fedbucket.table_models.regression.model import RegressionModel
from fedbucket.table_models.regression.status import Withheld
from fedbucket.wording import format_compact

_WITHOUT_ESTIMATE = (Withheld.NOT_ESTIMABLE, Withheld.INSEPARABLE, Withheld.SEPARATING)
_QUANTITIES = {"binomial": "odds", "poisson": "rate", None: "hazard"}  # by family
_EXTREME_RATE_RATIO = 10  # years for months multiply a rate by 12, and months for days by 30
_EXTREME_ODDS_RATIO = 30  # real sites differ more in their odds
_ORDINARY_RATIO = 3  # the ratio must significantly exceed this
_LARGEST_LOG = 700  # its exponential is still a finite float


def warn_of_extreme_sites(model: RegressionModel) -> Iterator[Notice]:
    """Yield a notice for each site whose odds, rate or hazard lies far from that of the median site."""
    table = model.table
    design = model.design
    if len(design.sites) < 2 or table.family not in _QUANTITIES or not model.has_estimates:
        return
    contrasts = {design.sites[0]: np.zeros(len(design.terms))}  # each site's effect, as weights of the coefficients
    for term, weights, code in zip(design.terms, np.eye(len(design.terms)), model.withheld, strict=True):
        if design.is_site_effect(term) and code not in _WITHOUT_ESTIMATE:
            contrasts[design.sites[term[0].level]] = weights
    fit = model.tensors
    ranked = sorted(contrasts, key=lambda site: contrasts[site] @ fit.coefficients)
    median_site = ranked[(len(ranked) - 1) // 2]

    extreme_ratio = _EXTREME_ODDS_RATIO if table.family == "binomial" else _EXTREME_RATE_RATIO
    for site, weights in contrasts.items():
        contrast = weights - contrasts[median_site]
        log_ratio = float(contrast @ fit.coefficients)
        margin = Z95 * math.sqrt(max(float(contrast @ fit.covariance @ contrast), 0.0))
        if abs(log_ratio) >= max(math.log(extreme_ratio), math.log(_ORDINARY_RATIO) + margin):
            yield _describe_site(table, site, median_site, log_ratio)


def _describe_site(table: Table, site: str, median_site: str, log_ratio: float) -> Notice:
    ratio = float(f"{math.exp(min(log_ratio, _LARGEST_LOG)):.2g}")
    time = table.survival.time if table.survival else table.exposure
    unit = f"the unit of {time!r} and " if time else ""
    return Notice(
        "doubtful-column",
        f"The site {site} has about {format_compact(ratio)} times the {_QUANTITIES[table.family]} of {median_site}.",
        "Such a difference often comes from another unit or coding, which would distort the results.",
        f"Ask both sites to check {unit}the coding of {table.target!r}.",
    )
