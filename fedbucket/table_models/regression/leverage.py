"""The small-sample correction of an exact Poisson fit's robust standard errors: HC3 of MacKinnon and White (1985).

A fit bends towards each row by that row's *leverage* h, so residuals understate the errors, and a plain sandwich (HC0)
is too narrow. HC3 divides each residual by 1 − h, which approximates the residual of a fit without that row.
"""

import numpy as np

from fedbucket.protocol.settings import Table
from fedbucket.protocol.settings.tables.regression import LEVERAGE_VERSION
from fedbucket.table_models.regression import families
from fedbucket.table_models.regression.design import Design
from fedbucket.table_models.regression.state import ExactState
from fedbucket.tables.rows.columns import Parsed
from fedbucket.tables.rows.encoding import Floats

# Above this leverage, as in a level of up to four rows, a residual can be 0 whatever the counts' spread.
_HIGH_LEVERAGE = 0.22
_LARGEST_LEVERAGE = 0.99  # keeps the residual of a row that has a term to itself from being divided by 0


def corrects_leverage(table: Table) -> bool:
    """Return whether an exact fit of this table has HC3 errors."""
    section = table.regression
    has_sandwich_of_rows = section.robust and not table.person
    return table.family == "poisson" and has_sandwich_of_rows and section.version >= LEVERAGE_VERSION


def sum_corrected_meat(design: Design, fit: ExactState, parsed: Parsed, counts: Floats) -> Floats:
    """Return Σ score·scoreᵀ / (1 − h)² over the rows, shape (terms, terms).

    The leverages come from the previous round's information, which no longer changes once the fit has converged. A row
    with a high leverage counts with at least the variance that the dispersion of all rows implies.
    """
    matrix = design.matrix(fit.tensors, parsed)
    means = families.mean_of("poisson", matrix @ fit.coefficients + families.offset_of(design, parsed))
    leverages = means * np.sum((matrix @ fit.inverse_information) * matrix, axis=1)
    variances = np.square((counts - means) / (1 - np.clip(leverages, 0, _LARGEST_LEVERAGE)))

    _, _, pearson = fit.goodness
    dispersion = pearson / max(fit.counts.rows - len(design.terms), 1)
    floors = np.where(leverages > _HIGH_LEVERAGE, dispersion * means, 0.0)
    return np.asarray(matrix.T @ (np.maximum(variances, floors)[:, None] * matrix))
