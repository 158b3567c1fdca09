"""Byzantine-robust rules: the coordinate-wise median and trimmed mean of the updates.

Yin, Chen, Ramchandran, Bartlett, "Byzantine-Robust Distributed Learning: Towards Optimal Statistical Rates" (ICML
2018), definitions 1 and 2. All updates count equally, because a weight would give an attacker leverage. Each element's
values are sorted, which is exact, and then combined in float64 in ascending order.

A `Rule` computes the next model one stripe (a slice of its weights) at a time, from the updates (`members`) that a
round has accepted.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.aggregator.strategies.stripes import Rule, Values, Workspace
from fedbucket.protocol.weights.file import Piece, WeightFile

MAX_GATHERED_VALUES = 2**21  # values in memory at a time, over all updates: 8 MiB of float32
_BLOCK = 2**17  # values sorted at a time: 512 KiB of float32, which fit the L2 cache

Matrix = NDArray[np.floating[Any]]  # one row per update or, once sorted, per rank


def median_of(members: Sequence[WeightFile]) -> Rule:
    """Return the coordinate-wise median as a rule. For an even count, it is the mean of the two middle values."""
    return _sorted_rule(members, _median)


def trimmed_mean_of(members: Sequence[WeightFile], byzantine: int) -> Rule:
    """Return the rule that averages each coordinate without its `byzantine` smallest and `byzantine` largest values."""
    return _sorted_rule(members, partial(_trimmed_mean, byzantine=byzantine))


def stripe_elements(members: int) -> int:
    """Return the stripe length for `members` updates, chosen so that memory does not grow with their number."""
    return max(1, MAX_GATHERED_VALUES // members)


def gather(members: Sequence[WeightFile], pieces: Sequence[Piece]) -> Matrix:
    """Return the elements of `pieces`, one row per update. The dtype is float32, unless an update uses float64."""
    dtype = "float32"
    for member in members:
        if any(member.layout.tensors[piece.name].dtype == "F64" for piece in pieces):
            dtype = "float64"
    num_elements = sum(piece.count for piece in pieces)

    rows = np.empty((len(members), num_elements), dtype)
    for row, member in zip(rows, members, strict=True):
        start = 0
        for values in member.read(pieces):
            row[start : start + len(values)] = values
            start += len(values)
    return rows


def _sorted_rule(members: Sequence[WeightFile], reduce: Callable[[Matrix], Values]) -> Rule:
    return Rule(partial(_sort_and_reduce, members, reduce), stripe_elements(len(members)))


def _sort_and_reduce(
    members: Sequence[WeightFile], reduce: Callable[[Matrix], Values], pieces: Sequence[Piece], work: Workspace
) -> Values:
    """Sort each coordinate of a stripe across the updates, and `reduce` its sorted values to one value."""
    rows = gather(members, pieces)
    aggregate = work.values[: rows.shape[1]]  # a float64 buffer that is reused for the next stripe
    width = _BLOCK // len(members)  # the number of coordinates in a block
    if width % 2 == 0:
        width += 1  # an odd width, because a power-of-two stride would cause cache conflicts
    for begin in range(0, rows.shape[1], width):
        block = rows[:, begin : begin + width].copy()
        block.sort(axis=0)
        aggregate[begin : begin + width] = reduce(block)
    # −0 and +0 sort as equal, so the sign of a zero could depend on the order of the updates. Adding 0 makes it +0.
    aggregate += 0.0
    return aggregate


def _median(block: Matrix) -> Values:
    """Return the mean of a sorted block's two middle rows, which are the same row if the count is odd."""
    low = block[(len(block) - 1) // 2].astype(np.float64)
    high = block[len(block) // 2].astype(np.float64)
    middle: Values = low / 2 + high / 2  # halve first: the sum could overflow
    return middle


def _trimmed_mean(block: Matrix, byzantine: int) -> Values:
    middle_rows = block[byzantine : len(block) - byzantine].astype(np.float64)
    total = np.zeros(block.shape[1])
    for row in middle_rows:  # `sum(axis=0)` would add, and so round, in an order that depends on the block's width
        total += row
    total /= len(middle_rows)
    return total
