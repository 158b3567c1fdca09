"""Read the trees from a global model's tensors, and find each row's leaf in every tree.

A tree is a list of splits. Split s divides the leaf numbered `leaves[s]`: its left rows keep that number, and its right
rows get the number s + 1. Each side adds an *increment* to its rows' scores. A *step* is a completed fitting round, and
adds splits to many trees. It changes no earlier increment, so the splits of the first k steps form a valid forest too.

Each input's values are grouped into *bins*, and a split sends each bin of one input left or right. It stores one bit
per bin, and these bits are packed into *words* of 48 bits.
"""

import math
from dataclasses import dataclass
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.sums import State
from fedbucket.table_models.trees.schedule import SPLITS, Schedule
from fedbucket.table_models.trees.state import TreesState
from fedbucket.tables.rows.encoding import Floats

Indices = NDArray[np.intp]
LEAVES = SPLITS + 1  # at most 48 per tree, so a set of leaves fits into the bits of one int64
UNUSED = -1  # the column of a split that was not made
# The unit to which increments are rounded, so that their sums are exact in any order. It is unrelated to fitting steps.
INCREMENT_STEP = 2.0**-24

_WORD_BITS = 48  # a word is stored as a float64, which holds integers of up to 53 bits exactly
_LARGEST_INCREMENT = 2.0**14
_BLOCK_ROWS = 256  # rows are processed in blocks of this size, which fit into the processor's cache


def empty_forest(schedule: Schedule) -> dict[str, Floats]:
    """Return the tensors of a forest without splits. `model.weights` has each side's summed Hessian, for SHAP."""
    shape = (schedule.trees, SPLITS)
    words = count_words(schedule.bins)
    return {
        "model.columns": np.full(shape, float(UNUSED)),
        "model.leaves": np.zeros(shape),
        "model.steps": np.zeros(shape),
        "model.sides": np.zeros((*shape, words)),
        "model.increments": np.zeros((*shape, 2, schedule.outputs)),
        "model.weights": np.zeros((*shape, 2)),
        "model.gains": np.zeros(shape),
        "model.intercept": np.zeros(schedule.outputs),
    }


def count_words(bins: tuple[int, ...]) -> int:
    """Return the length of one split's row of `model.sides`, given each input's number of bins."""
    return math.ceil(max(bins) / _WORD_BITS)


def pack_sides(goes_right: NDArray[np.bool_], words: int) -> Floats:
    """Pack one bit per bin into `words` numbers, which form one split's row of `model.sides`."""
    bits = np.zeros(words * _WORD_BITS)
    bits[: len(goes_right)] = goes_right
    place_values = 2.0 ** np.arange(_WORD_BITS)
    return np.asarray(bits.reshape(words, _WORD_BITS) @ place_values)


