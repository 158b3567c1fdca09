"""Fit and report a regression's site effects if the study has started without some members, its *outsiders*.

The settings give every member a site effect, and the sites sum over that design. The rows then leave one direction
undetermined for each outsider. The coordinator settles these by *pinning* terms to 0: each outsider's effect and, if
the reference is an outsider, that of the first site that takes part, which thus becomes the reference. The other terms
then mean what they would in a design without the outsiders, and results are read in that design.
"""

from collections.abc import Collection
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from fedbucket.learners.regression.design import Design
from fedbucket.learners.regression.model import RegressionModel
from fedbucket.learners.sums.per_site import drop_sites
from fedbucket.protocol.settings import Table
from fedbucket.tables.rows.encoding import Floats

_BY_TERM = ("model.coefficients", "model.covariance", "model.flagged", "model.withheld")  # every axis lists the terms


def find_pinned(design: Design, outsiders: Collection[str]) -> NDArray[np.bool_]:
    """Return a mask of the terms that are pinned to 0."""
    estimated = [site for site in design.sites if site not in outsiders][1:]
    is_pinned = [design.is_site_effect(term) and design.sites[term[0].level] not in estimated for term in design.terms]
    return np.array(is_pinned)


def make_pinning(design: Design, intercepts: int, outsiders: Collection[str]) -> Floats:
    """Return the matrix that pins a private fit's parameters, without changing a prediction at any other site.

    The parameters are the slopes of `Design.balanced_matrix`, followed by the intercepts.
    """
    identity = np.eye(len(design.terms) - 1 + intercepts)
    pinned_slopes = np.flatnonzero(find_pinned(design, outsiders)[1:])
    if not len(pinned_slopes):
        return identity
    shifts = [_shift_site(design, intercepts, site) for site in design.sites if site in outsiders]
    undetermined = np.column_stack(shifts)
    return np.asarray(identity - undetermined @ np.linalg.solve(undetermined[pinned_slopes], identity[pinned_slopes]))


def _shift_site(design: Design, intercepts: int, site: str) -> Floats:
    """Return the change of the parameters that adds 1 to one site's linear predictor, and 0 to the others'."""
    shifts = np.array([name == site for name in design.sites], np.float64)
    plain = np.zeros(len(design.terms))
    plain[design.is_intercept] = [shifts[0], *(shifts[1:] - shifts[0])]
    intercept, *slopes = np.linalg.solve(design.from_balanced(), plain)
    return np.append(slopes, np.full(intercepts, intercept))


def leave_out_effects(table: Table, outsiders: Collection[str]) -> Table:
    """Return the table without the outsiders' site effects."""
    sites = Design(table).sites
    remaining = tuple(site for site in sites if site not in outsiders)
    if remaining == sites:
        return table
    section = table.regression.model_copy(update={"site_effects": remaining})
    return Table.from_bytes(table.model_copy(update={table.model: section}).to_bytes(), "the model's schema")


def leave_out(model: RegressionModel, outsiders: Collection[str]) -> RegressionModel:
    """Return the model in the design without the outsiders."""
    if not outsiders:
        return model
    state = dict(drop_sites(model.state, outsiders))
    if "model.withheld" in state:
        # Some reasons follow from the private solver's tensors, which remain in the full design.
        state["model.withheld"] = np.array(model.withheld, np.float64)
        state.pop("late.information", None)
    is_kept = ~find_pinned(model.design, outsiders)
    for name, tensor in state.items():
        if name.endswith(_BY_TERM):
            state[name] = tensor[np.ix_(*[is_kept] * tensor.ndim)]
    return replace(model, table=leave_out_effects(model.table, outsiders), state=state)
