"""Which trees grow in which step, on which columns, and how large an upload is. All follows from the settings.

A step is a fitting round that was not void. Each step starts several trees and adds a level to every unfinished one.
Nothing here depends on the number of rows, so that dividing the rows over sites cannot change a tree.
"""

import hashlib
from functools import cached_property
from typing import NamedTuple

import numpy as np

from fedbucket.protocol.errors import SettingsError
from fedbucket.protocol.settings import Category, Table

DEPTH = 8
SPLITS_PER_LEVEL = 8
NODES = tuple(min(2**level, 2 * SPLITS_PER_LEVEL) for level in range(DEPTH))
"""The most open nodes of a tree, by level."""
SPLITS = sum(min(nodes, SPLITS_PER_LEVEL) for nodes in NODES)
"""The most splits of a tree. Its leaves, one more, fit the bits of a 64-bit word."""
LARGEST_UPLOAD = 2_000_000  # numbers
MOST_ROUNDS = 200
OTHER_NUMBERS = 64  # of an upload, kept free for losses and counts of rows

_COLUMN_SHARE = 0.4
_FEWEST_ASKED = 3
_MOST_BINS, _FEWEST_BINS = 256, 24  # of a numeric column, including one for missing values


class Growth(NamedTuple):
    """One tree's part of a step.

    Attributes:
        nodes: how many open nodes its histograms have room for.
        columns: the indices of the inputs on which it may split.
    """

    tree: int
    nodes: int
    columns: tuple[int, ...]


def _choose_pace(rounds: int) -> tuple[int, float]:
    """Return the trees that each step starts, and the rate. Both are larger if there are few rounds."""
    if rounds < 40:
        return 8, 0.08
    if rounds < 80:
        return 6, 0.07
    return 4, 0.05


class Schedule:
    """The trees of a study with so many fitting rounds.

    Attributes:
        outputs: the scores of a row: one per class if there are more than two, otherwise one.
        channels: the sums per node and bin: residuals, for a classification curvatures, and rows.
        started: the trees that each step starts.
        rate: the largest share of its Newton step that a split takes.
        bins: of each input, in the order of their names.

    Raises:
        SettingsError: one column's histograms alone would exceed an upload, or there are too many rounds.
    """

    def __init__(self, table: Table, rounds: int) -> None:
        if rounds > MOST_ROUNDS:
            raise SettingsError("rounds", [f"expected at most {MOST_ROUNDS} for boosted trees, got {rounds}"])
        self.rounds = rounds
        self.outputs = len(table.classes) if len(table.classes) > 2 else 1
        self.channels = self.outputs * (2 if table.classes else 1) + 1
        self.started, self.rate = _choose_pace(rounds)
        self.trees = self.started * rounds
        inputs = table.features
        self._asked = min(len(inputs), max(_FEWEST_ASKED, round(_COLUMN_SHARE * len(inputs))))
        self._room: int = (LARGEST_UPLOAD - OTHER_NUMBERS) // (self.channels * self.started * sum(NODES))
        levels = [len(column.levels) + 1 if isinstance(column, Category) else 0 for column in inputs.values()]
        numeric_bins = self._choose_numeric_bins(levels)
        self.bins = tuple(count or numeric_bins for count in levels)
        self._refuse_too_wide(table)
        self._growths: dict[int, list[Growth]] = {}

    def growths(self, step: int) -> list[Growth]:
        """Return what each unfinished tree does in a step."""
        if step not in self._growths:
            trees = range(max(0, step - DEPTH + 1) * self.started, (step + 1) * self.started)
            levels = ((tree, step - tree // self.started) for tree in trees)
            self._growths[step] = [
                Growth(tree, NODES[level], self._draw_columns(tree, level)) for tree, level in levels
            ]
        return self._growths[step]

    def size_of(self, growth: Growth) -> int:
        """Return the numbers in one tree's histograms."""
        return self.channels * growth.nodes * sum(self.bins[column] for column in growth.columns)

    @cached_property
    def sizes(self) -> list[int]:
        """The room for histograms in each fitting round. After void rounds, a round takes an earlier step."""
        needed = [sum(map(self.size_of, self.growths(step))) for step in range(self.rounds)]
        return [int(size) for size in np.maximum.accumulate(needed)]

    def _choose_numeric_bins(self, levels: list[int]) -> int:
        """Return the most bins with which any draw of columns fits an upload; beyond the fewest, draws are cut."""
        for bins in range(_MOST_BINS, _FEWEST_BINS, -1):
            widest = sorted((count or bins for count in levels), reverse=True)[: self._asked]
            if sum(widest) <= self._room:
                return bins
        return max(2, min(_FEWEST_BINS, int(self._room)))

    def _draw_columns(self, tree: int, level: int) -> tuple[int, ...]:
        words = hashlib.shake_128(f"{tree}/{level}".encode()).digest(4 * len(self.bins))
        columns = []
        room = self._room
        for column in np.argsort(np.frombuffer(words, "<u4"), kind="stable")[: self._asked].tolist():
            if self.bins[column] <= room:
                columns.append(column)
                room -= self.bins[column]
        return tuple(columns)

    def _refuse_too_wide(self, table: Table) -> None:
        for name, bins in zip(table.features, self.bins, strict=True):
            if bins > self._room:
                problem = (
                    f"with {len(table.classes)} classes, an upload of boosted trees has room for {self._room - 1} "
                    f"levels of a column, and this one needs {bins - 1}: merge levels or classes, or ignore the column"
                )
                raise SettingsError(f"table.columns.{name}", [problem])
