"""Each site's own estimate of the main input, from the exact fits that `PerSiteLearner` runs beside the pooled one."""

import math
from collections.abc import Iterator

from fedbucket.learners.prediction.coefficients import SiteEstimate
from fedbucket.learners.regression.model import RegressionModel
from fedbucket.learners.regression.status import Status, Withheld
from fedbucket.learners.sums.per_site import list_sites, read_sites

_SETTLED = 1e-3  # the last standardised step of a term whose estimate stands while another term diverges
_LARGEST_ERROR = 5.0  # of such a term. A larger one has lost its information with the separated rows


def estimate_by_site(model: RegressionModel) -> Iterator[SiteEstimate]:
    """Yield every site's estimate, or why it has none, for one term of the main input after the other."""
    design = model.design
    states = read_sites(model.state, list_sites(model.state))
    if design.main_input is None or not any(states.values()):
        return
    for factor in design.factors_of(design.main_input):
        index = design.terms.index((factor,))
        term = design.name_term((factor,))
        for site, state in states.items():
            if state is None:
                yield SiteEstimate(site=site, term=term, rows=None, problem="no answer")
                continue
            rows = round(state["model.counts"][0])
            problem = _find_problem(RegressionModel(model.table, state), index)
            if problem is not None:
                yield SiteEstimate(site=site, term=term, rows=rows, problem=problem)
                continue
            scale = float(state["design.target"][1] * design.to_own_units(state)[index, index])
            value = scale * float(state["model.coefficients"][index])
            error = scale * math.sqrt(state["model.covariance"][index, index])
            yield SiteEstimate(site=site, term=term, rows=rows, estimate=value, standard_error=error)


def _find_problem(own: RegressionModel, index: int) -> str | None:
    rows, events = own.state["model.counts"][:2]
    if not rows:
        return "no usable rows"
    if own.table.family != "gaussian" and not events:
        return "no events"
    if own.table.family == "binomial" and events == rows:
        return "only events"
    if own.withheld[index] != Withheld.GIVEN:
        return "constant or collinear"
    variance = own.state["model.covariance"][index, index]
    if own.status == Status.TOO_FEW_ROWS or not variance > 1e-20:
        return "too few rows"
    step = abs(own.state["model.coefficients"][index] - own.state["fit.accepted"][index])
    has_settled = step < _SETTLED and variance < _LARGEST_ERROR**2 and not own.state["model.flagged"][index]
    if own.status == Status.CONVERGED or has_settled:
        return None
    if own.status == Status.SEPARATED:
        return "separation"
    return "not converged"
