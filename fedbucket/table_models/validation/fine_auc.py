"""Compute the AUC of two classes in a validation study without differential privacy.

Sites send histograms of the predicted risks. Rows in one bin count as ties, so the bins must be fine enough to separate
risks that are near 0 or 1, or close together.
"""

import math

import numpy as np
from numpy.typing import NDArray

from fedbucket.learners.evaluation.figures import TOO_FEW
from fedbucket.learners.evaluation.risk_bins import expit
from fedbucket.learners.results.intervals import estimate_from_sd
from fedbucket.table_models.validation.outcomes import Figure
from fedbucket.tables.rows.encoding import Floats

_MAX_LOG_ODDS = 37  # beyond this, float64 cannot distinguish a risk from 1
_FIXED_EDGES = expit(np.linspace(-_MAX_LOG_ODDS, _MAX_LOG_ODDS, 3701))  # in steps of 0.02 in the log-odds
_NUM_EXTRA_EDGES = 4096  # these are placed where the study's first round found the risks
_NUM_BINS = len(_FIXED_EDGES) + _NUM_EXTRA_EDGES + 1
SIZE = 2 * _NUM_BINS  # one histogram for each outcome


def count_fine_risk_bins(located: Floats, risks: Floats, outcomes: NDArray[np.intp], weights: Floats) -> Floats:
    """Return the histograms of the risks for outcome 0 and outcome 1, concatenated to shape (SIZE,).

    The bins combine the fixed edges with a subdivision of `located`, the edges that the study's first round has placed.
    """
    located = np.unique(np.clip(located, 0, 1))
    # Interpolate by index, so that every interval of `located` gets about equally many edges, however narrow it is.
    fractional_indices = np.linspace(0, len(located) - 1, _NUM_EXTRA_EDGES)
    subdivision = np.interp(fractional_indices, np.arange(len(located)), located)
    edges = np.sort(np.append(_FIXED_EDGES, subdivision))
    bins = np.searchsorted(edges, risks, "right")
    flat_indices = bins + outcomes * _NUM_BINS  # outcome 1 fills the second half
    return np.bincount(flat_indices, weights, minlength=SIZE).astype(np.float64)


def estimate_auc(histograms: Floats) -> Figure:
    """Return the AUC with the variance of DeLong, DeLong and Clarke-Pearson (1988), or why it is withheld.

    That variance is 0 under perfect separation, so it is increased to allow for one row on the wrong side. Such a row
    changes the AUC by up to 1 / (rows of the rarer outcome), which is taken as two standard deviations.
    """
    counts = np.maximum(histograms.reshape(2, -1), 0)
    others, events = counts  # the histograms of outcome 0 and of outcome 1
    other_rows, event_rows = counts.sum(axis=1)
    rarer_rows = min(other_rows, event_rows)
    if rarer_rows < 0.5:  # one of the outcomes has no rows
        return TOO_FEW

    # DeLong's placement values of each bin. Ties count as one half.
    others_below = (np.cumsum(others) - others / 2) / other_rows
    events_above = 1 - (np.cumsum(events) - events / 2) / event_rows
    auc = float(events @ others_below / event_rows)
    variance = events @ np.square(others_below - auc) / event_rows**2
    variance += others @ np.square(events_above - auc) / other_rows**2
    misranked_row_sd = 0.5 / rarer_rows
    return estimate_from_sd(auc, math.sqrt(variance + misranked_row_sd**2)).within(0, 1)
