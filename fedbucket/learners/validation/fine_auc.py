"""The AUC of two classes without noise, from bins fine enough for predictions near 0 or 1, or close together."""

import math

import numpy as np
from numpy.typing import NDArray

from fedbucket.learners.evaluation.figures import TOO_FEW
from fedbucket.learners.evaluation.risk_bins import expit
from fedbucket.learners.results.intervals import around
from fedbucket.learners.validation.outcomes import Figure
from fedbucket.tables.rows.encoding import Floats

_FIXED_EDGES = expit(np.linspace(-37, 37, 3701))  # as far as float64 tells a risk from 1
_LOCATED_EDGES = 4096
SIZE = 2 * (len(_FIXED_EDGES) + _LOCATED_EDGES + 1)


def count_finely(located: Floats, risks: Floats, outcomes: NDArray[np.intp], weights: Floats) -> Floats:
    """Return the histograms of both outcomes, on the fixed edges and a subdivision of the located ones."""
    located = np.unique(np.clip(located, 0, 1))
    between = np.interp(np.linspace(0, len(located) - 1, _LOCATED_EDGES), np.arange(len(located)), located)
    places = np.searchsorted(np.sort(np.append(_FIXED_EDGES, between)), risks, "right")
    return np.bincount(places + outcomes * (SIZE // 2), weights, SIZE).astype(np.float64)


def estimate_auc(histograms: Floats) -> Figure:
    """Return the AUC with the variance of DeLong, DeLong and Clarke-Pearson (1988), and one row's worth more."""
    counts = np.maximum(histograms.reshape(2, -1), 0)
    others, events = counts
    sizes = counts.sum(axis=1)
    if sizes.min() < 0.5:
        return TOO_FEW
    below = (np.cumsum(others) - others / 2) / sizes[0]
    above = 1 - (np.cumsum(events) - events / 2) / sizes[1]
    auc = float(events @ below / sizes[1])
    variance = events @ np.square(below - auc) / sizes[1] ** 2 + others @ np.square(above - auc) / sizes[0] ** 2
    return around(auc, math.sqrt(variance + (0.5 / sizes.min()) ** 2)).within(0, 1)
