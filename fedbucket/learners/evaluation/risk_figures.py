"""Estimate the AUC, log loss and calibration from binned predictions. This costs no further privacy budget.

An interval combines three sources of error: privacy noise, sampling and binning. The variance of the noise is known. A
count's sampling variance is taken to equal the count. Binning hides the order and the position of the rows within a
bin, which matters more the wider and the fuller the bin is.

Counts that noise has made negative are kept, because raising them to 0 would bias the estimates.

An *output* is one class against the rest; two classes have a single output. An *offset* is the difference between a sum
over the rows and the same sum computed from the bins' typical values.

The argument `total` holds the counts and offsets of all sites together. A *risk* is a predicted probability.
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
from fedbucket.learners.results.intervals import (
    Estimate,
    Z,
    estimate_from_bounds,
    estimate_from_sd,
    estimate_ratio,
    find_selection_factor,
)
from fedbucket.tables.rows.encoding import Floats

_SIGNIFICANT_SDS = 3.0  # a count or an offset is significant beyond this many standard deviations of noise
_WIDEST_LOSS = 0.9  # a log loss is withheld if its interval is wider than this × max(loss, 1)
_LARGEST_RATIO_ERROR = 0.35  # predicted over observed is withheld if its standard error exceeds this × max(ratio, 1)
_USUAL_BINNING = 0.35  # the typical binning error, as a share of the cautious `binning_sd` that intervals use
_WIDEST_SHARE = 0.8  # a calibration group is left out if the interval of its observed share is wider than this
_MIN_D_MARGIN = 0.1  # Somers' D within a bin is assumed to be at least this uncertain, unless the bin is narrow
_EMPTY_COUNT = 1e-3  # a count up to this is taken for 0, also without noise
_TINY = 1e-9  # keeps a divisor above 0
_CALIBRATION_GROUPS = 10
_ROC_POINTS = 100
_POSITIVES = np.array([[0.0], [1.0]])  # selects the rows with the outcome from counts of shape (2, bins)


def evaluate_risks(total: RiskCounts, largest_error: float = LARGEST_ERROR) -> Evaluation:
    """Return the metrics whose intervals are narrow enough to be useful, and why each other metric is withheld.

    Args:
        largest_error: the standard error beyond which the AUC is withheld.
    """
    is_binary = len(total.counts) == 1
    pooled = total.counts.sum(axis=0)  # from shape (outputs, 2, bins) to (2, bins): negative rows, then positive rows
    noise_variance = len(total.counts) * total.noise_sd**2
    row_cells = _select_row_cells(pooled.shape, is_binary)
    row_count = float((row_cells * pooled).sum())
    row_count_sd = math.sqrt(row_cells.sum() * noise_variance)
    rows = estimate_from_sd(row_count, row_count_sd)

    auc = _estimate_mean_auc(total, largest_error)
    metrics = {"auc": auc, "log_loss": _estimate_log_loss(total, row_cells, pooled, noise_variance)}
    if is_binary:
        metrics["predicted_over_observed"] = _predicted_over_observed(total, pooled, noise_variance)
    evaluation = gather_metrics(metrics, rows)
    if evaluation.withheld:
        return evaluation
    roc = _compute_roc_curve(pooled) if isinstance(auc, Estimate) else ()
    calibration = tuple(_list_calibration_bins(total, pooled, noise_variance))
    return evaluation.model_copy(update={"roc": roc, "calibration": calibration})


def count_expected(total: RiskCounts) -> Estimate:
    """Return the expected number of events of a binary outcome, which is the sum of the predicted risks.

    The interval covers the noise and the binning. It extends mainly upwards, because the last bin is open-ended,
    whereas no prediction lies below its bin's lower edge.
    """
    rows_by_bin = total.counts[0].sum(axis=0)  # from shape (2, bins) to (bins,)
    binning_sd = float(np.linalg.norm(total.bins.risk_sds * np.maximum(rows_by_bin, 0)))
    offset = _shrink_offset(total.risk_offset, binning_sd)
    # A bin's rows are the sum of two noised counts, hence the factor √2.
    noise_sd = math.sqrt(2) * total.noise_sd * float(np.linalg.norm(total.bins.risks))
    expected = float(total.bins.risks @ rows_by_bin) + offset.value
    low, high = estimate_from_sd(expected, math.hypot(noise_sd, offset.error)).ends

    # The sum would be smallest if every prediction lay at its bin's lower edge. Use that sum as a floor for the
    # estimate and, after allowing for its noise, for the interval.
    sum_at_lower_edges = float(total.bins.edges @ rows_by_bin[1:])  # the first bin's lower edge is 0
    margin_per_bin = _SIGNIFICANT_SDS * math.sqrt(2) * total.noise_sd
    noise_margin = margin_per_bin * float(np.linalg.norm(total.bins.edges))
    lowest_plausible = sum_at_lower_edges - noise_margin
    midpoint = (low + high) / 2  # equals `expected`, up to rounding
    value = max(midpoint, sum_at_lower_edges)
    low = max(low, lowest_plausible)
    high = max(high, value + (value - low))  # the interval extends at least as far up as down
    return estimate_from_bounds(value, low, high)


def _select_row_cells(shape: tuple[int, ...], is_binary: bool) -> Floats:
    """Return a 0/1 mask of shape (2, bins) that selects the pooled counts whose sum is the number of rows.

    With two classes, each row is counted once, so all counts are selected. With more, a row is counted as a positive of
    its own class and as a negative of every other class, so only the positives are selected.
    """
    all_cells = np.ones(shape)
    if is_binary:
        return all_cells
    return np.asarray(all_cells * _POSITIVES)


def _estimate_mean_auc(total: RiskCounts, largest_error: float) -> Estimate | str:
    """Return the mean AUC over the outputs, or why it is withheld.

    A class whose count is lost in the noise could have any AUC from 0 to 1, and widens the interval accordingly.
    """
    # An output is visible if its numbers of positive and of negative rows both stand out from the noise.
    bin_count = total.counts.shape[2]  # the counts have the shape (outputs, 2, bins)
    min_rows = _SIGNIFICANT_SDS * total.noise_sd * math.sqrt(bin_count)
    rows_by_outcome = total.counts.sum(axis=2)
    is_visible = (rows_by_outcome > max(min_rows, _EMPTY_COUNT)).all(axis=1)
    most_are_visible = is_visible.sum() > len(is_visible) / 2
    if not most_are_visible:
        return TOO_FEW
    estimates_by_output = [_estimate_auc(counts, total) for counts in total.counts[is_visible]]
    aucs, variances, binning_sds = np.array(estimates_by_output).T
    # The outputs' random errors are treated as independent, but their binning errors may all have the same sign.
    random_error = math.sqrt(variances.sum())
    binning_error = binning_sds.sum()
    mean_error = math.hypot(random_error, binning_error) / len(aucs)
    mean = estimate_from_sd(float(aucs.mean()), mean_error).within(0, 1)

    # Find the share of the classes that noise hides. Without noise, an invisible class has no rows, and is ignored.
    hidden_share = 0.0
    if total.noise_sd:
        hidden_share = 1 - is_visible.mean()
    low, high = mean.ends
    # The hidden classes count with an AUC of 0 at the lower end, and of 1 at the upper end.
    widened_low = (1 - hidden_share) * low
    widened_high = (1 - hidden_share) * high + hidden_share
    widened = estimate_from_bounds(mean.value, widened_low, widened_high)
    # `widened.error` is derived from an interval that was clipped to [0, 1], so it can be smaller than `mean.error`.
    error = max(mean.error, widened.error)
    if error <= largest_error:
        return widened.model_copy(update={"error": error})
    return TOO_WIDE


def _estimate_auc(counts: Floats, total: RiskCounts) -> tuple[float, float, float]:
    """Return the AUC of counts of shape (2, bins), its variance by the delta method, and its error from binning."""
    rows_by_outcome = counts.sum(axis=1, keepdims=True)
    negatives, positives = counts / rows_by_outcome
    # For each bin, the shares of positives ranked above it and of negatives ranked below it. Its own rows count half.
    positives_above = 1 - np.cumsum(positives) + positives / 2
    negatives_below = np.cumsum(negatives) - negatives / 2
    binned_auc = float(positives @ negatives_below)

    slopes = (np.array([positives_above, negatives_below]) - binned_auc) / rows_by_outcome  # ∂AUC / ∂count
    count_variances = total.noise_sd**2 + np.maximum(counts, 0)
    variance = float((np.square(slopes) * count_variances).sum())
    # With perfect separation, the delta method finds no sampling error. Allow for one further row of the rarer
    # outcome, ranked at random, which would lower the AUC by about 0.5 / rarer_rows.
    rarer_rows = float(rows_by_outcome.min())
    variance += (0.5 / rarer_rows) ** 2
    rows_sd = max(total.noise_sd * math.sqrt(counts.shape[1]), _TINY)
    # `_estimate_mean_auc` uses an output only if its counts stand out from the noise. A small count passes that test
    # mainly when noise has raised it, so widen the interval to allow for this selection.
    variance *= find_selection_factor(rarer_rows / rows_sd) ** 2

    auc, binning_sd = _correct_for_ties(binned_auc, negatives, positives, total.bins.widths)
    return auc, variance, binning_sd


def _correct_for_ties(binned_auc: float, negatives: Floats, positives: Floats, widths: Floats) -> tuple[float, float]:
    """Return the AUC corrected for binning, and the standard deviation of the remaining binning error.

    Binning treats the pairs within a bin as ties, although the model orders them better than chance. The correction
    takes the smaller of two estimates of their Somers' D (2·AUC − 1). The first is the D of the untied pairs times the
    bin's share of the rows. The second, for a narrow bin of a calibrated model, is a sixth of the width in log-odds.

    Args:
        negatives, positives: each bin's share of the rows without the outcome, and of the rows with it.
        widths: each bin's width in log-odds.
    """
    tied_pairs = np.clip(positives * negatives, 0, 1)
    row_shares = np.clip((positives + negatives) / 2, 0, 1)
    untied_pairs = max(1 - tied_pairs.sum(), _TINY)
    # Ties add 0 to the overall D, so dividing it by the share of untied pairs gives the D of those pairs.
    d_between = float(np.clip((2 * binned_auc - 1) / untied_pairs, -1, 1))
    d_by_share = abs(d_between) * row_shares
    d_by_width = np.tanh(widths / 6)  # tanh keeps the D of a wide bin within 1
    d_within = np.sign(d_between) * np.minimum(d_by_share, d_by_width)
    # The margins are half-widths of 95 % intervals of `d_within`. A fuller bin gets a wider margin, up to a limit that
    # is about three times `d_by_width` for a narrow bin.
    d_margins = np.minimum(np.maximum(row_shares, _MIN_D_MARGIN), np.tanh(widths / 2))
    auc = binned_auc + float(tied_pairs @ d_within) / 2  # AUC = (1 + D) / 2
    binning_sd = float(tied_pairs @ d_margins) / 2 / Z  # Z converts a 95 % margin to a standard deviation
    return auc, binning_sd


def _estimate_log_loss(total: RiskCounts, row_cells: Floats, counts: Floats, noise_variance: float) -> Estimate | str:
    """Return the mean log loss, or why it is withheld. `row_cells` is the mask from `_select_row_cells`."""
    binning_sds = row_cells * total.bins.loss_sds * np.maximum(counts, 0)
    offset = _shrink_offset(total.loss_offset, float(np.linalg.norm(binning_sds)))
    loss_per_row = row_cells * total.bins.losses
    variances = np.full(counts.shape, noise_variance)
    loss = estimate_ratio(loss_per_row, row_cells, counts, variances, offset, sampled=True)  # total loss / rows
    if loss is None:
        return TOO_FEW
    is_useful = loss.width <= _WIDEST_LOSS * max(loss.value, 1) and loss.value > 0
    return loss.within(minimum=0) if is_useful else TOO_WIDE


def _predicted_over_observed(total: RiskCounts, counts: Floats, noise_variance: float) -> Estimate | str:
    """Return the expected number of events divided by the observed number, or why that ratio is withheld."""
    binning_sds = total.bins.risk_sds * np.maximum(counts.sum(axis=0), 0)  # `counts` has the shape (2, bins)
    offset = _shrink_offset(total.risk_offset, float(np.linalg.norm(binning_sds)))
    variances = np.full(counts.shape, noise_variance)
    ratio = estimate_ratio(total.bins.risks, _POSITIVES, counts, variances, offset, sampled=True)
    if ratio is None:
        return TOO_FEW
    if ratio.error <= _LARGEST_RATIO_ERROR * max(ratio.value, 1):
        return ratio.within(minimum=0)
    return TOO_WIDE


def _shrink_offset(measured: Estimate | None, binning_sd: float) -> Estimate:
    """Return the correction to a sum that was computed from the bins' typical values.

    The correction is the measured offset. Unless that offset is significant, it is shrunk towards 0, as the posterior
    mean under a normal prior.

    Args:
        binning_sd: a cautious standard deviation of the sum's error if it is not corrected.
    """
    if measured is None:
        return estimate_from_sd(0.0, binning_sd)
    if abs(measured.value) > _SIGNIFICANT_SDS * measured.error:
        return measured
    prior_variance = (_USUAL_BINNING * binning_sd) ** 2
    total_variance = max(prior_variance + measured.error**2, 1e-300)  # the floor prevents a division by 0
    weight = prior_variance / total_variance
    measurement_error = weight * measured.error
    uncorrected_error = (1 - weight) * binning_sd
    return estimate_from_sd(weight * measured.value, math.hypot(measurement_error, uncorrected_error))


def _compute_roc_curve(counts: Floats) -> tuple[tuple[float, float], ...]:
    """Return the points (false positive rate, true positive rate) from counts of shape (2, bins), negatives first."""
    # Lower the threshold bin by bin, starting at the highest risk.
    rows_above = np.cumsum(counts[:, ::-1], axis=1)
    rows_by_outcome = counts.sum(axis=1, keepdims=True)
    shares_above = rows_above / rows_by_outcome.clip(min=_TINY)
    # Noised counts can be negative, so force the rates to lie in [0, 1] and never to decrease.
    rates = np.maximum.accumulate(np.clip(shares_above, 0, 1), axis=1)
    stride = math.ceil(counts.shape[1] / _ROC_POINTS)
    # Thin the points out. The last bin is skipped, because the end point (1, 1) stands for it.
    false_positive_rates, true_positive_rates = rates[:, :-1:stride].tolist()
    return ((0.0, 0.0), *zip(false_positive_rates, true_positive_rates, strict=True), (1.0, 1.0))


def _list_calibration_bins(total: RiskCounts, counts: Floats, noise_variance: float) -> Iterator[CalibrationBin]:
    """Yield up to ten groups of neighbouring bins. A group is skipped if its observed share is too uncertain."""
    ends = np.concatenate([[0.0], total.bins.edges, [1.0]])
    bin_count = counts.shape[1]
    for group in np.array_split(np.arange(bin_count), min(bin_count, _CALIBRATION_GROUPS)):
        non_events, events = counts[:, group].sum(axis=1).tolist()  # `counts` has the shape (2, bins)
        noise_sd = math.sqrt(len(group) * noise_variance)
        share = estimate_share(estimate_from_sd(events, noise_sd), estimate_from_sd(non_events, noise_sd))
        if share is not None and share.width <= _WIDEST_SHARE:
            rows_by_bin = counts[:, group].sum(axis=0).clip(_TINY)
            yield CalibrationBin(
                predicted=float(np.average(total.bins.risks[group], weights=rows_by_bin)),
                observed=share.value,
                error=share.error,
                rows=non_events + events,
                low=share.low,
                high=share.high,
                predicted_from=float(ends[group[0]]),
                predicted_below=float(ends[group[-1] + 1]),
            )
