"""The two rounds that evaluate predicted probabilities.

For each output, a row adds to a histogram of the predictions among the rows of its class, or among the others. The
first round has fixed bins, and the second has bins where the rows are. A row also adds how far its log loss and its
prediction are from those typical of its bin, so that their means do not depend on where the bins were put.
"""

import math
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.learners.evaluation.figures import SHARES
from fedbucket.learners.evaluation.risk_bins import GRID, LEAST_PROBABILITY, RiskBins, expit, place_edges
from fedbucket.learners.results.intervals import Estimate, around
from fedbucket.learners.sums.learner import State, Total
from fedbucket.learners.sums.ranges import pad
from fedbucket.tables.rows.encoding import Floats

_NOISED_EDGES = 31
_EXACT_EDGES = 511
_HISTOGRAM, _LOSS, _RISK = np.sqrt([0.92, 0.06, 0.02])  # weights in a row's vector, whose squares add up to 1
_LARGEST_LOSS = -math.log(LEAST_PROBABILITY)
_LEAST_REACH = 2.5  # of a log loss from the typical one of its bin, beyond which it is clipped


@dataclass(frozen=True)
class RiskCounts:
    """The total of one round.

    Attributes:
        counts: shape (outputs, 2, bins), noised: the rows of the other classes, and those of the output's class.
        noise_sd: of each count.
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
        self._outputs = 1 if classes == 2 else classes
        self._edges = _NOISED_EDGES if is_noised else _EXACT_EDGES
        self._least_reach = _LEAST_REACH if is_noised else _LARGEST_LOSS
        self._shape = (self._outputs, 2, self._edges + 1)
        self.size = math.prod(self._shape) + 2

    def initial_state(self) -> State:
        """Return the tensors before the first round. `counted_at`, `counts` and `offsets` hold the newest result."""
        edges = pad(expit(GRID), self._edges)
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
            risks: shape (n, classes), the predicted probabilities. Each row's must depend on that row alone.
            outcomes: shape (n,), the index of each row's class.
            weights: shape (n,). Those of one protected unit add up to at most 1.
        """
        bins = _read_bins(state["evaluation.edges"])
        risks = np.clip(np.nan_to_num(risks), 0, 1)
        places = np.searchsorted(bins.edges, risks, "right")
        first = risks.shape[1] - self._outputs
        histograms = [
            np.bincount(places[:, own] + (self._edges + 1) * (outcomes == own), weights, 2 * (self._edges + 1))
            for own in range(first, risks.shape[1])
        ]
        rows = np.arange(len(risks))
        if first:
            typical = bins.losses[outcomes, places[:, 1]]
        else:
            typical = bins.losses[1, places[rows, outcomes]]
        losses = -np.log(np.maximum(risks[rows, outcomes], LEAST_PROBABILITY)) - typical
        offsets = np.array([losses, (risks[:, 1] - bins.risks[places[:, 1]]) * first])
        clipped = np.clip(offsets / _reaches(state, bins)[:, None], -1, 1) @ weights
        return np.append(np.concatenate(histograms) * _HISTOGRAM / math.sqrt(self._outputs), clipped * [_LOSS, _RISK])

    def step(self, index: int, state: State, total: Total) -> State:
        """Return the result of round `index`, and after the first one what the second needs."""
        scale = math.sqrt(self._outputs) / _HISTOGRAM
        counts = scale * total.values[:-2].reshape(self._shape)
        noise_sd = scale * total.noise_sd
        units = _reaches(state, _read_bins(state["evaluation.edges"])) / [_LOSS, _RISK]
        result = {
            "evaluation.counted_at": state["evaluation.edges"],
            "evaluation.counts": counts,
            "evaluation.offsets": np.column_stack([units * total.values[-2:], units * total.noise_sd]),
            "evaluation.noise_sd": np.array([noise_sd]),
            "evaluation.completed": np.ones(1),
        }
        if index:
            return result
        on_grid = counts[..., : len(GRID) + 1]
        edges = place_edges(on_grid, noise_sd, noise_sd * math.sqrt(SHARES[0] / SHARES[1]), self._edges)
        reach = max(self._least_reach, _find_reach(on_grid, noise_sd, RiskBins(edges)))
        return result | {"evaluation.edges": pad(edges, self._edges), "evaluation.reach": np.array([reach])}


def read_risk_counts(state: State) -> RiskCounts:
    """Return the newest total in a state."""
    bins = _read_bins(state["evaluation.counted_at"])
    loss, risk = (around(*each) for each in state["evaluation.offsets"].tolist())
    counts = state["evaluation.counts"][..., : len(bins.edges) + 1]
    return RiskCounts(bins, counts, float(state["evaluation.noise_sd"][0]), loss, risk)


def _read_bins(edges: Floats) -> RiskBins:
    return RiskBins(np.unique(np.clip(edges, 0, 1)))


def _reaches(state: State, bins: RiskBins) -> Floats:
    """Return the bounds on the two offsets of a row. No prediction exceeds that of the second."""
    ends = np.concatenate([[0.0], bins.edges, [1.0]])
    risk = max((ends[1:] - bins.risks).max(), (bins.risks - ends[:-1]).max())
    return np.array([np.clip(state["evaluation.reach"][0], _LEAST_REACH, _LARGEST_LOSS), risk])


def _find_reach(counts: Floats, noise_sd: float, bins: RiskBins) -> float:
    """Return how far the losses that the first round clearly saw exceed those typical of the new outer bins."""
    is_seen = counts.sum(axis=0) > 4 * noise_sd * math.sqrt(len(counts)) + 1e-3
    worst = np.array([np.append(GRID, _LARGEST_LOSS), np.append(_LARGEST_LOSS, -GRID)])
    excess = np.where(is_seen, worst - bins.losses.max(axis=1, keepdims=True), 0.0)
    return float(excess[len(counts) > 1 :].max())  # with more classes, only a row's own class has a loss
