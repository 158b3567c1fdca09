"""Fit and report a regression's site effects if the study has started without some members, its *outsiders*.

The settings give every member a site effect, and the sites sum over that design. The rows then leave one direction
undetermined for each outsider. The coordinator settles these by *pinning* terms to 0: each outsider's effect and, if
the reference is an outsider, that of the largest other site, which thus becomes the reference. The other terms
then mean what they would in a design without the outsiders, and results are read in that design.
"""

from dataclasses import replace
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.settings import Table
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.model import RegressionModel
from fedbucket.table_models.sums.per_site import drop_sites
from fedbucket.tables.rows.encoding import Floats

# Every axis of these tensors lists the terms.
_BY_TERM = ("model.coefficients", "model.covariance", "model.flagged", "model.withheld", "fit.accepted")


class Outsiders(NamedTuple):
    """The members that a study has started without, and the largest of the others."""

    sites: tuple[str, ...] = ()
    largest_other: str | None = None

    def list_remaining(self, design: Design) -> tuple[str, ...]:
        """Return the sites with an intercept of their own, the reference first."""
        remaining = [site for site in design.sites if site not in self.sites]
        if remaining and design.sites[0] in self.sites:
            remaining.sort(key=lambda site: site != self.largest_other)
        return tuple(remaining)


NO_OUTSIDERS = Outsiders()


def find_pinned(design: Design, outsiders: Outsiders) -> NDArray[np.bool_]:
    """Return a mask of the terms that are pinned to 0."""
    estimated = outsiders.list_remaining(design)[1:]
    is_pinned = [design.is_site_effect(term) and design.sites[term[0].level] not in estimated for term in design.terms]
    return np.array(is_pinned)


def make_pinning(design: Design, intercepts: int, outsiders: Outsiders) -> Floats:
    """Return the matrix that pins a private fit's parameters, without changing a prediction at any other site.

    The parameters are the slopes of `Design.balanced_matrix`, followed by the intercepts.
    """
    identity = np.eye(len(design.terms) - 1 + intercepts)
    pinned_slopes = np.flatnonzero(find_pinned(design, outsiders)[1:])
    if not len(pinned_slopes):
        return identity
    shifts = [_shift_site(design, intercepts, site) for site in design.sites if site in outsiders.sites]
    undetermined = np.column_stack(shifts)
    return np.asarray(identity - undetermined @ np.linalg.solve(undetermined[pinned_slopes], identity[pinned_slopes]))


def _shift_site(design: Design, intercepts: int, site: str) -> Floats:
    """Return the change of the parameters that adds 1 to one site's linear predictor, and 0 to the others'."""
    shifts = np.array([name == site for name in design.sites], np.float64)
    plain = np.zeros(len(design.terms))
    plain[design.is_intercept] = [shifts[0], *(shifts[1:] - shifts[0])]
    intercept, *slopes = np.linalg.solve(design.from_balanced(), plain)
    return np.append(slopes, np.full(intercepts, intercept))


def leave_out_effects(table: Table, outsiders: Outsiders) -> Table:
    """Return the table without the outsiders' site effects."""
    design = Design(table)
    remaining = outsiders.list_remaining(design)
    if remaining == design.sites:
        return table
    section = table.regression.model_copy(update={"site_effects": remaining})
    return Table.from_bytes(table.model_copy(update={table.model: section}).to_bytes(), "the model's schema")


def leave_out(model: RegressionModel, outsiders: Outsiders) -> RegressionModel:
    """Return the model in the design without the outsiders."""
    if not outsiders.sites:
        return model
    state = dict(drop_sites(model.state, outsiders.sites))
    if "model.withheld" in state:
        # Some reasons follow from the private solver's tensors, which remain in the full design.
        state["model.withheld"] = np.array(model.withheld, np.float64)
        state.pop("late.information", None)
    is_kept = ~find_pinned(model.design, outsiders)
    for name, tensor in state.items():
        if name.endswith(_BY_TERM):
            state[name] = tensor[np.ix_(*[is_kept] * tensor.ndim)]
    return replace(model, table=leave_out_effects(model.table, outsiders), state=state)