@dataclass(frozen=True)
class Forest:
    """Trees whose indices are all in range. Each array's shape starts with (trees, SPLITS), except for `intercept`.

    Attributes:
        bins: the number of bins of each input.
        columns, leaves: the input that each split tests, and the leaf that it divides.
        steps: the step in which each split was made.
        sides: one bit per bin, which is set if the bin goes right. Each word holds 48 bits.
        increments: what each split's left and right side add to the scores, shape (trees, SPLITS, 2, outputs).
    """

    bins: tuple[int, ...]
    columns: Indices
    leaves: Indices
    steps: Indices
    sides: NDArray[np.uint64]
    increments: Floats
    intercept: Floats

    @classmethod
    def from_state(cls, schedule: Schedule, state: State, steps: int) -> "Forest":
        """Return the forest after `steps` steps. Values are clipped into range, in case the parent sent bad ones."""
        trees = slice(schedule.started * steps)  # each step starts `schedule.started` trees

        def integers(name: str, low: int, high: int | Indices) -> Indices:
            return np.clip(state[f"model.{name}"][trees], low, high).astype(np.intp)

        split_steps = integers("steps", 0, schedule.rounds)
        columns = integers("columns", UNUSED, len(schedule.bins) - 1)  # shape (trees, SPLITS)
        # A split counts only if all earlier splits of its tree count too.
        is_made = np.logical_and.accumulate((columns != UNUSED) & (split_steps < steps), axis=1)
        stored = TreesState(state)
        return cls(
            bins=schedule.bins,
            columns=np.where(is_made, columns, UNUSED),
            leaves=integers("leaves", 0, np.arange(SPLITS)),  # before split s, a tree has the leaves 0 to s
            steps=split_steps,
            sides=integers("sides", 0, 2**_WORD_BITS - 1).astype(np.uint64),
            increments=round_increments(stored.increments[trees]) * is_made[:, :, None, None],  # 0 unless made
            intercept=round_increments(stored.intercept),
        )

    def goes_right(self, trees: Indices | int, split: int, bins: int) -> NDArray[np.bool_]:
        """Return whether each of the first `bins` bins goes right at a split of the trees, shape (trees, bins)."""
        word, bit = np.divmod(np.arange(bins), _WORD_BITS)
        words = self.sides[trees, split][..., word]
        return np.asarray((words >> bit.astype(np.uint64)) & np.uint64(1), bool)

    def leaf_values(self, steps: int | None = None) -> Floats:
        """Return each leaf's value after the first `steps` steps (default: all), shape (trees, LEAVES, outputs)."""
        increments = self.increments
        if steps is not None:
            is_made = self.steps < steps
            increments = increments * is_made[:, :, None, None]  # later splits add 0
        trees = np.arange(len(self.columns))
        values = np.zeros((len(self.columns), LEAVES, len(self.intercept)))
        for split in range(SPLITS):  # an unused split adds 0, and no row reaches its right leaf
            parent_values = values[trees, self.leaves[:, split]]
            values[:, split + 1] = parent_values + increments[:, split, 1]  # the right side is a new leaf
            values[trees, self.leaves[:, split]] = parent_values + increments[:, split, 0]  # the left side
        return values

    def find_leaves(self, bins: list[Indices]) -> NDArray[np.uint8]:
        """Return each row's leaf in each tree, shape (n, trees).

        For each bin of each column, a bit set marks the leaves that a row in that bin can still reach. The intersection
        of a row's sets contains exactly its leaf (Lucchese et al., "QuickScorer", SIGIR 2015). This is so fast that a
        client need not cache the leaves between rounds.

        Args:
            bins: for each input, the bin of every row, shape (n,).
        """
        all_leaves, reachable = self._reachable_leaves
        rows = len(bins[0])
        leaves = np.empty((rows, len(all_leaves)), np.uint8)
        for start in range(0, rows, _BLOCK_ROWS):
            block = slice(start, start + _BLOCK_ROWS)
            candidates = np.tile(all_leaves, (len(leaves[block]), 1))
            for column, sets in reachable.items():
                candidates &= sets[bins[column][block]]
            leaves[block] = _find_set_bit(candidates)
        return leaves

    def add_up(self, leaves: NDArray[np.uint8], values: Floats) -> Floats:
        """Return the scores of rows with these leaves, shape (n, outputs), from the result of `leaf_values`."""
        offsets = np.arange(len(values)) * LEAVES  # once flattened, values[tree, leaf] is at tree × LEAVES + leaf
        by_output = [np.ascontiguousarray(output_values).ravel() for output_values in np.moveaxis(values, 2, 0)]
        scores = np.empty((len(leaves), len(by_output)))
        for start in range(0, len(leaves), _BLOCK_ROWS):
            block = slice(start, start + _BLOCK_ROWS)
            flat_indices = leaves[block] + offsets
            for output, flat in enumerate(by_output):
                scores[block, output] = flat.take(flat_indices).sum(axis=1)
        return scores + self.intercept

    @cached_property
    def _reachable_leaves(self) -> tuple[NDArray[np.int64], dict[int, NDArray[np.int64]]]:
        """The bit sets that `find_leaves` intersects.

        The first has all leaves of each tree, shape (trees,). The second maps each used column to the leaves that a row
        in each bin can reach, shape (bins, trees).
        """
        tree_count = len(self.columns)
        width = max(self.bins)
        used_columns = np.unique(self.columns[self.columns != UNUSED])
        reachable = np.full((len(used_columns), tree_count, width), -1, np.int64)  # −1 has all bits set

        # Undo the splits from the last to the first. `descendants` has the final leaves below each current leaf.
        bit_of_leaf = np.int64(1) << np.arange(LEAVES, dtype=np.int64)
        descendants = np.tile(bit_of_leaf, (tree_count, 1))
        for split in reversed(range(SPLITS)):
            trees = np.flatnonzero(self.columns[:, split] != UNUSED)
            leaves = self.leaves[trees, split]
            left = descendants[trees, leaves]
            right = descendants[trees, split + 1]
            # A bin that goes right rules out all leaves below the left side, and vice versa.
            excluded = np.where(self.goes_right(trees, split, width), left[:, None], right[:, None])
            column_positions = np.searchsorted(used_columns, self.columns[trees, split])
            reachable[column_positions, trees] &= ~excluded
            descendants[trees, leaves] = left | right

        by_column = {}
        for column, sets in zip(used_columns.tolist(), reachable, strict=True):
            by_column[column] = np.ascontiguousarray(sets.T[: self.bins[column]])
        all_leaves = descendants[:, 0]  # with every split undone, leaf 0 is the root
        return all_leaves, by_column


def _find_set_bit(bit_sets: NDArray[np.int64]) -> NDArray[np.int32]:
    """Return the position of the only set bit in each integer. That integer is 2ᵏ, so k is its float32 exponent."""
    # A float32 stores k + 127 above its 23 mantissa bits.
    biased_exponents = bit_sets.astype(np.float32).view(np.int32) >> 23
    return np.asarray(biased_exponents - 127)


def round_increments(values: Floats) -> Floats:
    """Return the nearest bounded multiples of `INCREMENT_STEP`."""
    return np.rint(np.clip(values, -_LARGEST_INCREMENT, _LARGEST_INCREMENT) / INCREMENT_STEP) * INCREMENT_STEP
