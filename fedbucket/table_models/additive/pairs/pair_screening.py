"""Choose the pairs of columns whose interactions the additive model fits. The parent does so after a screening round.

Pairs are ranked by their *gain*: the estimated decrease in loss, minus the decrease that sampling error and noise alone
would suggest. A row's *slope* is the derivative of its bounded residual with respect to its score. The model has
one *term* for each input column.
"""

import math

import numpy as np

from fedbucket.table_models.additive.pairs.pair_basis import SCREENED, count_features, decompose
from fedbucket.table_models.additive.pairs.pair_sums import STATISTICS_SHARE, THRESHOLD_FACTOR, PairSums
from fedbucket.table_models.additive.state import PairState
from fedbucket.table_models.sums.learner import State, Total
from fedbucket.tables.rows.encoding import Floats

_CANDIDATES = 24  # the number of best pairs that the next screening round measures again
_TYPICAL_LOG_ODDS = 0.3  # the assumed size of a real interaction's weight, for two classes
_TYPICAL_DEVIATIONS = 0.15  # that size for a regression, in standard deviations of the target
_GAIN_MARGIN = 2.0  # standard deviations that are subtracted from each gain
_TINY = 1e-100  # keeps a divisor above 0

# The rounds that fit interactions also correct each column's main effect, its *curve*. The features of a curve are
# multiplied by a scale, whose square is the sum of two parts with these weights.
_PAIRED_CURVE_WEIGHT = 0.12  # multiplies the sum of the squared scales of the pairs that include the column
_BASE_CURVE_WEIGHT = 0.1  # is divided equally among all columns


def choose_pairs(sums: PairSums, state: State, total: Total, has_classes: bool) -> State:
    """Return the tensors after a screening round.

    They hold the remaining candidates, the best pairs with the scales of their features, and the sums of the squared
    residuals and of the residuals' slopes.
    """
    total = total.extrapolated  # scaled up to the rows of all clients
    fit = PairState(state)
    # The total ends with two sums that must be positive: the squared residuals and the residuals' slopes.
    # The clients scaled each by the square root of its half of `STATISTICS_SHARE`.
    floor = max(2 * total.noise_sd, 1e-9)
    scaled_statistics = np.maximum(total.values[-2:], floor)
    residual_squares, relative_slope = scaled_statistics / math.sqrt(STATISTICS_SHARE / 2)
    # The clients scaled each row's slope to 0…1. Undo that scaling.
    if has_classes:
        slope = relative_slope / 2.0  # a classification's slope is at most 1/2, so the clients doubled it
        typical_weight = _TYPICAL_LOG_ODDS
    else:
        # A regression's residual is divided by the clipping threshold, so an unclipped row has the slope 1 / threshold.
        # The clients counted each such row as 1.
        clipping_threshold = THRESHOLD_FACTOR * fit.threshold
        slope = relative_slope / clipping_threshold
        typical_weight = _TYPICAL_DEVIATIONS
    gains, gain_sds = _estimate_gains(sums, fit, total, residual_squares, slope, typical_weight)

    pairs = np.argwhere(np.triu(fit.candidates > 0, 1))  # shape (candidates, 2): the indices of both inputs
    first, second = pairs.T
    lower_bounds = gains[first, second] - _GAIN_MARGIN * gain_sds[first, second]
    # Duplicate columns give equal gains. Round to float32, so that their order is the same on every machine.
    ranking = np.argsort(-lower_bounds.astype(np.float32), kind="stable")
    shortlist = ranking[:_CANDIDATES]
    is_shortlisted = np.zeros_like(gains)
    is_shortlisted[first[shortlist], second[shortlist]] = 1.0

    # Clients scale each row's features to a norm of at most 1, so large features for one pair leave less signal for the
    # others. Give each of the best pairs a share (its squared scale) in proportion to its gain. The shares add up to
    # `confidence`, which is near 1 for clear gains and near 0 for uncertain ones.
    best = ranking[: sums.pairs]  # `sums.pairs` is the number of pairs to fit
    assured_gains = np.maximum(lower_bounds[best], 0.0)
    total_gain = assured_gains.sum()
    uncertainty = gain_sds[first[best], second[best]].sum()
    confidence = total_gain / max(total_gain + uncertainty, _TINY)
    shares = assured_gains * (confidence / max(total_gain, _TINY))
    # A pair's share counts for both of its columns.
    shares_by_column = np.bincount(pairs[best].ravel(), np.repeat(shares, 2), len(sums.terms))
    curve_shares = _PAIRED_CURVE_WEIGHT * shares_by_column + _BASE_CURVE_WEIGHT / len(sums.terms)
    return {
        "pairs.candidates": is_shortlisted,
        "model.pair_columns": pairs[best].astype(np.float64),
        "pairs.scales": np.sqrt(shares),
        "pairs.curve_scales": np.sqrt(curve_shares),
        "pairs.statistics": np.array([residual_squares, slope]),
    }


