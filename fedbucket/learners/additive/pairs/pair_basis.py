"""The features of interactions. A pair's features are all products of one feature from each of its two columns."""

import math
from typing import NamedTuple

import numpy as np

from fedbucket.learners.additive.basis import rank_knots
from fedbucket.learners.additive.nodes import KNOTS, Term
from fedbucket.learners.additive.state import AdditiveState
from fedbucket.learners.sums.learner import State
from fedbucket.protocol.settings import Category
from fedbucket.tables.rows.encoding import Floats

WIDTH = 16  # the most features of a column. A category has one for each of its most frequent levels
MAX_PAIRS = 12
_SQUARED_NORM = 1.4  # scales a number's cosines to about the length of a category's features


class Waves(NamedTuple):
    """The cosine features of a numeric column's rank.

    Attributes:
        number: how many cosines the column gets.
        decay: cosine j has an amplitude proportional to j^(−decay).
    """

    number: int
    decay: float


SCREENED = Waves(4, 0.5)
FITTED = Waves(WIDTH, 0.7)


def count_pairs(inputs: int) -> int:
    """Return the number of pairs in a model with `inputs` input columns."""
    return min(MAX_PAIRS, math.comb(inputs, 2))


def count_features(term: Term, waves: Waves) -> int:
    """Return how many of a column's `WIDTH` features can differ from 0."""
    if isinstance(term.column, Category):
        return min(term.size, WIDTH)
    return waves.number


def build_basis(terms: list[Term], state: State, waves: Waves) -> Floats:
    """Return the centred features at the inputs' nodes, shape (nodes, WIDTH). A missing number counts as average."""
    basis = np.zeros((terms[-1].nodes.stop, WIDTH))
    marginals = AdditiveState(state)
    frequencies = np.arange(1.0, waves.number + 1)
    amplitudes = frequencies**-waves.decay
    amplitudes *= math.sqrt(_SQUARED_NORM / (amplitudes @ amplitudes))
    for term, ends in zip(terms, marginals.ranges, strict=False):
        if term.is_offset:
            continue
        shares = term.shares(marginals.mass)
        if isinstance(term.column, Category):
            # The rounding keeps a machine's last digits from deciding the order of equally frequent levels.
            frequent_levels = np.argsort(-shares.round(9), kind="stable")[:WIDTH]
            matrix = (np.arange(term.size)[:, None] == frequent_levels).astype(np.float64)
        else:
            present_share = max(shares[:KNOTS].sum(), 1e-12)  # above 0 even if every value is missing
            shares = shares[:KNOTS] / present_share
            ranks = rank_knots(np.clip(term.knots(marginals.knots), *ends), shares)
            matrix = amplitudes * np.cos(np.pi * frequencies * ranks[:, None])
        basis[term.nodes][: len(matrix), : matrix.shape[1]] = matrix - shares @ matrix
    return basis


def decompose(term: Term, basis: Floats, mass: Floats) -> tuple[Floats, Floats]:
    """Return the eigenvalues of the covariance of a column's features, and the eigenvectors as columns.

    The directions are not unique, so whatever enters a global model must not depend on their signs or order.
    """
    matrix = basis[term.nodes]
    covariance = matrix.T @ (term.shares(mass)[:, None] * matrix)
    variances, directions = np.linalg.eigh(covariance)
    return np.maximum(variances, 0.0), np.asarray(directions, np.float64)
