"""The schedule of boosted trees: which trees grow in which step, on which columns, and how large each upload is.

A *step* is a fitting round that was not void. Each step starts several trees, and makes every unfinished tree one level
deeper. Each level may split only on a pseudo-random *draw* of the columns. (A *level of a category* is
something else: one of its values.)

All parties derive the schedule from the settings. It does not depend on the number of rows, so that dividing the rows
over sites cannot change a tree.
"""

import hashlib
from functools import cached_property
from typing import NamedTuple

import numpy as np

from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import Category, Table

DEPTH = 8
SPLITS_PER_LEVEL = 8
_MAX_NODES_PER_LEVEL = 2 * SPLITS_PER_LEVEL  # each split opens two nodes
NODES = tuple(min(2**level, _MAX_NODES_PER_LEVEL) for level in range(DEPTH))
"""The maximum number of open nodes at each level of a tree. An *open* node is a leaf that the step may split."""
SPLITS = sum(min(nodes, SPLITS_PER_LEVEL) for nodes in NODES)
"""The maximum number of splits per tree: 47. `Forest` needs one bit of a 64-bit integer for each of the 48 leaves."""
LARGEST_UPLOAD = 2_000_000  # the maximum number of elements in one upload
MAX_ROUNDS = 200
OTHER_NUMBERS = 64  # the part of an upload that is kept free for losses and counts of rows

_COLUMN_SHARE = 0.4  # each level of a tree may split on this share of the inputs
_MIN_COLUMNS = 3
_MAX_BINS = 256  # per numeric column, including one for missing values
_MIN_BINS = 24
_MIN_ROUNDS_FOR_MEDIUM_PACE = 40
_MIN_ROUNDS_FOR_SLOW_PACE = 80


class Growth(NamedTuple):
    """The histograms that one unfinished tree needs in one step.

    Attributes:
        nodes: how many open nodes its histograms have room for.
        columns: the indices of the inputs on which it may split.
    """

    tree: int
    nodes: int
    columns: tuple[int, ...]


def count_input_bins(table: Table, numeric_bins: int) -> tuple[int, ...]:
    """Return the number of bins of each input. A category has one per level, and one for unlisted levels."""
    bins = []
    for column in table.features.values():
        if isinstance(column, Category):
            bins.append(len(column.levels) + 1)
        else:
            bins.append(numeric_bins)
    return tuple(bins)


def _choose_pace(rounds: int) -> tuple[int, float]:
    """Return how many trees each step starts, and the learning rate.

    Both are larger if there are few rounds. The values are heuristics.
    """
    if rounds < _MIN_ROUNDS_FOR_MEDIUM_PACE:
        return 8, 0.08
    if rounds < _MIN_ROUNDS_FOR_SLOW_PACE:
        return 6, 0.07
    return 4, 0.05


