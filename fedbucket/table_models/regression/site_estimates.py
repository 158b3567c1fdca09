"""Each site's own estimate of the effect of the *main input*, a regression's input of primary interest.

The estimates come from the fits without noise that `PerSiteLearner` runs for each site, beside the fit of all sites.
"""

import math
from collections.abc import Collection, Iterator

from fedbucket.table_models.regression.coefficients import SiteEstimate
from fedbucket.table_models.regression.model import RegressionModel
from fedbucket.table_models.regression.state import ExactState
from fedbucket.table_models.regression.status import FitStatus, Withheld
from fedbucket.table_models.sums.per_site import list_sites, read_sites

_MIN_VARIANCE = 1e-20  # a smaller variance of a coefficient counts as 0


def estimate_by_site(model: RegressionModel, misread_terms: Collection[str] = ()) -> Iterator[SiteEstimate]:
    """Yield a `SiteEstimate` for each site and each term of the main input. A missing estimate has a `problem`."""
    design = model.design
    states = read_sites(model.state, list_sites(model.state))  # a site that missed the last round maps to None
    if design.main_input is None or not any(states.values()):
        return
    for factor in design.factors_of(design.main_input):
        # A term is a tuple of factors that are multiplied. `(factor,)` is the main effect, without any interaction.
        index = design.terms.index((factor,))
        term = design.name_term((factor,))
        for site, state in states.items():
            if state is None:
                yield SiteEstimate(site=site, term=term, rows=None, problem="no answer")
                continue
            fit = ExactState(state)
            rows = round(fit.counts.rows)
            problem = (
                "units differ" if term in misread_terms else _find_problem(RegressionModel(model.table, state), index)
            )
            if problem is not None:
                yield SiteEstimate(site=site, term=term, rows=rows, problem=problem)
                continue
            # Convert from standardised units to those of the input and the target.
            scale = float(fit.target_scale * design.to_own_units(state)[index, index])
            value = scale * float(fit.coefficients[index])
            standard_error = scale * math.sqrt(fit.covariance[index, index])
            yield SiteEstimate(site=site, term=term, rows=rows, estimate=value, standard_error=standard_error)


def _find_problem(site_model: RegressionModel, index: int) -> str | None:
    """Return why a site has no estimate of the term `index`, or None if it has one."""
    fit = ExactState(site_model.state)
    rows = fit.counts.rows
    events = fit.counts.responses  # the sum of the target, which counts events unless the family is Gaussian
    if not rows:
        return "no usable rows"
    if site_model.table.family != "gaussian" and not events:
        return "no events"
    if site_model.table.family == "binomial" and events == rows:
        return "only events"
    if site_model.withheld[index] == Withheld.SEPARATING:
        return "separation"
    has_interval = site_model.withheld[index] == Withheld.GIVEN  # any other value is a reason to withhold it
    if not has_interval:
        return "constant or collinear"

    variance = fit.covariance[index, index]
    has_variance = variance > _MIN_VARIANCE
    if site_model.status == FitStatus.TOO_FEW_ROWS or not has_variance:
        return "too few rows"
    if site_model.status == FitStatus.CONVERGED or site_model.is_settled[index]:
        return None
    return "not converged"
