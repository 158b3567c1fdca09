"""The vector of norm at most 1 that a held-out example adds in a scoring round. `protocol.scoring` names its cells.

A score s is stored as 2s − 1, which halves the effect of the noise. Risks have the histograms of the tables'
evaluation, whose sum is their count. A flag for failed examples takes the place of that evaluation's log loss.
"""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.learners.evaluation.risk_bins import place_edges
from fedbucket.learners.evaluation.risk_sums import RiskCounts, RiskSums, read_risk_counts
from fedbucket.learners.results.intervals import estimate_from_sd
from fedbucket.learners.state_view import pad
from fedbucket.protocol.scoring import (
    CLASS_CELLS,
    CLASSES,
    COUNT,
    FAILED,
    FIRST_SCORE,
    MAX_EDGES,
    RISK_BINS,
    RISK_OFFSET,
    ScoredRound,
)
from fedbucket.protocol.settings.private_score import SCORING_ROUNDS
from fedbucket.protocol.sums import State, Total
from fedbucket.tables.rows.encoding import Floats

# Shares of the squared norm. The count and the scores divide the rest equally.
_FAILED_SHARE = 0.06
_CLASS_SHARE = 0.24
FAILED_WEIGHT = math.sqrt(_FAILED_SHARE)
CLASS_WEIGHT = math.sqrt(_CLASS_SHARE)

_RANGE_TOLERANCE = 1e-3  # rounding can take a valid score just outside [0, 1]

# `RiskSums` gives its histograms a share of 0.92, and the offset 0.02. With the small budget of four rounds, noise
# would then hide the predicted number of a rare event.
_HISTOGRAM_FACTOR = math.sqrt(0.8 / 0.92)
_OFFSET_FACTOR = math.sqrt(0.14 / 0.02)
_RISK_SUMS = RiskSums(classes=2, is_noised=True)
_SECOND_STAGE = 1  # in this stage, `RiskSums` reads a total without placing new bins


def weigh_scores(own_scores: int) -> float:
    """Return the weight of the count and of each score, given the number of names in `metrics.scores`."""
    if own_scores:
        return math.sqrt((1 - _FAILED_SHARE) / (1 + own_scores))
    return math.sqrt((1 - _FAILED_SHARE - _CLASS_SHARE) / 2)


def encode_scores(scores: Floats) -> Floats:
    """Return the vector of an example's own scores, clamped to [0, 1]. One that is not finite fails, and is 0.

    The flags of clamped scores divide the failure flag's share of the norm, so a failed example has none.
    """
    means = _encode_means(scores, weigh_scores(len(scores)))
    is_clamped = (scores < -_RANGE_TOLERANCE) | (scores > 1 + _RANGE_TOLERANCE)
    flags = np.zeros(len(scores))
    if is_clamped.any() and not means[FAILED]:
        flags[is_clamped] = FAILED_WEIGHT / math.sqrt(is_clamped.sum())
    return np.concatenate([means, flags])


def encode_accuracy(correct_share: float, labels: NDArray[Any]) -> Floats:
    """Return the vector of a classified example, which may have several labels. A share of NaN marks a failure."""
    vector = np.zeros(RISK_OFFSET + 1)
    vector[: CLASSES.start] = _encode_means(np.array([correct_share]), weigh_scores(0))
    class_counts = np.bincount(labels % CLASS_CELLS, minlength=CLASS_CELLS)
    vector[CLASSES] = CLASS_WEIGHT * class_counts / max(1, len(labels))
    return vector


def encode_failure(own_scores: int) -> Floats:
    """Return the vector of an example that has raised an error: it counts, with the score 0."""
    if own_scores:
        return encode_scores(np.full(own_scores, np.nan))
    return encode_accuracy(math.nan, np.zeros(0, np.int64))


@np.errstate(all="ignore")
def encode_risks(risks: Floats, outcomes: Floats, edges: Sequence[float]) -> Floats:
    """Return the mean vector of an example's rows; both arrays have the shape (rows,).

    A row fails if its risk is not finite, which counts as 0. It also fails, and has no bin, unless its outcome is 0 or
    1. Without `edges`, the bins are those of the first stage.
    """
    has_outcome = (outcomes == 0) | (outcomes == 1)
    has_risk = np.isfinite(risks)
    risks = np.where(has_risk, risks, 0.0)
    both_classes = np.column_stack([1 - risks, risks])
    events = (outcomes == 1).astype(np.int64)
    sums = _RISK_SUMS.sum_rows(_SECOND_STAGE, _make_state(edges), both_classes, events, has_outcome / len(risks))
    *histograms, _loss_offset, risk_offset = sums

    vector = np.zeros(RISK_OFFSET + 1)
    vector[FAILED] = FAILED_WEIGHT * np.mean(~(has_outcome & has_risk))
    vector[RISK_BINS] = _HISTOGRAM_FACTOR * np.array(histograms)
    vector[RISK_OFFSET] = _OFFSET_FACTOR * risk_offset
    return vector


def decode_risks(total: Total, edges: Sequence[float]) -> RiskCounts:
    """Return the histograms in a total of vectors that were made with these edges."""
    sums = np.append(total.values[RISK_BINS], [0.0, total.values[RISK_OFFSET]])
    scaled = read_risk_counts(_RISK_SUMS.step(_SECOND_STAGE, _make_state(edges), Total(sums, total.noise_sd)))
    assert scaled.risk_offset is not None, "`RiskSums` measures it"
    offset = estimate_from_sd(scaled.risk_offset.value / _OFFSET_FACTOR, scaled.risk_offset.error / _OFFSET_FACTOR)
    counts = scaled.counts / _HISTOGRAM_FACTOR
    return RiskCounts(scaled.bins, counts, scaled.noise_sd / _HISTOGRAM_FACTOR, risk_offset=offset)


def place_score_edges(first_round: ScoredRound) -> list[float]:
    """Return the edges of the second stage, which takes all further rounds."""
    risks = decode_risks(Total(np.array(first_round.sums), first_round.noise_sd), edges=())
    later_noise_sd = risks.noise_sd / math.sqrt(SCORING_ROUNDS - 1)
    return [float(edge) for edge in place_edges(risks.counts, risks.noise_sd, later_noise_sd, MAX_EDGES)]


def _encode_means(scores: Floats, weight: float) -> Floats:
    is_finite = np.isfinite(scores)
    clamped = np.where(is_finite, scores, 0.0).clip(0, 1)
    vector = np.zeros(FIRST_SCORE + len(scores))
    vector[FAILED] = 0.0 if is_finite.all() else FAILED_WEIGHT
    vector[COUNT] = weight
    vector[FIRST_SCORE:] = weight * (2 * clamped - 1)
    return vector


def _make_state(edges: Sequence[float]) -> State:
    state = _RISK_SUMS.initial_state()
    if not edges:
        return state
    return {**state, "evaluation.edges": pad(np.array(edges), MAX_EDGES)}
