"""A client's sum in a fitting round of boosted trees: the model's loss, and the histograms for choosing splits.

Each completed fitting round is one *step*. An *open* node is a leaf that the step may split. For each open node and
bin, a histogram has several *channels*: the summed residuals, the summed *curvatures* (second derivatives of the loss;
only for classification) and the number of rows.

A `Growth` plans the histograms of one unfinished tree in one step. Its field `nodes` is the number of open nodes for
which they have room. The tree may have fewer.

Every row's values are rounded to multiples of `STEP`, which secure aggregation's fixed-point format represents exactly.
Sums are therefore exact, and do not depend on the order of the rows, on how they are divided over sites, or on secure
aggregation.
"""

import math
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.settings import Table
from fedbucket.protocol.sums import State
from fedbucket.table_models.sums.softmax import class_probabilities
from fedbucket.table_models.trees.binning import bin_rows
from fedbucket.table_models.trees.forest import LEAVES, UNUSED, Forest, Indices
from fedbucket.table_models.trees.schedule import Growth, Schedule
from fedbucket.table_models.trees.state import MIN_TARGET_SCALE, TreesState
from fedbucket.tables.rows.columns import Columns
from fedbucket.tables.rows.encoding import Floats

STEP = 2.0**-20  # the rounding unit of a row's values; unrelated to the steps of boosting
LOSSES = 3  # the length of a loss summary: the number of rows, their loss, and their loss before the last step

_LARGEST_RESIDUAL = 256.0  # residuals are clipped to this many standard deviations of the target
_CHUNK_ROWS = 2**15
_SPARSE_SHARE = 0.6  # if a smaller share of the rows is in open leaves, only those rows are summed
# To save one `bincount`, each row adds this to the curvature of its first output. A bin's sum is then
# rows × _COUNT_UNIT + curvatures. A curvature p(1 − p) is at most ¼, so those of a chunk add up to at most 2¹³, and
# division with remainder recovers both parts exactly.
_COUNT_UNIT = 2.0**14


def _is_new_tree(growth: Growth) -> bool:
    """Return whether a tree has only its root. Every deeper level has room for several open nodes."""
    return growth.nodes == 1


def open_leaves(forest: Forest, growth: Growth, step: int) -> Indices:
    """Return the leaves that may be split: the leaves that the previous step created, or a new tree's root."""
    if _is_new_tree(growth):
        return np.zeros(1, np.intp)
    has_split = forest.columns[growth.tree] != UNUSED  # one entry for each split that a tree can store
    is_from_previous_step = forest.steps[growth.tree] == step - 1
    splits = np.flatnonzero(has_split & is_from_previous_step)
    # The left side of split s keeps the number of the divided leaf, and the right side becomes leaf s + 1.
    left_and_right = np.column_stack([forest.leaves[growth.tree, splits], splits + 1])
    return left_and_right.ravel()[: growth.nodes]


