"""The two rounds that evaluate predicted probabilities.

With two classes, only the second class is scored. With more, every class is. Each scored class, or *output*, has two
histograms of its predicted probability, or *risk*: one for the rows of that class, and one for all other rows. The
first round has fixed bins. From their counts, the parent places the second round's bins where the rows are.

A row also adds two *offsets*: its log loss and its prediction, each minus the typical value of its bin. The offsets
remove the binning error from the means. The bound at which an offset is clipped is its *reach*.
"""

import math
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.learners.evaluation.figures import SHARES
from fedbucket.learners.evaluation.risk_bins import GRID, MIN_PROBABILITY, RiskBins, expit, place_edges
from fedbucket.learners.evaluation.state import EvaluationState
from fedbucket.learners.results.intervals import Estimate, estimate_from_sd
from fedbucket.learners.state_view import pad
from fedbucket.protocol.sums import State, Total
from fedbucket.tables.rows.encoding import Floats

# The largest number of bin edges, with and without privacy noise.
_NOISED_EDGES = 31
_EXACT_EDGES = 511
# The weights of the parts of a row's vector. Their squares add up to 1.
_HISTOGRAM_WEIGHT = math.sqrt(0.92)
_OFFSET_WEIGHTS = np.sqrt([0.06, 0.02])  # for the log loss and for the risk

_LARGEST_LOSS = -math.log(MIN_PROBABILITY)
_MIN_REACH = 2.5  # a log loss within this distance of its bin's typical loss is never clipped
_OCCUPIED_NOISE_SDS = 4  # a bin is occupied if its count exceeds this many standard deviations of noise
_COUNT_TOLERANCE = 1e-3  # for rounding error in the count of an empty bin


@dataclass(frozen=True)
class RiskCounts:
    """The total of one round.

    Attributes:
        counts: noised, shape (outputs, 2, bins). Along axis 1, index 1 counts the rows of the output's class, and index
            0 all other rows.
        noise_sd: the standard deviation of each count's noise.
        loss_offset, risk_offset: the sums of the rows' differences from their bin's typical value, if measured.
    """

    bins: RiskBins
    counts: Floats
    noise_sd: float
    loss_offset: Estimate | None = None
    risk_offset: Estimate | None = None


class RiskSums:
    """The sums of both rounds. One row adds a vector of L2 norm at most 1, for any state and any predictions.

    Example:
        sums = RiskSums(classes=2, is_noised=False)
        state = sums.initial_state()
        for index in (0, 1):
            state |= sums.step(index, state, Total(sums.sum_rows(index, state, risks, outcomes, weights), 0.0))
        evaluation = evaluate_risks(read_risk_counts(state))
    """

    def __init__(self, classes: int, is_noised: bool) -> None:
        self._num_outputs = 1 if classes == 2 else classes
        self._max_edges = _NOISED_EDGES if is_noised else _EXACT_EDGES
        # A larger reach clips less, but magnifies the noise. Without noise, it is so large that no loss is clipped.
        self._min_reach = _MIN_REACH if is_noised else _LARGEST_LOSS
        self._shape = (self._num_outputs, 2, self._max_edges + 1)  # (outputs, outcomes, bins)
        self.size = math.prod(self._shape) + len(_OFFSET_WEIGHTS)

    def initial_state(self) -> State:
        """Return the tensors before the first round. `EvaluationState` describes each of them."""
        edges = pad(expit(GRID), self._max_edges)
        return {
            "evaluation.edges": edges,
            "evaluation.reach": np.array([_LARGEST_LOSS]),
            "evaluation.counted_at": edges,
            "evaluation.counts": np.zeros(self._shape),
            "evaluation.offsets": np.zeros((2, 2)),
            "evaluation.noise_sd": np.zeros(1),
            "evaluation.completed": np.zeros(1),
        }

    def sum_rows(self, index: int, state: State, risks: Floats, outcomes: NDArray[Any], weights: Floats) -> Floats:
        """Return the sum of round `index`, 0 or 1.

        Args:
            risks: the predicted probabilities, shape (n, classes). A row's prediction must not depend on other rows.
            outcomes: shape (n,), the index of each row's class.
            weights: shape (n,). If persons are protected, each person's weights add up to at most 1.
        """
        bins = _read_bins(EvaluationState(state).edges)
        risks = np.clip(np.nan_to_num(risks), 0, 1)
        risk_bins = np.searchsorted(bins.edges, risks, "right")
        is_binary = risks.shape[1] == 2
        scored_classes = [1] if is_binary else range(self._num_outputs)

        width = self._max_edges + 1
        histograms = []
        for scored_class in scored_classes:
            # The first `width` cells count the other rows, and the next `width` cells count the rows of this class.
            cells = risk_bins[:, scored_class] + np.where(outcomes == scored_class, width, 0)
            histograms.append(np.bincount(cells, weights, 2 * width))
        # A row is counted once per output, so dividing by √outputs keeps its norm within `_HISTOGRAM_WEIGHT`.
        counts = np.concatenate(histograms) * _HISTOGRAM_WEIGHT / math.sqrt(self._num_outputs)

        rows = np.arange(len(risks))
        losses = -np.log(np.maximum(risks[rows, outcomes], MIN_PROBABILITY))
        # `bins.losses[1, b]` is the typical loss in bin b for a row of the scored class, and `[0, b]` for another row.
        # With more than two classes, a row's loss is compared with the bin of its own class's risk.
        if is_binary:
            loss_offsets = losses - bins.losses[outcomes, risk_bins[:, 1]]
            risk_offsets = risks[:, 1] - bins.risks[risk_bins[:, 1]]
        else:
            loss_offsets = losses - bins.losses[1, risk_bins[rows, outcomes]]
            risk_offsets = np.zeros(len(risks))
        offsets = np.array([loss_offsets, risk_offsets]) / _read_offset_bounds(state, bins)[:, None]
        offset_sums = np.clip(offsets, -1, 1) @ weights
        return np.append(counts, offset_sums * _OFFSET_WEIGHTS)

    def step(self, index: int, state: State, total: Total) -> State:
        """Return the total of round `index` as tensors and, after the first round, the bins of the second."""
        histogram_sums = total.values[: -len(_OFFSET_WEIGHTS)]
        offset_sums = total.values[-len(_OFFSET_WEIGHTS) :]
        # The scales undo the weights and divisions of `sum_rows`.
        scale = math.sqrt(self._num_outputs) / _HISTOGRAM_WEIGHT
        counts = scale * histogram_sums.reshape(self._shape)  # shape (outputs, 2, bins)
        noise_sd = scale * total.noise_sd
        counted_edges = EvaluationState(state).edges
        offset_scales = _read_offset_bounds(state, _read_bins(counted_edges)) / _OFFSET_WEIGHTS
        updates = {
            "evaluation.counted_at": counted_edges,
            "evaluation.counts": counts,
            "evaluation.offsets": np.column_stack([offset_scales * offset_sums, offset_scales * total.noise_sd]),
            "evaluation.noise_sd": np.array([noise_sd]),
            "evaluation.completed": np.ones(1),
        }
        if index > 0:
            return updates

        on_grid = counts[..., : len(GRID) + 1]  # the first round's bins, without the padding
        second_noise_sd = noise_sd * math.sqrt(SHARES[0] / SHARES[1])  # noise is proportional to 1 / √(budget share)
        edges = place_edges(on_grid, noise_sd, second_noise_sd, self._max_edges)
        reach = max(self._min_reach, _find_reach(on_grid, noise_sd, RiskBins(edges)))
        return updates | {"evaluation.edges": pad(edges, self._max_edges), "evaluation.reach": np.array([reach])}


