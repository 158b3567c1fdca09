"""Gradient boosting on rows in one place, with the number of trees chosen by cross-validation.

The federated learner grows many trees at once to save rounds. Its histograms are large, which makes it too slow for
many local fits. This module instead adds one tree at a time. Both produce `BoostedTrees`.

A *fit* is one of the models that are trained side by side: one on all rows, and one per fold. A *cut* is a boundary
between two bins of a numeric column. A row's *curvature* is the second derivative of its loss. Under the log link, the
target's values are called *amounts*. `round_increments` rounds scores to the fixed precision of a stored forest.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import NamedTuple

import numpy as np
from numpy.random import Generator, default_rng  # noqa: TID251 - the caller gives the seed
from numpy.typing import NDArray

from fedbucket.comparisons.baselines.local_growth import L2_PENALTY, BinnedRows, LeafSplit, Sample, grow_trees
from fedbucket.comparisons.cross_validation import measure_loss
from fedbucket.protocol.settings import Category, Table
from fedbucket.table_models.sums.link import find_balancing_shift, measure_tweedie_loss, read_offsets
from fedbucket.table_models.sums.softmax import class_probabilities
from fedbucket.table_models.trees.binning import LARGEST, as_float32, bin_rows, choose_cuts
from fedbucket.table_models.trees.forest import (
    LEAVES,
    UNUSED,
    Forest,
    Indices,
    count_words,
    pack_sides,
    round_increments,
)
from fedbucket.table_models.trees.model import BoostedTrees, count_bins
from fedbucket.table_models.trees.schedule import SPLITS
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

# The final model gets this many times the folds' best number of trees, because it has more rows than a fold.
_FINAL_TREES_FACTOR = 1.2
_MIN_PROGRESS = 0.002  # the least relative decrease of the validation loss that counts as progress
_ROW_SHARE = 0.8  # this share of the rows chooses the splits of one tree; all rows give its leaves' values
_MAX_SAMPLED_ROWS = 20_000  # the largest expected size of that sample
_MIN_CUTS = 32
_MAX_CUTS = 254
# The smallest summed curvature that a leaf may have.
_MIN_NUMERIC_CURVATURE = 5.0  # for a numeric target; under the squared loss, this is five rows
_MIN_CLASS_CURVATURE = 0.3  # for classes
_SMALLEST_MEAN = 1e-12  # the floor of the mean amount, because all amounts may be 0 at a site
# With more classes than this, splits are chosen on this many random projections of the residuals (Iosipoi and
# Vakhrushev, 2022).
_SKETCH_SIZE = 4


class Effort(NamedTuple):
    """The settings that trade a fit's time against its accuracy.

    Attributes:
        rate: the learning rate.
        most_trees: the maximum number of trees.
        patience: boosting ends once this many consecutive trees have hardly lowered the validation loss.
        rows_per_cut: a numeric column gets about one cut for this many rows.
    """

    rate: float
    most_trees: int
    patience: int
    rows_per_cut: int


QUICK = Effort(rate=0.1, most_trees=300, patience=10, rows_per_cut=16)
THOROUGH = Effort(rate=0.05, most_trees=600, patience=40, rows_per_cut=4)


def fit_boosting(
    table: Table, rows: Columns, validated: Sequence[Indices], seed: int, effort: Effort = QUICK
) -> tuple[BoostedTrees, Floats]:
    """Return the trees fitted to all rows, and the out-of-fold scores of the validation rows.

    For a numeric target, the scores are in the target's unit. Under the log link, they are logarithms of the amount per
    unit of exposure.

    Args:
        validated: the validation rows of each fold. The returned scores follow this order.
    """
    cuts = _place_cuts(table, rows, effort.rows_per_cut)
    random = default_rng(seed)
    binned = _bin_inputs(table, cuts, rows)
    observed, centre, scale = _encode_targets(table, rows)

    # Fit 0 uses all rows, and fit k leaves out fold k. All fits grow side by side.
    fit_count = 1 + len(validated)
    validation_rows = np.concatenate(validated)
    validation_fits = np.repeat(np.arange(1, fit_count), [len(fold) for fold in validated])
    out_of_fold = (validation_fits, validation_rows)  # indexes each row in the fit that leaves it out
    is_fitted = np.ones((fit_count, len(rows)), bool)
    is_fitted[out_of_fold] = False

    intercepts = np.array([_choose_intercept(table, observed[fit_rows]) for fit_rows in is_fitted])
    offsets, log_mean_exposure = _read_scaled_offsets(table, rows)
    centre -= log_mean_exposure  # the returned model takes unscaled exposures
    scores = intercepts[:, None, :] + offsets  # shape (fits, n, outputs)
    if table.classes:
        targets = rows.values[table.target][validation_rows]  # the loss takes class indices, not indicators
    else:
        targets = observed[validation_rows, 0]

    trees: list[tuple[list[LeafSplit], Floats]] = []
    best_scores = scores[out_of_fold]
    losses = [_sum_losses(table, scores[out_of_fold], targets)]
    while len(trees) < effort.most_trees and not _has_stalled(losses, effort.patience):
        residuals, curvatures = _differentiate(table, scores, observed)
        sample = _draw_sample(table, is_fitted, residuals, curvatures, random)
        # `leaves` has each row's leaf in every fit, shape (fits, n). `splits` are those of fit 0 only.
        leaves, splits = grow_trees(binned, sample, fit_count, random)
        leaves += LEAVES * np.arange(fit_count)[:, None]  # number the leaves of all fits consecutively
        newton_steps = _compute_newton_steps(leaves, is_fitted, residuals, curvatures)
        values = round_increments(effort.rate * newton_steps)  # shape (fits × LEAVES, outputs)
        scores += values.take(leaves, axis=0)
        trees.append((splits, values[:LEAVES]))  # keep only the tree of fit 0
        losses.append(_sum_losses(table, scores[out_of_fold], targets))
        if losses[-1] < min(losses[:-1]):
            best_scores = scores[out_of_fold]

    best_tree_count = int(np.argmin(losses))  # entry k is the validation loss with k trees
    tree_count = round(_FINAL_TREES_FACTOR * best_tree_count)
    forest = _build_forest(count_bins(table, cuts), trees[:tree_count], intercepts[0])
    model = BoostedTrees(table, forest, cuts, centre, scale)
    if table.has_log_link:
        model = _match_observed_total(model, rows)
    # Take the exposures out of the scores, and undo the standardisation of the target.
    return model, model.centre + scale * (best_scores - offsets[validation_rows])


def _read_scaled_offsets(table: Table, rows: Columns) -> tuple[Floats, float]:
    """Return the rows' offsets with the exposures scaled to a mean of 1, and the logarithm of the original mean.

    A row's offset is the logarithm of its exposure, such as its time under observation, or 0 without exposures.
    `_encode_targets` scales the amounts to a mean of 1 as well, so the intercept 0 is a good start.
    """
    offsets = read_offsets(table, rows)
    log_mean_exposure = float(np.log(np.exp(offsets).mean()))
    offsets -= log_mean_exposure
    return offsets, log_mean_exposure


def _match_observed_total(model: BoostedTrees, rows: Columns) -> BoostedTrees:
    """Rescale a model with the log link to the observed total, because trees that stop early predict too little."""
    shift = find_balancing_shift(model.outputs(rows.values), rows.values[model.table.target])
    return replace(model, centre=model.centre + shift)


def _sum_losses(table: Table, scores: Floats, targets: Floats) -> float:
    if table.has_log_link:
        losses, _, _ = measure_tweedie_loss(scores[:, 0], targets)
        return float(losses.sum())
    loss, _ = measure_loss(scores, targets)
    return loss


def _has_stalled(losses: Sequence[float], patience: int) -> bool:
    """Return whether the last `patience` trees have failed to lower the best loss by the share `_MIN_PROGRESS`."""
    if len(losses) <= patience:
        return False
    earlier_best = min(losses[:-patience])
    return min(losses) >= (1 - _MIN_PROGRESS) * earlier_best


def _place_cuts(table: Table, rows: Columns, rows_per_cut: int) -> Floats:
    """Return one row of cuts per numeric or date input. The rows are padded to equal length with `LARGEST`."""
    numeric_inputs = {name: column for name, column in table.features.items() if not isinstance(column, Category)}
    max_cuts = int(np.clip(len(rows) // rows_per_cut, _MIN_CUTS, _MAX_CUTS))
    cuts = np.full((len(numeric_inputs), max_cuts), LARGEST)
    for padded_cuts, (name, column) in zip(cuts, numeric_inputs.items(), strict=True):
        if name == table.exposure_column:
            continue  # the exposure is an offset, so it gets no cuts to split on
        values = as_float32(column, rows.values[name])
        distinct, counts = np.unique(values[~np.isnan(values)], return_counts=True)
        midpoints = (distinct[:-1] + distinct[1:]) / 2
        column_cuts = choose_cuts(midpoints, counts.astype(np.float64), max_cuts)
        padded_cuts[: len(column_cuts)] = column_cuts
    return cuts


def _bin_inputs(table: Table, cuts: Floats, rows: Columns) -> BinnedRows:
    """Return the rows' bins. The empty bins that come from padding a column's cuts are removed."""
    is_category = np.array([isinstance(column, Category) for column in table.features.values()])
    widths = np.array(count_bins(table, cuts))
    # `cuts` has one row per numeric input, padded with LARGEST.
    cut_counts = (cuts < LARGEST).sum(axis=1)
    widths[~is_category] = cut_counts + 2  # k cuts make k + 1 bins, and missing values have one more
    padded_bins = bin_rows(table, cuts, rows.values)  # shape (inputs, n)
    # `bin_rows` puts missing numbers in a bin after the padding. Move them to the column's new last bin.
    last_bins = widths[:, None] - 1
    bins = np.minimum(padded_bins, last_bins)
    return BinnedRows(bins, widths, is_category)


def _encode_targets(table: Table, rows: Columns) -> tuple[Floats, float, float]:
    """Return the encoded targets, shape (n, outputs), and the centre and scale of a numeric target.

    Classes become indicators, and of two classes only the second gets one. Amounts are divided by their mean, so on the
    log scale their centre is the logarithm of that mean. Any other target is standardised.
    """
    targets = rows.values[table.target]
    classes = len(table.classes)
    if classes:
        indicators = np.eye(classes)[targets]
        if classes == 2:
            indicators = indicators[:, 1:]
        return indicators, 0.0, 1.0
    if table.has_log_link:
        mean = max(float(targets.mean()), _SMALLEST_MEAN)
        return targets[:, None] / mean, float(np.log(mean)), 1.0
    centre = float(targets.mean())
    scale = float(targets.std()) or 1.0
    return (targets[:, None] - centre) / scale, centre, scale


def _choose_intercept(table: Table, observed: Floats) -> Floats:
    """Return the constant scores from which boosting starts. `observed` has the shape (n, outputs)."""
    if table.has_log_link:
        return np.zeros(1)
    if not table.classes:
        return round_increments(observed.mean(axis=0))
    counts = observed.sum(axis=0) + 0.5  # half a row per class keeps the logit of an empty class finite
    if len(table.classes) == 2:  # `counts` has only the second class
        first_class_rows = len(observed) - observed.sum(axis=0)
        reference_count = first_class_rows + 0.5
    else:
        reference_count = counts.mean()
    return round_increments(np.log(counts / reference_count))


def _differentiate(table: Table, scores: Floats, observed: Floats) -> tuple[Floats, Floats]:
    """Return the residuals and curvatures, shape (fits, n, outputs)."""
    if table.has_log_link:
        _, slopes, curvatures = measure_tweedie_loss(scores, observed)
        return -slopes, curvatures
    if not table.classes:
        return observed - scores, np.ones_like(scores)
    outputs = scores.shape[2]
    probabilities = class_probabilities(scores.reshape(-1, outputs))
    risks = probabilities[:, -outputs:].reshape(scores.shape)  # of two classes, only the second has a score
    return observed - risks, risks * (1 - risks)


def _draw_sample(
    table: Table, is_fitted: NDArray[np.bool_], residuals: Floats, curvatures: Floats, random: Generator
) -> Sample:
    """Draw the rows that choose the next tree's splits, with their curvatures and residuals in each fit."""
    _, row_count, outputs = residuals.shape
    is_drawn = random.random(row_count) < min(_ROW_SHARE, _MAX_SAMPLED_ROWS / row_count)
    fits, rows = np.nonzero(is_fitted & is_drawn)
    sampled_residuals = residuals[fits, rows]  # shape (samples, outputs)
    if outputs > _SKETCH_SIZE:
        sampled_residuals = sampled_residuals @ random.normal(size=(outputs, _SKETCH_SIZE))
    elif outputs > 1:
        # A category's levels are sorted by the first output, so shuffle the classes to give each a chance to be first.
        sampled_residuals = sampled_residuals[:, random.permutation(outputs)]
    # Shape (channels, samples): the curvature summed over the outputs, and then the residuals.
    channels = np.ascontiguousarray(np.vstack([curvatures[fits, rows].sum(axis=1), sampled_residuals.T]))
    return Sample(fits, rows, channels, _MIN_CLASS_CURVATURE if table.classes else _MIN_NUMERIC_CURVATURE)


