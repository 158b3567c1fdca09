"""The features of the additive model, which the parent builds from the noised row count at each node.

A *term* is one column of the model. Its *nodes* are a numeric column's knots or a category's levels, plus a last node
for missing or unlisted values. `mass` holds the estimated number of rows at each node.

A numeric column gets centred cosines of its rank, cos(πj·rank)/j for j = 1, 2, …, so that rough curves need large
weights. A category gets centred indicators. Each column's features are a matrix with one row per node.
"""

from dataclasses import dataclass

import numpy as np

from fedbucket.protocol.settings import Category, Table
from fedbucket.table_models.additive.nodes import KNOTS, Term, terms_of
from fedbucket.tables.rows.encoding import Floats

# How much a rank follows the distance between knots, as opposed to the number of rows between them.
_SPREAD_WEIGHT = 0.65
# The node for missing or unlisted values gets a feature if its count exceeds this many standard deviations of noise.
_SIGNIFICANT_SDS = 3.0
_ROUNDING_MARGIN = 0.01  # in rows; without noise, a smaller count is rounding error
_INDICATOR_SCALE = 0.75  # the length of an indicator, relative to the first cosine


@dataclass(frozen=True)
class Block:
    """The features of one term.

    Attributes:
        features: the term's slice of all features. Feature 0 is the constant 1.
        stored: where the term's matrix lies in `basis`, the flat tensor that holds the matrices of all terms.
        fixed: a preset matrix, for a term such as the site that is not a column. None for a column, whose matrix is
            built from the marginal counts.
    """

    term: Term
    features: slice
    stored: slice
    fixed: Floats | None = None

    def matrix(self, basis: Floats) -> Floats:
        """Return the term's features at its nodes, shape (nodes, features)."""
        return basis[self.stored].reshape(self.term.size, -1)


def blocks_of(table: Table, cosine_count: int) -> list[Block]:
    """Return the blocks of all inputs, with `cosine_count` cosines for each numeric column."""
    blocks = []
    feature_start = 1  # feature 0 is the constant
    stored_start = 0
    for term in terms_of(table)[:-1]:  # the last term is the target
        if isinstance(term.column, Category):
            width = term.size - 1  # the contrasts between n nodes need n − 1 features
        else:
            width = cosine_count + 1  # the last feature indicates a missing value
        features = slice(feature_start, feature_start + width)
        stored = slice(stored_start, stored_start + width * term.size)
        blocks.append(Block(term, features, stored))
        feature_start = features.stop
        stored_start = stored.stop
    return blocks


def list_closed_categories(table: Table, is_active: Floats) -> frozenset[str]:
    """Return the names of the categorical columns in which the fit found no significant number of unlisted values.

    Args:
        is_active: for the constant and each feature of the inputs, whether it was fitted.
    """
    # The number of cosines is not stored, but follows from the number of features.
    numeric_columns = sum(not isinstance(column, Category) for column in table.features.values())
    features_without_cosines = blocks_of(table, cosine_count=0)[-1].features.stop
    cosine_features = len(is_active) - features_without_cosines
    cosine_count = cosine_features // max(numeric_columns, 1)

    # A category's last feature contrasts unlisted values with the listed levels.
    categories = [block for block in blocks_of(table, cosine_count) if isinstance(block.term.column, Category)]
    return frozenset(block.term.name for block in categories if not is_active[block.features.stop - 1])


def build_matrix(block: Block, knots: Floats, ends: Floats, mass: Floats, noise_sd: float) -> Floats:
    """Return a term's features at its nodes. Features that no row is believed to have are zero.

    Args:
        knots: the knots of all terms, shape (nodes,).
        ends: the term's learned range. Its curve is flat outside.
        mass: the estimated rows at the term's nodes.
        noise_sd: the standard deviation of the noise in `mass`.
    """
    term = block.term
    matrix = np.zeros((term.size, block.features.stop - block.features.start))
    if term.is_offset:  # an exposure, such as the time under observation, has a fixed effect and needs no features
        return matrix
    uses_last_node = mass[-1] > _SIGNIFICANT_SDS * noise_sd + _ROUNDING_MARGIN
    if isinstance(term.column, Category):
        used_nodes = term.size if uses_last_node else term.size - 1  # the last node is for unlisted values
        contrasts = _centre(_contrasts(used_nodes), mass[:used_nodes])  # shape (used nodes, used nodes − 1)
        matrix[:used_nodes, : used_nodes - 1] = _INDICATOR_SCALE * contrasts
        return matrix

    frequencies = np.arange(1, matrix.shape[1])  # one per feature, except the last, which indicates a missing value
    ranks = rank_knots(np.clip(term.knots(knots), *ends), mass[:KNOTS])
    cosines = np.cos(np.pi * frequencies * ranks[:, None]) / frequencies
    matrix[:KNOTS, :-1] = _centre(cosines, mass[:KNOTS])
    if uses_last_node or term.column.missing == "column":  # "column" gives missing values their own indicator
        missing_indicator = np.zeros((term.size, 1))
        missing_indicator[-1] = 1.0
        matrix[:, -1:] = _centre(missing_indicator, mass)
    return matrix


def rank_knots(knots: Floats, mass: Floats) -> Floats:
    """Return a rank from 0 to 1 for each knot.

    Sparse tails get a wider span of ranks than their share of the rows, so that a curve can still vary there.
    """
    widths = np.diff(knots)
    interval_mass = (mass[:-1] + mass[1:]) / 2  # the mean of each interval's two knots
    rows_between = np.where(widths > 0, interval_mass, 0.0)
    # `spread` is the geometric mean of an interval's rows and its width.
    spread = np.sqrt(rows_between * widths)
    if not spread.sum() > 0:  # no interval has both rows and a width, or the sum is NaN
        return np.zeros(len(knots))
    # Mix each interval's share of the rows with its share of `spread`, which favours wide, sparse intervals.
    from_rows = (1 - _SPREAD_WEIGHT) * rows_between / rows_between.sum()
    from_spread = _SPREAD_WEIGHT * spread / spread.sum()
    increments = from_rows + from_spread
    return np.append(0.0, np.cumsum(increments))


def _contrasts(levels: int) -> Floats:
    """Return orthonormal Helmert contrasts, shape (levels, levels − 1).

    Each column compares one level with all earlier levels. For three levels, they are (1, −1, 0)/√2 and (1, 1, −2)/√6.
    """
    level = np.arange(levels)[:, None]
    contrast = np.arange(1, levels)
    helmert = np.select([level < contrast, level == contrast], [1, -contrast], default=0)
    norms = np.sqrt(contrast * (contrast + 1))
    return np.asarray(helmert / norms, np.float64)


def _centre(features: Floats, mass: Floats) -> Floats:
    total_mass = max(mass.sum(), 1e-12)  # the floor prevents a division by 0
    means = (mass @ features) / total_mass
    centred: Floats = features - means
    return centred
