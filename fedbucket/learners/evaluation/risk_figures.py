"""The AUC, log loss and calibration of predicted probabilities, from binned counts. All of it is post-processing.

An interval has three parts. The noise is known. The sampling variance of a count is taken to be the count. Binning
hides the order and the position of the rows within a bin, which matters more the wider and the fuller the bin is.
Negative counts stay: removing them would bias the figures.
"""

import math
from collections.abc import Iterator

import numpy as np

from fedbucket.learners.evaluation.figures import (
    LARGEST_ERROR,
    TOO_FEW,
    TOO_WIDE,
    CalibrationBin,
    Evaluation,
    gather_metrics,
)
from fedbucket.learners.evaluation.risk_sums import RiskCounts
from fedbucket.learners.results.few_events import estimate_share
from fedbucket.learners.results.intervals import Estimate, Z, around, between, estimate_ratio, guard_selection
from fedbucket.tables.rows.encoding import Floats

_SIGNIFICANT = 3.0  # standard deviations of noise by which the rows of each kind must be known to exist
_WIDEST_LOSS = 0.9  # interval of a log loss up to 1, and relative to a larger one
_LARGEST_RATIO_ERROR = 0.35  # relative
_USUAL_BINNING = 0.35  # of the binning error that an interval allows for
_WIDEST_SHARE = 0.8  # of the interval of an observed share
_CALIBRATION_GROUPS = 10
_ROC_POINTS = 100
_POSITIVES = np.array([[0.0], [1.0]])


def evaluate_risks(total: RiskCounts, largest_error: float = LARGEST_ERROR) -> Evaluation:
    """Return the figures whose intervals are of use, and for the others the reason.

    Args:
        largest_error: the standard error beyond which the AUC is withheld.
    """
    is_binary = len(total.counts) == 1
    pooled = total.counts.sum(axis=0)
    noise = len(total.counts) * total.noise_sd**2
    is_row = np.array([[is_binary], [True]]) * np.ones(pooled.shape)  # with more classes, a row is positive once
    rows = around(float((is_row * pooled).sum()), math.sqrt(is_row.sum() * noise))
    area = _mean_area(total, largest_error)
    metrics = {"auc": area, "log_loss": _log_loss(total, is_row, pooled, noise)}
    if is_binary:
        metrics["predicted_over_observed"] = _predicted_over_observed(total, pooled, noise)
    evaluation = gather_metrics(metrics, rows)
    if evaluation.withheld:
        return evaluation
    roc = _roc(pooled) if isinstance(area, Estimate) else ()
    return evaluation.model_copy(update={"roc": roc, "calibration": tuple(_calibration(total, pooled, noise))})


def count_expected(total: RiskCounts) -> Estimate:
    """Return the sum of the predicted risks of two classes. Its interval is that of the noise and the binning.

    The open last bin makes the sum uncertain mainly upwards: no prediction lies below its bin's lower edge.
    """
    rows = total.counts[0].sum(axis=0)
    offset = _weigh_offset(total.risk_offset, float(np.linalg.norm(total.bins.risk_sds * np.maximum(rows, 0))))
    noise_sd = math.sqrt(2) * total.noise_sd * float(np.linalg.norm(total.bins.risks))
    low, high = around(float(total.bins.risks @ rows) + offset.value, math.hypot(noise_sd, offset.error)).ends
    at_edges = float(total.bins.edges @ rows[1:])
    least = at_edges - _SIGNIFICANT * math.sqrt(2) * total.noise_sd * float(np.linalg.norm(total.bins.edges))
    value = max((low + high) / 2, at_edges)
    return between(value, max(low, least), max(high, value + (value - max(low, least))))


def _mean_area(total: RiskCounts, largest_error: float) -> Estimate | str:
    """Return the mean AUC over the outputs. That of a class which noise hides may be anything from 0 to 1."""
    counts = total.counts
    least = _SIGNIFICANT * total.noise_sd * math.sqrt(total.counts.shape[2])
    known = (counts.sum(axis=2) > max(least, 1e-3)).all(axis=1)
    if 2 * known.sum() <= len(known):
        return TOO_FEW
    areas, variances, binning = np.array([_area(own, total) for own in counts[known]]).T
    mean = around(float(areas.mean()), math.hypot(math.sqrt(variances.sum()), binning.sum()) / len(areas)).within(0, 1)
    hidden = 1 - known.mean() if total.noise_sd else 0.0  # without noise, such a class has no rows and no AUC
    low, high = mean.ends
    widened = between(mean.value, (1 - hidden) * low, (1 - hidden) * high + hidden)
    error = max(mean.error, widened.error)
    if error <= largest_error:
        return widened.model_copy(update={"error": error})
    return TOO_WIDE