def _estimate_gains(
    sums: PairSums, fit: PairState, total: Total, residual_squares: float, slope: float, typical_weight: float
) -> tuple[Floats, Floats]:
    """Return each pair's estimated decrease in loss, and its standard deviation if there is no interaction.

    Both have shape (inputs, inputs). The loss's curvature is estimated as if the columns were independent.

    Each column's features are first decorrelated. A *direction* of a pair is the product of one such feature from each
    of its two columns. Each direction is weighted by how clearly an effect of the size `typical_weight` would stand out
    from sampling error and noise.
    """
    # Rotate the gradient into the eigenbasis of each column's features. The gradient has the shape (features,
    # features), and `is_screened` marks the entries that the clients have summed.
    variances = np.zeros(len(sums.owners))
    rotation = np.zeros(sums.is_screened.shape)
    for index, term in enumerate(sums.terms):
        in_term = sums.owners == index  # `owners` has the index of each feature's input
        basis = fit.screening_basis[:, : count_features(term, SCREENED)]
        # `mass` is the estimated number of rows at each knot of a numeric column, or in each level of a category.
        eigenvalues, eigenvectors = decompose(term, basis, fit.mass)
        variances[in_term] = eigenvalues
        rotation[np.ix_(in_term, in_term)] = eigenvectors
    gradient = np.zeros(sums.is_screened.shape)
    gradient[sums.is_screened] = total.values[:-2]  # without the sums of the squared residuals and of the slopes
    gradient = rotation.T @ gradient @ rotation

    in_candidate_pair = fit.candidates[np.ix_(sums.owners, sums.owners)]  # 1 or 0 for each two features
    product_variances = np.outer(variances, variances) * in_candidate_pair
    # The clients divided each row's features by their length, and multiplied them by √(1 − STATISTICS_SHARE).
    # `row_scale` is the combined factor for a typical row. The small constants keep divisors above 0.
    mean_squared_length = max(product_variances.sum(), 1e-12)
    row_scale = math.sqrt((1 - STATISTICS_SHARE) / mean_squared_length)
    curvature = row_scale * slope * product_variances
    sampling_variance = row_scale**2 * residual_squares * (product_variances + 1e-6)
    null_variance = sampling_variance + total.noise_sd**2  # the gradient's variance if there is no interaction
    signal = typical_weight * curvature  # the gradient that a typical interaction would cause
    # A Newton step gains in proportion to gradient² / curvature. Each squared gradient therefore gets the weight
    #     (1 / curvature) × signal² / (signal² + null_variance).
    # The equal form below avoids dividing by the curvature, which can be 0.
    weights = typical_weight**2 * curvature / (signal**2 + null_variance)

    # Add up the directions of each pair of columns.
    membership = np.eye(len(sums.terms))[sums.owners]  # shape (features, inputs): 1 at each feature's own input
    gains = membership.T @ (weights * (gradient**2 - null_variance)) @ membership
    # Without an interaction, a normal gradient's square has the mean `null_variance` and the variance 2·null_variance².
    gain_variances = 2 * membership.T @ (weights * null_variance) ** 2 @ membership
    return gains, np.sqrt(gain_variances)
