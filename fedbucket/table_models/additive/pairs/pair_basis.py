"""The features of interactions. A pair's features are all products of one feature from each of its two columns.

A column's features are stored at its *nodes*: the knots of a numeric column or the levels of a category, plus a last
node for missing or unlisted values. `mass` is the estimated number of rows at each node.
"""

import math
from typing import NamedTuple

import numpy as np

from fedbucket.protocol.settings import Category
from fedbucket.table_models.additive.basis import rank_knots
from fedbucket.table_models.additive.nodes import KNOTS, Term
from fedbucket.table_models.additive.state import AdditiveState
from fedbucket.table_models.sums.learner import State
from fedbucket.tables.rows.encoding import Floats

WIDTH = 16  # the maximum number of features per column. A category has one for each of its most frequent levels
MAX_PAIRS = 12
# The sum of the cosines' squared amplitudes. It gives a numeric column's features about the norm of a category's.
_SQUARED_NORM = 1.4


class Waves(NamedTuple):
    """The cosine features of a numeric column: cos(π·j·rank), where a value's rank is roughly its quantile.

    Attributes:
        number: how many cosines the column gets.
        decay: cosine j has an amplitude proportional to j^(−decay).
    """

    number: int
    decay: float


SCREENED = Waves(number=4, decay=0.5)  # for screening, which chooses the pairs
FITTED = Waves(number=WIDTH, decay=0.7)  # for fitting the chosen pairs


def count_pairs(inputs: int) -> int:
    """Return the number of pairs in a model with `inputs` input columns."""
    return min(MAX_PAIRS, math.comb(inputs, 2))


def count_features(term: Term, cosines: Waves) -> int:
    """Return how many of a column's `WIDTH` features can differ from 0."""
    if isinstance(term.column, Category):
        return min(term.size, WIDTH)
    return cosines.number


def build_basis(terms: list[Term], state: State, cosines: Waves) -> Floats:
    """Return the centred features at the inputs' nodes, shape (nodes, WIDTH). They are 0 for a missing number."""
    basis = np.zeros((terms[-1].nodes.stop, WIDTH))
    marginals = AdditiveState(state)
    frequencies = np.arange(1.0, cosines.number + 1)
    amplitudes = frequencies**-cosines.decay
    amplitudes *= math.sqrt(_SQUARED_NORM / (amplitudes @ amplitudes))
    for term, learned_range in zip(terms, marginals.ranges, strict=False):  # the extra last range is the target's
        if term.is_offset:  # an exposure, such as the time under observation, takes part in no interaction
            continue
        shares = term.shares(marginals.mass)  # each node's share of the estimated rows
        if isinstance(term.column, Category):
            # Round, so that floating-point differences between machines cannot reorder equally frequent levels.
            frequent_levels = np.argsort(-shares.round(9), kind="stable")[:WIDTH]
            indicators = np.arange(term.size)[:, None] == frequent_levels  # shape (nodes, frequent levels)
            matrix = indicators.astype(np.float64)
        else:
            present_share = max(shares[:KNOTS].sum(), 1e-12)  # above 0 even if every value is missing
            shares = shares[:KNOTS] / present_share  # drop the node for missing values, and renormalise
            knots = np.clip(term.knots(marginals.knots), *learned_range)
            ranks = rank_knots(knots, shares)
            matrix = amplitudes * np.cos(np.pi * frequencies * ranks[:, None])
        used_nodes, used_features = matrix.shape
        means = shares @ matrix
        basis[term.nodes][:used_nodes, :used_features] = matrix - means
    return basis


def decompose(term: Term, basis: Floats, mass: Floats) -> tuple[Floats, Floats]:
    """Return the eigenvalues of the covariance of a column's features, and the eigenvectors as columns.

    Eigenvectors are not unique, so no value that is stored in a global model may depend on their signs or order.
    """
    matrix = basis[term.nodes]  # shape (the column's nodes, features)
    covariance = matrix.T @ (term.shares(mass)[:, None] * matrix)
    variances, directions = np.linalg.eigh(covariance)
    return np.maximum(variances, 0.0), np.asarray(directions, np.float64)  # rounding can give a variance below 0
