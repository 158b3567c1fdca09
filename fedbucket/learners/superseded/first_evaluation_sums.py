"""The evaluation rounds of `table.method = 1`, kept so that older studies can resume and be verified.

For classification, each output has two histograms of its predicted probability (the *risk*): one for the rows of its
class, and one for all other rows. The first round has fixed bins, and the second places its bins by the first round's
counts. A classifier has one *output* per class, or a single output if there are only two classes.

For regression, the first round finds a threshold that covers nearly all errors. The second round clips the errors to
that threshold, and adds up their squares.
"""

import math

import numpy as np

from fedbucket.learners.additive.fit_sums import standardize
from fedbucket.learners.additive.model import AdditiveModel, class_probabilities
from fedbucket.learners.additive.nodes import count_outputs
from fedbucket.learners.evaluation.error_figures import evaluate_errors
from fedbucket.learners.evaluation.error_sums import ErrorMoments
from fedbucket.learners.evaluation.figures import SHARES, Evaluation
from fedbucket.learners.evaluation.risk_bins import RiskBins
from fedbucket.learners.evaluation.risk_figures import evaluate_risks
from fedbucket.learners.evaluation.risk_sums import RiskCounts
from fedbucket.learners.evaluation.state import EvaluationState
from fedbucket.learners.sums.learner import State, Total
from fedbucket.learners.sums.ranges import pad
from fedbucket.protocol.settings import Table
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

MOMENTS = 4  # a regression sums rows, deviations from the centre, their squares, and squared errors

_EDGE_COUNT = 31
_BIN_COUNT = _EDGE_COUNT + 1
_MIN_BINS = 4
_OCCUPIED_RISK_SDS = 2.5  # a bin of risks counts as empty unless its count exceeds this many SDs of the noise
_OCCUPIED_ERROR_SDS = 3.5  # the same limit for a bin of errors
_LOGITS = np.linspace(-10, 10, 21)  # the first round's edges, as logits of the predicted probability
# The edges for errors, in standard deviations of the target: from 1/16 to 2048, each √2 times the one before.
_ERROR_EDGES = 2.0 ** (np.arange(_EDGE_COUNT) / 2 - 4)


class FirstEvaluationSums:
    """The two evaluation rounds of a table's additive model."""

    def __init__(self, table: Table) -> None:
        self._table = table
        self._outputs = count_outputs(table)
        # A classifier has two histograms per output. A regression has one histogram of errors.
        self._shape = (self._outputs, 2, _BIN_COUNT) if table.classes else (_BIN_COUNT,)
        self.size = math.prod(self._shape)

    def initial_state(self) -> State:
        """Return the tensors before the first round."""
        edges = pad(_expit(_LOGITS), _EDGE_COUNT) if self._table.classes else _ERROR_EDGES
        return {
            "evaluation.edges": edges,  # the bin edges for the next round
            "evaluation.threshold": np.array([3.0]),  # clips errors, in standard deviations of the target
            "evaluation.counted_at": edges,  # the bin edges of the latest counts
            "evaluation.counts": np.zeros(self._shape if self._table.classes else MOMENTS),  # histograms or moments
            "evaluation.noise_sd": np.zeros(1),
            "evaluation.completed": np.zeros(1),
        }

    def sum_rows(self, index: int, state: State, rows: Columns) -> Floats:
        """Return the sum of evaluation round `index`, 0 or 1."""
        scores = AdditiveModel.from_state(self._table, state).scores(rows.values)
        # The state comes from the parent, so do not rely on sorted edges or, below, on a positive threshold.
        edges = np.sort(EvaluationState(state).edges)
        targets = rows.values[self._table.target]
        if self._table.classes:
            return self._histograms(class_probabilities(scores), targets, edges, rows.weights)
        deviations = standardize(targets, state)
        errors = deviations - standardize(scores[:, 0], state)
        if index == 0:
            # The threshold will clip both the errors and the deviations, so count the larger of the two.
            bins = np.searchsorted(edges, np.maximum(np.abs(errors), np.abs(deviations)))
            return np.bincount(bins, rows.weights, self.size).astype(np.float64)
        threshold = max(EvaluationState(state).threshold, 1e-6)
        deviations = np.clip(deviations / threshold, -1, 1)
        errors = np.clip(errors / threshold, -1, 1)
        moments_by_row = np.array([np.ones(len(rows)), deviations, deviations**2, errors**2])
        moments = moments_by_row @ rows.weights
        # A row adds at most 1 to each moment, so dividing by √MOMENTS bounds its norm by 1.
        return np.pad(moments / math.sqrt(MOMENTS), (0, self.size - MOMENTS))

    def step(self, index: int, state: State, total: Total) -> State:
        """Return the tensors that evaluation round `index` changes. Round 0 also sets round 1's bins or threshold."""
        if not self._table.classes and index == 0:
            return {"evaluation.threshold": np.array([_find_threshold(total.values, total.noise_sd)])}
        # `sum_rows` divided by `scale` to bound each row's norm. Undo that.
        if self._table.classes:
            scale = math.sqrt(self._outputs)
            counts = scale * total.values.reshape(self._shape)  # shape (outputs, 2, bins)
        else:
            scale = math.sqrt(MOMENTS)
            counts = scale * total.values[:MOMENTS]
        updates = {
            "evaluation.counted_at": EvaluationState(state).edges,
            "evaluation.counts": counts,
            "evaluation.noise_sd": np.array([scale * total.noise_sd]),
            "evaluation.completed": np.ones(1),
        }
        if index > 0:  # the second round is the last, so it needs to place no further bins
            return updates
        return updates | {"evaluation.edges": _next_edges(counts, scale * total.noise_sd)}

    def _histograms(self, probabilities: Floats, classes: np.ndarray, edges: Floats, weights: Floats) -> Floats:
        """Return two histograms of each output's probability: among the other rows, and among the rows of its class.

        With two classes, only the second is scored. The result is scaled so that one row contributes a norm of 1.
        """
        parts = []
        class_count = probabilities.shape[1]
        first_scored_class = class_count - self._outputs  # 1 with two classes, and otherwise 0
        for scored_class in range(first_scored_class, class_count):
            bins = np.searchsorted(edges, probabilities[:, scored_class], "right")
            # The two histograms lie end to end in one array. Move the rows of this class to the second half.
            bins[classes == scored_class] += _BIN_COUNT
            parts.append(np.bincount(bins, weights, 2 * _BIN_COUNT))
        return np.concatenate(parts) / math.sqrt(self._outputs)


