"""The features of the additive model, built by the parent from the noised rows at each node.

A numeric column gets centred cosines of its rank, cos(πj·rank)/j, so that rough curves need large weights. A category
gets centred indicators. Each column's features are a matrix with one row per node.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np

from fedbucket.learners.additive.nodes import KNOTS, Term, terms_of
from fedbucket.protocol.settings import Category, Table
from fedbucket.tables.rows.encoding import Floats

_SPREAD = 0.65  # weight of the distance between knots beside the rows between them, in a rank
_SIGNIFICANT = 3.0  # standard deviations from which rows are believed to be at a node that the schema does not expect
_CATEGORY = 0.75  # the length of an indicator beside the first cosine


@dataclass(frozen=True)
class Block:
    """The features of one term.

    Attributes:
        features: their place among all features. Feature 0 is the constant 1.
        stored: the place of the term's matrix in the flat tensor of all matrices.
        fixed: the matrix of a term that is no column, and so does not follow from the marginal counts.
    """

    term: Term
    features: slice
    stored: slice
    fixed: Floats | None = None

    def matrix(self, basis: Floats) -> Floats:
        """Return the term's features at its nodes, shape (nodes, features)."""
        return basis[self.stored].reshape(self.term.size, -1)


def blocks_of(table: Table, waves: int) -> list[Block]:
    """Return the blocks of all inputs, with `waves` cosines for each numeric column."""
    return list(_blocks(table, waves))


def list_closed_categories(table: Table, is_active: Floats) -> frozenset[str]:
    """Return the categories for which the fit counted no rows beyond their levels.

    Args:
        is_active: for the constant and each feature of the inputs, whether it was fitted.
    """
    numbers = sum(not isinstance(column, Category) for column in table.features.values())
    cosines = len(is_active) - blocks_of(table, 0)[-1].features.stop
    blocks = blocks_of(table, cosines // max(numbers, 1))
    categories = [block for block in blocks if isinstance(block.term.column, Category)]
    return frozenset(block.term.name for block in categories if not is_active[block.features.stop - 1])


def _blocks(table: Table, waves: int) -> Iterator[Block]:
    feature = 1
    stored = 0
    for term in terms_of(table)[:-1]:
        width = term.size - 1 if isinstance(term.column, Category) else waves + 1
        yield Block(term, slice(feature, feature + width), slice(stored, stored + width * term.size))
        feature = feature + width
        stored = stored + width * term.size


def build_matrix(block: Block, knots: Floats, ends: Floats, mass: Floats, noise_sd: float) -> Floats:
    """Return a term's features at its nodes. Features that no row is believed to have are zero.

    Args:
        knots: of all nodes.
        ends: the term's learned range. Its curve is flat outside.
        mass: the estimated rows at the term's nodes.
        noise_sd: of those estimates.
    """
    term = block.term
    matrix = np.zeros((block.term.size, block.features.stop - block.features.start))
    if term.is_offset:
        return matrix
    uses_last_node = mass[-1] > _SIGNIFICANT * noise_sd + 0.01
    if isinstance(term.column, Category):
        levels = term.size if uses_last_node else term.size - 1
        matrix[:levels, : levels - 1] = _CATEGORY * _centre(_contrasts(levels), mass[:levels])
        return matrix
    order = np.arange(1, matrix.shape[1])
    waves = np.cos(np.pi * order * rank_knots(np.clip(term.knots(knots), *ends), mass[:KNOTS])[:, None]) / order
    matrix[:KNOTS, :-1] = _centre(waves, mass[:KNOTS])
    if uses_last_node or term.column.missing == "column":
        matrix[:, -1:] = _centre(np.eye(term.size)[:, -1:], mass)
    return matrix


def rank_knots(knots: Floats, mass: Floats) -> Floats:
    """Return a rank from 0 to 1 for each knot. Sparse tails get more than their share of rows, to keep them apart."""
    widths = np.diff(knots)
    between = (mass[:-1] + mass[1:]) / 2 * (widths > 0)
    spread = np.sqrt(between * widths)
    if not spread.sum() > 0:
        return np.zeros(len(knots))
    return np.append(0.0, np.cumsum((1 - _SPREAD) * between / between.sum() + _SPREAD * spread / spread.sum()))


def _contrasts(levels: int) -> Floats:
    """Return orthonormal Helmert contrasts, shape (levels, levels − 1): indicators without the redundant one."""
    level = np.arange(levels)[:, None]
    contrast = np.arange(1, levels)
    return np.asarray(
        ((level < contrast) - contrast * (level == contrast)) / np.sqrt(contrast * (contrast + 1)), np.float64
    )


def _centre(features: Floats, mass: Floats) -> Floats:
    centred: Floats = features - mass @ features / max(mass.sum(), 1e-12)
    return centred
