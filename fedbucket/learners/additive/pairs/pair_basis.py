"""The features from which interactions are built. Those of a pair are the products of those of its two columns."""

import math
from typing import NamedTuple

import numpy as np

from fedbucket.learners.additive.basis import rank_knots
from fedbucket.learners.additive.nodes import KNOTS, Term
from fedbucket.learners.sums.learner import State
from fedbucket.protocol.settings import Category
from fedbucket.tables.rows.encoding import Floats

WIDTH = 16  # the most features of a column. A category has one for each of its most frequent levels
MOST_PAIRS = 12


class Waves(NamedTuple):
    """How many cosines of its rank a number gets, and the power of their order by which they shrink."""

    number: int
    decay: float


SCREENED = Waves(4, 0.5)
FITTED = Waves(WIDTH, 0.7)


def count_pairs(inputs: int) -> int:
    """Return how many pairs a model of so many inputs has room for."""
    return min(MOST_PAIRS, math.comb(inputs, 2))


def count_features(term: Term, waves: Waves) -> int:
    """Return how many of a column's `WIDTH` features can differ from 0."""
    if isinstance(term.column, Category):
        return min(term.size, WIDTH)
    return waves.number


def build_basis(terms: list[Term], state: State, waves: Waves) -> Floats:
    """Return the centred features at the inputs' nodes, shape (nodes, WIDTH). A missing number counts as average."""
    basis = np.zeros((terms[-1].nodes.stop, WIDTH))
    order = np.arange(1.0, waves.number + 1)
    heights = order**-waves.decay
    heights *= math.sqrt(1.4 / (heights @ heights))  # about the length of a category's features
    for term, ends in zip(terms, state["model.ranges"], strict=False):
        if term.is_offset:
            continue
        shares = term.shares(state["model.mass"])
        if isinstance(term.column, Category):
            matrix = 1.0 * (np.arange(term.size)[:, None] == np.argsort(-shares.round(9), kind="stable")[:WIDTH])
        else:
            shares = shares[:KNOTS] / max(shares[:KNOTS].sum(), 1e-12)
            ranks = rank_knots(np.clip(term.knots(state["model.knots"]), *ends), shares)
            matrix = heights * np.cos(np.pi * order * ranks[:, None])
        basis[term.nodes][: len(matrix), : matrix.shape[1]] = matrix - shares @ matrix
    return basis


def decompose(term: Term, basis: Floats, mass: Floats) -> tuple[Floats, Floats]:
    """Return the variances of a column's features along their principal directions, and those as columns.

    The directions are not unique, so whatever enters a global model must not depend on their signs or order.
    """
    matrix = basis[term.nodes]
    variances, directions = np.linalg.eigh(matrix.T @ (term.shares(mass)[:, None] * matrix))
    return np.maximum(variances, 0.0), np.asarray(directions, np.float64)