def _area(counts: Floats, total: RiskCounts) -> tuple[float, float, float]:
    """Return the AUC of counts of shape (2, bins), its variance by the delta method, and its error from binning.

    Pairs within a bin are ordered better than by chance. Their Somers' D is about that of the other pairs times the
    bin's share of the rows, and in a narrow bin of a calibrated model a sixth of its width in log-odds.
    """
    sizes = counts.sum(axis=1, keepdims=True)
    negatives, positives = counts / sizes
    wins = np.array([1 - np.cumsum(positives) + positives / 2, np.cumsum(negatives) - negatives / 2])
    binned = float(positives @ wins[1])
    variance = float((np.square((wins - binned) / sizes) * (total.noise_sd**2 + np.maximum(counts, 0))).sum())
    tied = np.clip(positives * negatives, 0, 1)
    shares = np.clip((positives + negatives) / 2, 0, 1)
    gamma = float(np.clip((2 * binned - 1) / max(1 - tied.sum(), 1e-9), -1, 1))
    within = np.sign(gamma) * np.minimum(abs(gamma) * shares, np.tanh(total.bins.widths / 6))
    doubt = np.minimum(np.maximum(shares, 0.1), np.tanh(total.bins.widths / 2))
    # With the outcomes separated, the delta method finds no sampling error, though one more row may be misplaced.
    variance += (0.5 / float(sizes.min())) ** 2
    variance *= guard_selection(float(sizes.min()) / max(total.noise_sd * math.sqrt(counts.shape[1]), 1e-9)) ** 2
    return binned + float(tied @ within) / 2, variance, float(tied @ doubt) / 2 / Z


def _log_loss(total: RiskCounts, is_row: Floats, counts: Floats, noise: float) -> Estimate | str:
    sds = is_row * total.bins.loss_sds * np.maximum(counts, 0)
    offset = _weigh_offset(total.loss_offset, float(np.linalg.norm(sds)))
    loss = estimate_ratio(
        is_row * total.bins.losses, is_row, counts, np.full(counts.shape, noise), offset, sampled=True
    )
    if loss is None:
        return TOO_FEW
    is_useful = loss.ends[1] - loss.ends[0] <= _WIDEST_LOSS * max(loss.value, 1) and loss.value > 0
    return loss.within(0) if is_useful else TOO_WIDE


def _predicted_over_observed(total: RiskCounts, counts: Floats, noise: float) -> Estimate | str:
    sds = total.bins.risk_sds * np.maximum(counts.sum(axis=0), 0)
    offset = _weigh_offset(total.risk_offset, float(np.linalg.norm(sds)))
    ratio = estimate_ratio(total.bins.risks, _POSITIVES, counts, np.full(counts.shape, noise), offset, sampled=True)
    if ratio is None:
        return TOO_FEW
    if ratio.error <= _LARGEST_RATIO_ERROR * max(ratio.value, 1):
        return ratio.within(0)
    return TOO_WIDE


def _weigh_offset(measured: Estimate | None, binning_sd: float) -> Estimate:
    """Return what to add to a sum of typical values: the measured offset, shrunk to 0 as far as noise dominates it."""
    if measured is None:
        return around(0.0, binning_sd)
    if abs(measured.value) > _SIGNIFICANT * measured.error:
        return measured
    usual = (_USUAL_BINNING * binning_sd) ** 2
    weight = usual / max(usual + measured.error**2, 1e-300)
    return around(weight * measured.value, math.hypot(weight * measured.error, (1 - weight) * binning_sd))


def _roc(counts: Floats) -> tuple[tuple[float, float], ...]:
    above = np.cumsum(counts[:, ::-1], axis=1) / counts.sum(axis=1, keepdims=True).clip(1e-9)
    rates = np.maximum.accumulate(np.clip(above, 0, 1), axis=1)[:, : -1 : math.ceil(counts.shape[1] / _ROC_POINTS)]
    return ((0.0, 0.0), *zip(rates[0].tolist(), rates[1].tolist(), strict=True), (1.0, 1.0))


def _calibration(total: RiskCounts, counts: Floats, noise: float) -> Iterator[CalibrationBin]:
    """Yield up to ten groups of neighbouring bins, without those whose observed share could be almost anything."""
    ends = np.concatenate([[0.0], total.bins.edges, [1.0]])
    for group in np.array_split(np.arange(counts.shape[1]), min(counts.shape[1], _CALIBRATION_GROUPS)):
        own = counts[:, group].sum(axis=1, keepdims=True)
        others, events = (around(count, math.sqrt(len(group) * noise)) for count in own[:, 0].tolist())
        share = estimate_share(events, others)
        if share is not None and share.ends[1] - share.ends[0] <= _WIDEST_SHARE:
            yield CalibrationBin(
                predicted=float(np.average(total.bins.risks[group], weights=counts[:, group].sum(axis=0).clip(1e-9))),
                observed=share.value,
                error=share.error,
                rows=float(own.sum()),
                low=share.low,
                high=share.high,
                predicted_from=float(ends[group[0]]),
                predicted_below=float(ends[group[-1] + 1]),
            )
