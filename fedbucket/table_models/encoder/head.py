"""The linear classifier on embeddings, built from the tensors of a global model.

Differential privacy requires that no row's result depends on the other rows, but a matrix product rounds a row
differently depending on its position. `to_grid` therefore rounds operands to fixed point, which makes the products
exact (see `exact_rows`).
"""

import math
from dataclasses import dataclass

import numpy as np

from fedbucket.protocol.settings import Table
from fedbucket.protocol.settings.tables.encoder import Encoder
from fedbucket.protocol.sums import State
from fedbucket.table_models.encoder.exact_rows import multiply, normalize, to_grid
from fedbucket.table_models.encoder.state import HeadState
from fedbucket.table_models.sums.softmax import class_probabilities
from fedbucket.tables.rows.columns import Columns, Parsed
from fedbucket.tables.rows.encoding import Floats

INTERCEPT = 0.1  # the value of the constant feature, whose weights act as the intercepts
_MAX_LOG_SCALE = 5  # keeps `Head.scale` between e⁻⁵ and e⁵


def encoder_of(table: Table) -> Encoder:
    """Return the [table.encoder] settings of a table with `model = "encoder"`."""
    assert table.encoder is not None, "the settings of an encoder study always have [table.encoder]"
    return table.encoder


def embedded_rows(table: Table, rows: Columns) -> Columns:
    """Return the rows that have an embedding. A missing or unreadable input has NaN instead."""
    embeddings = rows.values[encoder_of(table).column]  # shape (n, width)
    is_embedded = np.asarray(np.isfinite(embeddings).all(axis=1))
    if is_embedded.all():
        return rows
    return rows.take(is_embedded)


@dataclass(frozen=True)
class Head:
    """Normalises, centres and whitens an embedding, and maps it to class scores.

    The features have a norm of at most 1 for any finite tensors, so privacy does not need an honest parent.

    Attributes:
        centre: the mean of the normalised embeddings, shape (width,).
        directions: the directions that whitening damps, shape (width, rank).
        damping: the share of each direction that whitening removes, shape (rank,).
        weights: the classifier's weights, with the intercepts in the last row, shape (width + 1, classes).
        scale: the factor that calibrates the scores.
        bias: the offsets that calibrate the scores, shape (classes,).
    """

    table: Table
    centre: Floats
    directions: Floats
    damping: Floats
    weights: Floats
    scale: float
    bias: Floats

    @classmethod
    def from_state(cls, table: Table, state: State) -> "Head":
        """Return the classifier in the tensors of a global model."""
        stored = HeadState(state)
        log_scale = np.clip(stored.log_scale, -_MAX_LOG_SCALE, _MAX_LOG_SCALE)
        return cls(
            table,
            centre=to_grid(stored.centre),
            directions=to_grid(stored.directions),
            damping=to_grid(stored.damping),
            weights=stored.weights,  # `multiply` rounds these itself
            scale=math.exp(log_scale),
            bias=stored.bias,
        )

    def centred(self, embeddings: Floats) -> Floats:
        """Return finite embeddings as centred rows of length at most 1."""
        return normalize(normalize(embeddings) - self.centre)

    def features(self, embeddings: Floats) -> Floats:
        """Return the whitened embeddings and the constant feature, shape (n, width + 1), with norms of at most 1."""
        rows = self.centred(embeddings)
        # Shorten each row's component along each direction by that direction's share in `damping`.
        components = rows @ self.directions
        removed = to_grid(components * self.damping) @ self.directions.T
        embedding_norm = math.sqrt(1 - INTERCEPT**2)  # with the constant, the norm is at most 1
        whitened = embedding_norm * normalize(rows - removed)
        return to_grid(np.column_stack([whitened, np.full(len(rows), INTERCEPT)]))

    def probabilities(self, embeddings: Floats) -> Floats:
        """Return the class probabilities of finite embeddings, shape (n, classes)."""
        scores = multiply(self.features(embeddings), self.weights)
        return class_probabilities(self.scale * scores + self.bias)

    def outputs(self, rows: Parsed, /) -> Floats:
        """Return the class probabilities of rows with embeddings; NaN for a row without one."""
        embeddings = rows[encoder_of(self.table).column].astype(np.float64)  # shape (n, width)
        is_embedded = np.isfinite(embeddings).all(axis=1, keepdims=True)
        probabilities = self.probabilities(np.where(is_embedded, embeddings, 0.0))
        return np.where(is_embedded, probabilities, np.nan)