class StepSums:
    """The sums of one step, for the forest in a global model."""

    def __init__(self, table: Table, schedule: Schedule, state: State, step: int) -> None:
        self._table = table
        self._schedule = schedule
        self._step = step
        stored = TreesState(state)
        self._cuts = np.sort(stored.cuts, axis=1)  # shape (numeric inputs, cuts)
        self._centre = stored.target_centre
        self._scale = max(stored.target_scale, MIN_TARGET_SCALE)
        self._forest = Forest.from_state(schedule, state, step)
        self._values_now = self._forest.leaf_values()
        self._values_before = self._forest.leaf_values(steps=step - 1)  # without the previous step's splits

    def sum_losses(self, rows: Columns) -> Floats:
        """Return the rows' loss summary, shape (LOSSES,)."""
        total = np.zeros(LOSSES)
        for chunk in rows.chunks(_CHUNK_ROWS):
            leaves = self._forest.find_leaves(bin_rows(self._table, self._cuts, chunk.values))
            _, chunk_losses = self._score(chunk, leaves)
            total += chunk_losses
        return total

    def sum_histograms(self, rows: Columns, histograms: Floats) -> Floats:
        """Add the rows to `histograms`, in the layout of `split_histograms`. Return the rows' loss summary."""
        losses = np.zeros(LOSSES)
        growths = self._schedule.growths(self._step)  # the unfinished trees, each with its candidate columns
        by_tree = split_histograms(self._schedule, growths, histograms)
        for chunk in rows.chunks(_CHUNK_ROWS):
            bins = bin_rows(self._table, self._cuts, chunk.values)
            leaves = self._forest.find_leaves(bins)
            scores, chunk_losses = self._score(chunk, leaves)
            losses += chunk_losses
            derivatives = self._differentiate(scores, chunk.values[self._table.target])
            for growth, by_column in zip(growths, by_tree, strict=True):
                self._add_tree(growth, by_column, bins, leaves, derivatives)
        return losses

    def _add_tree(
        self,
        growth: Growth,
        by_column: list[Floats],
        bins: list[Indices],
        leaves: NDArray[np.uint8],
        derivatives: Floats,
    ) -> None:
        """Add a chunk of rows to the histograms of one tree's open leaves, in place.

        Args:
            by_column: the histograms of each of `growth.columns`, shape (channels, nodes, bins).
            bins: the rows' bins in each input.
            leaves: each row's leaf in each tree, shape (n, trees).
            derivatives: the residuals and curvatures from `_differentiate`.
        """
        opened = open_leaves(self._forest, growth, self._step)
        if not len(opened):
            return
        node_of_leaf = np.full(LEAVES, growth.nodes)  # rows of closed leaves go to a spare node, which is dropped below
        node_of_leaf[opened] = np.arange(len(opened))
        if _is_new_tree(growth):
            nodes = np.zeros(len(leaves), np.intp)  # every row is in the root
        else:
            nodes = node_of_leaf[leaves[:, growth.tree]]

        rows: slice | Indices = slice(None)
        is_open = nodes < growth.nodes
        if np.count_nonzero(is_open) < _SPARSE_SHARE * len(nodes):
            rows = np.flatnonzero(is_open)
            nodes = nodes[rows]
            derivatives = derivatives.take(rows, axis=1)
        if not len(nodes):  # no row reaches an open leaf, and `bincount` would return integers
            return

        # One `bincount` fills the histograms of all nodes, with (node, bin) at the flat index node × width + bin.
        width = max(sums.shape[2] for sums in by_column)
        first_cells = nodes * width
        size = (growth.nodes + 1) * width  # one spare node collects the rows outside the open leaves
        for column, sums in zip(growth.columns, by_column, strict=True):
            num_bins = sums.shape[2]
            cells = first_cells + bins[column][rows]
            for channel, histogram in zip(sums, self._sum_channels(cells, derivatives, size), strict=True):
                by_node_and_bin = histogram.reshape(-1, width)
                channel += by_node_and_bin[: growth.nodes, :num_bins]

    def _sum_channels(self, cells: Indices, derivatives: Floats, size: int) -> list[NDArray[Any]]:
        """Return the histogram of each channel of `derivatives`, followed by the row counts."""
        histograms: list[NDArray[Any]] = [
            np.bincount(cells, weights=channel, minlength=size) for channel in derivatives
        ]
        if not self._table.classes:
            return [*histograms, np.bincount(cells, minlength=size)]
        first_curvature = self._schedule.outputs  # it follows one residual channel per output
        # This channel also carries the row counts; see `_COUNT_UNIT`.
        row_counts = np.floor(histograms[first_curvature] / _COUNT_UNIT)
        histograms[first_curvature] -= _COUNT_UNIT * row_counts
        return [*histograms, row_counts]

    def _score(self, rows: Columns, leaves: NDArray[np.uint8]) -> tuple[Floats, Floats]:
        """Return the rows' scores, and their loss summary."""
        targets = rows.values[self._table.target]
        now = self._forest.add_up(leaves, self._values_now)
        before = self._forest.add_up(leaves, self._values_before)
        losses = [_round(self._loss(scores, targets)).sum() for scores in (now, before)]
        return now, np.array([len(rows), *losses])

    def _loss(self, scores: Floats, targets: NDArray[np.generic]) -> Floats:
        """Return each row's log loss, or its squared error in units of the target's variance."""
        if not self._table.classes:
            return self._residuals(scores, targets) ** 2
        probabilities = class_probabilities(scores)
        true_class_probabilities = probabilities[np.arange(len(scores)), targets.astype(np.intp)]
        return -np.log(true_class_probabilities)

    def _residuals(self, scores: Floats, targets: NDArray[np.generic]) -> Floats:
        with np.errstate(over="ignore"):
            standardized = (targets.astype(np.float64) - self._centre) / self._scale
        return np.asarray(np.clip(standardized - scores[:, 0], -_LARGEST_RESIDUAL, _LARGEST_RESIDUAL))

    def _differentiate(self, scores: Floats, targets: NDArray[np.generic]) -> Floats:
        """Return the rows' residuals and, for a classification, curvatures, shape (channels − 1, n)."""
        if not self._table.classes:
            return _round(self._residuals(scores, targets))[np.newaxis]
        classes = np.arange(len(self._table.classes))
        if self._schedule.outputs == 1:  # a binary model has a single output, for the second class
            classes = classes[-1:]
        risks = class_probabilities(scores).T[classes]
        one_hot = targets == classes[:, None]
        residuals = one_hot - risks
        curvatures = risks * (1 - risks)
        derivatives = _round(np.concatenate([residuals, curvatures]))
        first_curvature = len(classes)
        derivatives[first_curvature] += _COUNT_UNIT  # lets `_sum_channels` recover the row counts
        return derivatives


def split_histograms(schedule: Schedule, growths: list[Growth], flat: Floats) -> list[list[Floats]]:
    """Return views into a flat sum, of shape (channels, nodes, bins), for each tree and each of its columns."""
    by_tree = []
    start = 0
    for growth in growths:
        by_column = []
        for column in growth.columns:
            shape = (schedule.channels, growth.nodes, schedule.bins[column])
            end = start + math.prod(shape)
            by_column.append(flat[start:end].reshape(shape))
            start = end
        by_tree.append(by_column)
    return by_tree


def _round(values: Floats) -> Floats:
    return np.rint(values / STEP) * STEP
