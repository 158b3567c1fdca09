"""Rows in slots, so that no row bears on how another one is rounded.

The last bits of a row's gradient depend on its place in a batch, and whoever chooses the weights can magnify last bits
into whole gradients. So every row sits in a slot: secret, uniformly random, one of a fixed number, drawn anew for every
sum. A slot without a row is a hole, which is computed like a row and added with factor 0.

Neighbours are compared slot by slot: under each assignment they differ in one slot alone. The mixture over assignments
keeps the bound, since the hockey-stick divergence is jointly convex. The proof, and that a row's gradient hangs on the
row, its slot and the shapes alone, which it assumes: docs/specification/privacy-proofs.md.
"""

from bisect import bisect_left

import numpy as np
from numpy.typing import NDArray

from fedbucket.client.privacy.accounting import OVERFLOW
from fedbucket.client.privacy.noise import Source
from fedbucket.protocol.privacy.checks import count, probability

HOLE = -1
LANES = 16  # rows that kernels take together; a whole number of them leaves no rest, which may be summed otherwise

Slots = NDArray[np.int64]
"""The number of the row in each slot, `HOLE` where there is none: shape (slots,)."""


def enough_slots(declared_examples: int, sampling_probability: float = 1.0) -> int:
    """Return how many slots hold a sample of the declared examples, a multiple of 16: a public number.

    A sample has more rows than slots with a probability of at most `accounting.OVERFLOW`; never, if it is everybody.
    """
    declared = count("declared_examples", declared_examples)
    rate = probability("sampling_probability", sampling_probability)
    if rate < 1:
        from scipy.special import bdtrc  # bdtrc(k, n, q) = P[more than k of n]

        declared = bisect_left(range(declared), True, key=lambda rows: bdtrc(rows, declared, rate) <= OVERFLOW)
    return LANES * max(1, -(-declared // LANES))


def random_slots(rows: int, slots: int, uniforms: Source) -> Slots:
    """Return a secret assignment of `rows` rows, uniformly random among all; of none, if they are more than `slots`.

    Args:
        uniforms: uniforms on [0, 1); `client.privacy.noise.system_uniforms` in production. Two make a key of 106 bits,
            so that keys are equal, and then in order, with a probability below slots²·2⁻¹⁰⁷.
    """
    order = np.lexsort(uniforms(2 * slots).reshape(2, slots))
    return np.where(order < (rows if rows <= slots else 0), order, HOLE)


def draw_round_slots(rows: int, declared_examples: int, share: float, uniforms: Source) -> Slots:
    """Return the slots of a one-step round: of all rows, or of a fresh Poisson sample if `share` is below 1.

    The number of slots and of draws depends only on the declared examples. The slots hold the rows' own numbers, so a
    checkpoint of the slots also fixes the sample.
    """
    capacity = enough_slots(declared_examples, share)
    if share == 1:
        return random_slots(rows, capacity, uniforms)
    sample = np.flatnonzero(uniforms(declared_examples)[:rows] < share)
    slots = random_slots(len(sample), capacity, uniforms)
    is_filled = slots != HOLE
    slots[is_filled] = sample[slots[is_filled]]
    return slots


def rounding(slots: int, dimension: int) -> float:
    """Return by what share of C gradients are clipped shorter, so that "at most C" holds for the numbers themselves.

    A float64 sum of S vectors no longer than C is off by less than (S + 8)·2⁻⁵³·SC, in whatever order it is taken, and
    that of a neighbour by as much (Higham, "Accuracy and Stability of Numerical Algorithms", 2002, section 4.2). A norm
    over d coordinates is off by less than a share d·2⁻⁵³.

    Raises:
        ValueError: that is more than half of C, from some 47 million slots on.
    """
    found: float = 2.0**-40 + ((slots + 8) ** 2 + dimension) * 2.0**-52
    if found > 1 / 2:
        raise ValueError(
            f"slots: expected at most 47 million, got {slots}: float64 rounding would exceed the effect of one example"
        )
    return found