class Schedule:
    """The trees of a study with `rounds` fitting rounds.

    Attributes:
        outputs: the number of scores per row: one per class if there are more than two classes, otherwise one.
        channels: the number of sums per node and bin. They are the residuals, the second derivatives of the loss (only
            for a classification) and the row count.
        started: how many trees each step starts.
        rate: the largest learning rate, as a share of a split's Newton step.
        bins: the number of bins of each input, in the order of their names.

    Raises:
        SettingsError: one column's histograms alone would exceed an upload, or there are too many rounds.
    """

    def __init__(self, table: Table, rounds: int) -> None:
        if rounds > MAX_ROUNDS:
            raise SettingsError("rounds", [f"expected at most {MAX_ROUNDS} for boosted trees, got {rounds}"])
        self.rounds = rounds
        self.outputs = len(table.classes) if len(table.classes) > 2 else 1
        channels_per_output = 2 if table.classes else 1  # the residual and, for classes, the second derivative
        self.channels = self.outputs * channels_per_output + 1  # the 1 is for the row count
        self.started, self.rate = _choose_pace(rounds)
        self.trees = self.started * rounds

        inputs = table.features
        wanted_columns = max(_MIN_COLUMNS, round(_COLUMN_SHARE * len(inputs)))
        self._columns_per_draw = min(len(inputs), wanted_columns)
        # The number of bins, over all of a node's drawn columns, for which an upload has room. A step grows up to
        # `started` trees at each level, so it has up to started × sum(NODES) open nodes.
        self._bins_per_node: int = (LARGEST_UPLOAD - OTHER_NUMBERS) // (self.channels * self.started * sum(NODES))
        numeric_bins = self._choose_numeric_bins(table)
        self.bins = count_input_bins(table, numeric_bins)
        self._require_columns_to_fit(table)
        self._growths: dict[int, list[Growth]] = {}

    def growths(self, step: int) -> list[Growth]:
        """Return the `Growth` of each tree that is unfinished in this step."""
        if step not in self._growths:
            oldest_step = max(0, step - DEPTH + 1)  # trees that started earlier have reached their full depth
            growths = []
            for tree in range(oldest_step * self.started, (step + 1) * self.started):
                starting_step = tree // self.started
                level = step - starting_step
                growths.append(Growth(tree, NODES[level], self._draw_columns(tree, level)))
            self._growths[step] = growths
        return self._growths[step]

    def size_of(self, growth: Growth) -> int:
        """Return the number of elements in one tree's histograms."""
        return self.channels * growth.nodes * sum(self.bins[column] for column in growth.columns)

    @cached_property
    def sizes(self) -> list[int]:
        """The number of histogram elements in each fitting round's upload.

        After a void round, the steps lag behind the rounds. So each round has room for any earlier step too.
        """
        needed = []
        for step in range(self.rounds):
            size_by_tree = [self.size_of(growth) for growth in self.growths(step)]
            needed.append(sum(size_by_tree))
        return [int(size) for size in np.maximum.accumulate(needed)]

    def _choose_numeric_bins(self, table: Table) -> int:
        """Return the largest number of bins per numeric column with which every draw of columns fits into an upload.

        If even the minimum is too many, `_draw_columns` drops columns from the draws that are too wide.
        """
        # A column's width is its number of bins. Giving the numeric columns 0 bins leaves only the categories.
        category_widths = [width for width in count_input_bins(table, numeric_bins=0) if width > 0]
        numeric_count = len(table.features) - len(category_widths)
        for bins in range(_MAX_BINS, _MIN_BINS, -1):
            widths = category_widths + [bins] * numeric_count
            widest = sorted(widths, reverse=True)[: self._columns_per_draw]
            if sum(widest) <= self._bins_per_node:
                return bins
        return max(2, min(_MIN_BINS, int(self._bins_per_node)))  # at least one bin besides that for missing values

    def _draw_columns(self, tree: int, level: int) -> tuple[int, ...]:
        """Draw a level's columns from a hash, so that all parties get the same ones."""
        sort_keys = hashlib.shake_128(f"{tree}/{level}".encode()).digest(4 * len(self.bins))  # 4 bytes per input
        shuffled = np.argsort(np.frombuffer(sort_keys, "<u4"), kind="stable")
        columns = []
        room = self._bins_per_node
        for column in shuffled[: self._columns_per_draw].tolist():
            if self.bins[column] <= room:
                columns.append(column)
                room -= self.bins[column]
        return tuple(columns)

    def _require_columns_to_fit(self, table: Table) -> None:
        for name, bins in zip(table.features, self.bins, strict=True):
            if bins > self._bins_per_node:
                max_levels = self._bins_per_node - 1  # one bin is for unlisted levels
                limit = (
                    f"an upload of boosted trees has room for {max_levels} levels of a column, "
                    f"and this one needs {bins - 1}"
                )
                if table.classes:
                    remedy = "merge levels or classes, or ignore the column"
                    problem = f"with {len(table.classes)} classes, {limit}: {remedy}"
                else:
                    problem = f"{limit}: merge levels, or ignore the column"
                raise SettingsError(f"table.columns.{name}", [problem])
