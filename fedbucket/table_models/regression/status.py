"""The status codes in a regression's model file, and the tensors that all such files have."""

from enum import IntEnum

import numpy as np

from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.life_table import LifeTable
from fedbucket.tables.rows.encoding import Floats


class FitStatus(IntEnum):
    """The tensor `model.status`."""

    NOT_CONVERGED = 0  # also the status before the first fitting round
    CONVERGED = 1
    COLLINEAR = 2
    SEPARATED = 3
    TOO_FEW_ROWS = 4
    TOO_NOISY = 5
    INCOMPLETE = 6  # a private fit has estimates, but too few rounds have measured their standard errors so far
    UNSETTLED = 7  # a private fit had not converged in its last round


class Withheld(IntEnum):
    """Why a term of a converged fit has no interval. `GIVEN` means that it has one."""

    GIVEN = 0
    NO_INFORMATION = 1  # the noise hides the information on the term
    TOO_WIDE = 2  # the noise is too large for the term's rows and events
    DEPENDS_ON_WITHHELD = 3
    NOT_ESTIMABLE = 4  # an intercept is undetermined, because a site added nothing to the likelihood
    OUTLIERS = 5  # an input has values very far from the rest
    LONG_TAIL = 6  # the outcome may have a long tail that the noise hides
    INSEPARABLE = 7  # the term is collinear with the site effects or with other inputs
    SEPARATING = 8  # the coefficient grows without limit. This is derived when a model is read, and never stored


USABLE = (FitStatus.CONVERGED, FitStatus.TOO_NOISY, FitStatus.INCOMPLETE, FitStatus.UNSETTLED)
"""The statuses with estimates. Apart from `CONVERGED`, they belong to private fits whose intervals are withheld."""


def model_tensors(design: Design, is_noised: bool) -> dict[str, Floats]:
    """Return the initial values of the tensors that results and predictions read. `state.py` describes them."""
    terms = len(design.terms)
    survival = design.table.survival
    tensors = design.initial_state() | {
        "model.coefficients": np.zeros(terms),
        "model.covariance": np.zeros((terms, terms)),
        "model.flagged": np.zeros(terms),  # 1 marks a term that causes a status such as COLLINEAR
        "model.status": np.array([float(FitStatus.NOT_CONVERGED)]),
        "model.counts": np.zeros(4),  # the fields of `FitCounts`
        "model.fitted_rounds": np.zeros(1),
        "model.is_noised": np.array([float(is_noised)]),
    }
    if design.table.regression.version > 1:  # the model files of version 1 lack these tensors
        tensors["model.withheld"] = np.zeros(terms)
        tensors["model.goodness"] = np.zeros(3)  # the log-likelihood, the deviance and Pearson's χ²
    if survival is not None:
        tensors["model.log_hazards"] = np.zeros(len(survival.grid))
        tensors |= LifeTable(design.table).initial_state()
    return tensors