def read_risk_counts(state: State) -> RiskCounts:
    """Return the newest total in a state."""
    stored = EvaluationState(state)
    bins = _read_bins(stored.counted_edges)
    loss_offset, risk_offset = (estimate_from_sd(value, noise_sd) for value, noise_sd in stored.offsets.tolist())
    counts = stored.counts[..., : len(bins.edges) + 1]  # shape (outputs, 2, bins), without the padding
    return RiskCounts(bins, counts, stored.noise_sd, loss_offset, risk_offset)


def _read_bins(edges: Floats) -> RiskBins:
    """Return the bins of stored edges, without the repeats of the last edge that pad the tensor to its size."""
    return RiskBins(np.unique(np.clip(edges, 0, 1)))


def _read_offset_bounds(state: State, bins: RiskBins) -> Floats:
    """Return the bounds on a row's offsets in log loss and in risk. The bound for risk never clips a row."""
    ends = np.concatenate([[0.0], bins.edges, [1.0]])
    to_upper_end = ends[1:] - bins.risks
    to_lower_end = bins.risks - ends[:-1]
    risk_reach = max(to_upper_end.max(), to_lower_end.max())
    # The stored reach comes from the parent, and the offsets are divided by it, so keep it within its valid range.
    loss_reach = np.clip(EvaluationState(state).loss_reach, _MIN_REACH, _LARGEST_LOSS)
    return np.array([loss_reach, risk_reach])


def _find_reach(counts: Floats, noise_sd: float, bins: RiskBins) -> float:
    """Return a bound on the offsets in log loss.

    The worst predictions fall into the outermost bins, which have the largest typical loss. So the bound is the worst
    loss in any occupied bin of the first round, minus the largest typical loss in the second round.

    Args:
        counts: the first round's histograms, shape (outputs, 2, bins).
        bins: the second round's bins.
    """
    num_outputs = len(counts)
    # Summing over the outputs multiplies the noise by √outputs.
    threshold = _OCCUPIED_NOISE_SDS * noise_sd * math.sqrt(num_outputs) + _COUNT_TOLERANCE
    is_occupied = counts.sum(axis=0) > threshold

    # The log loss of a very wrong prediction is about the magnitude of its log-odds, and `GRID` has the bins' edges in
    # log-odds. So a bin's worst loss is about its upper edge for a row of another class, and minus its lower edge
    # for a row of the scored class. `_LARGEST_LOSS` stands in for the missing edge of an outer bin.
    worst_of_other_classes = np.append(GRID, _LARGEST_LOSS)
    worst_of_scored_class = np.append(_LARGEST_LOSS, -GRID)
    worst_losses = np.array([worst_of_other_classes, worst_of_scored_class])
    largest_typical_losses = bins.losses.max(axis=1, keepdims=True)
    excess = np.where(is_occupied, worst_losses - largest_typical_losses, 0.0)
    if num_outputs > 1:  # with more than two classes, only a row's own class has a loss
        _, excess_of_scored_class = excess
        return float(excess_of_scored_class.max())
    return float(excess.max())
