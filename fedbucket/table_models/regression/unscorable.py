"""Find the rows for which a fitted regression has no prediction, because it lacks a coefficient that they need.

The design matrix gives such a row the reference level, or the reference site, which would be a wrong prediction.
"""

from collections.abc import Iterator

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.settings import Category
from fedbucket.table_models.regression.design import Term, count_parsed_rows
from fedbucket.table_models.regression.model import RegressionModel
from fedbucket.table_models.regression.status import Withheld
from fedbucket.tables.rows.columns import Parsed


def find_unscorable(model: RegressionModel, parsed: Parsed) -> Iterator[tuple[str, NDArray[np.bool_]]]:
    """Yield each kind of row that cannot be scored, as a description and a mask."""
    design = model.design
    for name, column in design.inputs.items():
        if isinstance(column, Category):
            is_fitted = np.isin(parsed[name], model.table.included_levels(name))
            yield f"a row that lacks {name!r}, which the model needs as one of its categories", ~is_fitted
    for term in _list_unfitted_terms(model):
        if term and not design.is_site_effect(term):
            is_in_term = np.all([parsed[factor.column] == factor.level for factor in term], axis=0)
            yield f"a row with {design.name_term(term)!r}, which has no estimate", is_in_term
    every_row = np.ones(count_parsed_rows(parsed), np.bool_)
    if needs_site(model):
        yield "a row of an unknown site, from which an input cannot be separated", every_row
    if _lacks_intercept(model):
        yield f"a row of {model.site}, which has no intercept, because it had no events or only events", every_row


def needs_site(model: RegressionModel) -> bool:
    """Return whether an exact fit has only the sum of a site's effect and an input's, and no site is chosen."""
    if model.is_noised or model.site is not None:  # a private fit's prior divides that sum between the two
        return False
    unfitted = _list_unfitted_terms(model)
    reasons = zip(model.design.terms, model.withheld, strict=True)
    tied = [term for term, reason in reasons if term and reason == Withheld.INSEPARABLE and term not in unfitted]
    is_site_effect = [model.design.is_site_effect(term) for term in tied]
    return any(is_site_effect) and not all(is_site_effect)


def _list_unfitted_terms(model: RegressionModel) -> list[Term]:
    """Return the indicators that no row of an exact fit has informed. Their coefficients have stayed at 0."""
    if model.is_noised:
        return []
    is_withheld = np.array(model.withheld) != Withheld.GIVEN
    is_unfitted = is_withheld & np.isclose(model.tensors.coefficients, 0, atol=1e-12) & ~model.design.has_number
    return [term for term, flag in zip(model.design.terms, is_unfitted, strict=True) if flag]


def _lacks_intercept(model: RegressionModel) -> bool:
    """Return whether the chosen site has added nothing to the fit."""
    sites = model.design.sites
    if model.site not in sites:
        return False
    if model.site == sites[0]:
        return model.withheld[0] == Withheld.NOT_ESTIMABLE
    site_terms = filter(model.design.is_site_effect, _list_unfitted_terms(model))
    return any(sites[term[0].level] == model.site for term in site_terms)