def _compute_newton_steps(
    leaves: Indices, is_fitted: NDArray[np.bool_], residuals: Floats, curvatures: Floats
) -> Floats:
    """Return the penalised Newton step of each leaf of each fit, shape (fits × LEAVES, outputs)."""
    leaf_residuals = _sum_leaves(leaves, is_fitted, residuals)
    leaf_curvatures = _sum_leaves(leaves, is_fitted, curvatures)
    return leaf_residuals / (leaf_curvatures + L2_PENALTY)


def _sum_leaves(leaves: Indices, is_fitted: NDArray[np.bool_], values: Floats) -> Floats:
    """Return the sums over the fitted rows of each leaf of each fit, shape (fits × LEAVES, outputs)."""
    sums = []
    for output_values in np.moveaxis(values, 2, 0):
        fitted_values = (output_values * is_fitted).ravel()
        sums.append(np.bincount(leaves.ravel(), weights=fitted_values, minlength=len(leaves) * LEAVES))
    return np.column_stack(sums)


def _build_forest(bins: tuple[int, ...], trees: Sequence[tuple[list[LeafSplit], Floats]], intercept: Floats) -> Forest:
    """Convert trees, each given as its splits and its leaves' values, to a forest.

    A forest stores increments, so a leaf's whole value becomes the increment of the last split on the path to it.
    """
    shape = (max(len(trees), 1), SPLITS)  # if no tree helped, the forest has one tree without splits
    words = count_words(bins)  # how many packed numbers a split needs to store the side of each bin, one bit per bin
    columns = np.full(shape, UNUSED, np.intp)
    leaves = np.zeros(shape, np.intp)
    sides = np.zeros((*shape, words), np.uint64)
    increments = np.zeros((*shape, 2, len(intercept)))
    for tree, (splits, values) in enumerate(trees):
        last_splits: dict[int, tuple[int, int]] = {}  # by leaf: the split, and its side (0 is left, 1 is right)
        for split, (leaf, column, goes_right) in enumerate(splits):
            columns[tree, split] = column
            leaves[tree, split] = leaf
            sides[tree, split] = pack_sides(_pad_sides(goes_right, bins[column]), words)
            last_splits[leaf] = (split, 0)
            last_splits[split + 1] = (split, 1)  # the right side of split s becomes the new leaf s + 1
        for leaf, (split, side) in last_splits.items():
            increments[tree, split, side] = values[leaf]
        if not splits:  # a tree with a single leaf adds a constant
            intercept = intercept + values[0]
    steps = np.zeros(shape, np.intp)  # the federated step that made each split; a local fit has no such steps
    return Forest(bins, columns, leaves, steps, sides, increments, intercept)


def _pad_sides(goes_right: NDArray[np.bool_], bins: int) -> NDArray[np.bool_]:
    """Extend a split's sides to `bins` entries, by restoring the empty bins that `_bin_inputs` removed.

    They go to the same side as the largest values. The bin of missing values stays last.
    """
    value_sides = goes_right[:-1]
    missing_side = goes_right[-1]
    padded = np.full(bins, value_sides[-1])
    padded[: len(value_sides)] = value_sides
    padded[-1] = missing_side
    return padded
