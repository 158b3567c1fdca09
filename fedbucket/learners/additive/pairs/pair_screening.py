"""The parent's choice of pairs: those whose gradient promises most, beyond what sampling and noise would give."""

import math

import numpy as np

from fedbucket.learners.additive.pairs.pair_basis import SCREENED, count_features, decompose
from fedbucket.learners.additive.pairs.pair_sums import CLIPPING, STATISTICS, PairSums
from fedbucket.learners.sums.learner import State, Total
from fedbucket.tables.rows.encoding import Floats

_CANDIDATES = 24  # pairs that a further screening round measures again
_TYPICAL_WEIGHT = {True: 0.3, False: 0.15}  # of a feature that matters: in log-odds, or in the target's deviation
_DOUBT = 2.0  # standard deviations that are subtracted from each promise
_PAIRED_CURVE, _ANY_CURVE = 0.12, 0.1  # the squared scale of a column's own features: by its pairs, and of all columns


def choose_pairs(sums: PairSums, state: State, total: Total, has_classes: bool) -> State:
    """Return the remaining candidates, the best pairs with the scales of their features, and the two statistics."""
    total = total.extrapolated
    squares, slopes = np.maximum(total.values[-2:], max(2 * total.noise_sd, 1e-9)) / math.sqrt(STATISTICS / 2)
    slope = slopes / (2.0 if has_classes else CLIPPING * float(state["fit.threshold"][0]))
    promises, deviations = _estimate_promises(sums, state, total, (squares, slope), _TYPICAL_WEIGHT[has_classes])
    pairs = np.argwhere(np.triu(state["pairs.candidates"] > 0, 1))
    assured = (promises - _DOUBT * deviations)[tuple(pairs.T)]
    # Copies of a column give equal promises, whose order must not depend on a machine's last digits.
    order = np.argsort(-assured.astype(np.float32), kind="stable")
    candidates = np.zeros_like(promises)
    candidates[tuple(pairs[order[:_CANDIDATES]].T)] = 1.0
    chosen = pairs[order[: sums.pairs]]
    shares = np.maximum(assured[order[: sums.pairs]], 0.0)
    trust = shares.sum() / max(shares.sum() + deviations[tuple(chosen.T)].sum(), 1e-100)
    shares *= trust / max(shares.sum(), 1e-100)
    by_column = np.bincount(chosen.ravel(), np.repeat(shares, 2), len(sums.terms))
    return {
        "pairs.candidates": candidates,
        "model.pair_columns": chosen.astype(np.float64),
        "pairs.scales": np.sqrt(shares),
        "pairs.curve_scales": np.sqrt(_PAIRED_CURVE * by_column + _ANY_CURVE / len(sums.terms)),
        "pairs.statistics": np.array([squares, slope]),
    }


def _estimate_promises(
    sums: PairSums, state: State, total: Total, statistics: tuple[float, float], typical_weight: float
) -> tuple[Floats, Floats]:
    """Return the loss that each pair would remove, and its standard deviation by chance, shape (inputs, inputs).

    The curvature is that of independent columns. Each direction counts as far as a typical weight would show in it.
    """
    variances = np.zeros(len(sums.owners))
    rotation = np.zeros(sums.is_screened.shape)
    for index, term in enumerate(sums.terms):
        own = sums.owners == index
        basis = state["pairs.screening_basis"][:, : count_features(term, SCREENED)]
        variances[own], rotation[np.ix_(own, own)] = decompose(term, basis, state["model.mass"])
    gradient = np.zeros(sums.is_screened.shape)
    gradient[sums.is_screened] = total.values[:-2]
    gradient = rotation.T @ gradient @ rotation
    products = np.outer(variances, variances) * state["pairs.candidates"][np.ix_(sums.owners, sums.owners)]
    unit = math.sqrt((1 - STATISTICS) / max(products.sum(), 1e-12))
    squares, slope = statistics
    curvature = unit * slope * products
    chance = unit**2 * squares * (products + 1e-6) + total.noise_sd**2
    worth = typical_weight**2 * curvature / ((typical_weight * curvature) ** 2 + chance)
    members = np.eye(len(sums.terms))[sums.owners]
    promises = members.T @ (worth * (gradient**2 - chance)) @ members
    return promises, np.sqrt(2 * members.T @ (worth * chance) ** 2 @ members)