def used_bins(edges: Floats, counts: Floats) -> tuple[Floats, Floats]:
    """Return the distinct edges, and the counts along the last axis without the empty bins between repeated edges.

    `edges` was padded to a fixed length by repeating its last edge, so the empty bins lie just before the last bin.
    """
    distinct = np.unique(edges)
    below_last_edge = counts[..., : len(distinct)]
    above_last_edge = counts[..., -1:]
    return distinct, np.concatenate([below_last_edge, above_last_edge], axis=-1)


def _next_edges(counts: Floats, noise_sd: float) -> Floats:
    """Return edges that divide the rows of a class and the other rows about evenly, as finely as the noise allows."""
    _, counts = used_bins(pad(_LOGITS, _EDGE_COUNT), counts)  # shape (outputs, 2, bins)
    limits = np.concatenate([[_LOGITS[0] - 1], _LOGITS, [_LOGITS[-1] + 1]])  # closes the two open-ended bins
    outputs = len(counts)
    rows = counts.sum(axis=(0, 1))  # per bin, over both histograms of every output
    rows_sd = noise_sd * math.sqrt(2 * outputs)  # each entry of `rows` adds up 2 × outputs noisy counts
    # Always keep the fullest bin, even if the noise hides every count. Its count can then be negative, hence `abs`.
    is_occupied = (rows > _OCCUPIED_RISK_SDS * rows_sd) | (rows == rows.max())
    rows = np.where(is_occupied, np.abs(rows), 0.0) + 1e-9  # above 0, so that the CDF below can be inverted
    # The counts of a class's own rows (the positives) are too noisy, so use a bin's rows × the risk at its middle.
    # `balanced_cdf` then gives the positives and the negatives half of the weight each, however rare either is.
    middles = (limits[1:] + limits[:-1]) / 2
    positives = rows * _expit(middles)
    negatives = rows - positives
    bin_weights = positives / positives.sum() + negatives / negatives.sum()
    balanced_cdf = np.append(0.0, np.cumsum(bin_weights)) / 2

    second_round_sd = noise_sd * math.sqrt(SHARES[0] / SHARES[1])  # SHARES has each round's share of the budget
    # Every output counted each row once, so there are rows.sum() / outputs rows. Compare that with three SDs of the
    # second round's noise. The + 1 keeps the ratio finite without noise.
    rows_per_noise = rows.sum() / outputs / (3 * second_round_sd + 1)
    bins = int(np.clip(math.sqrt(rows_per_noise), _MIN_BINS, _BIN_COUNT))
    edge_logits = np.interp(np.arange(1, bins) / bins, balanced_cdf, limits)
    return pad(_expit(edge_logits), _EDGE_COUNT)


def _find_threshold(counts: Floats, noise_sd: float) -> float:
    """Return the upper edge of the last bin whose count clearly exceeds the noise, or 2 if there is no such bin.

    The threshold should be no larger than necessary, because the noise in r² grows with the threshold's square.
    """
    occupied = np.flatnonzero(counts > _OCCUPIED_ERROR_SDS * noise_sd + 1e-3)  # 1e-3 allows for rounding error
    if len(occupied):
        edge_index = min(occupied[-1], _EDGE_COUNT - 1)  # the last bin has no upper edge, so use its lower edge
        return float(_ERROR_EDGES[edge_index])
    return 2.0


def _expit(logits: Floats) -> Floats:
    return 1 / (1 + np.exp(-logits))


def read_first_evaluation(table: Table, state: State) -> Evaluation:
    """Return the evaluation of method 1.

    Unlike later methods, method 1 records neither where the risks lie within a bin, nor how many rows were clipped.
    """
    stored = EvaluationState(state)
    if table.classes:
        edges, counts = used_bins(stored.counted_edges, stored.counts)
        return evaluate_risks(RiskCounts(RiskBins(edges), counts, stored.noise_sd))
    sums = np.append(stored.counts, 0.0)  # as if no row had been clipped
    noise_sds = np.append(np.full(len(stored.counts), stored.noise_sd), 0.0)
    return evaluate_errors(ErrorMoments(sums, noise_sds, limit=0.0))  # without clipped rows, the limit is not used
