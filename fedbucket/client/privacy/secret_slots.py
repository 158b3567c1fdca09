"""Assign rows to secret slots, so that no row affects how another row's gradient is rounded.

The last bits of a row's gradient depend on its position in a batch, and a party that chooses the weights can amplify
those bits into whole gradients. Every row therefore gets one of a fixed number of slots. The assignment is secret,
uniformly random, and drawn again for every sum. An empty slot is padding, which is computed like a row and added with
the factor 0.

Under each assignment, neighbouring data sets differ in only one slot, so the usual (ε, δ) bound holds. It also holds
for a random assignment: δ is the hockey-stick divergence between the two output distributions, and that divergence is
jointly convex. The proof in docs/specification/privacy-proofs.md assumes that a row's gradient depends only on the row,
its slot and the shapes.
"""

from bisect import bisect_left

import numpy as np
from numpy.typing import NDArray

from fedbucket.client.privacy.noise import NoiseSource
from fedbucket.protocol.privacy.checks import require_positive_integer, require_probability
from fedbucket.protocol.privacy.sampled_loss import OVERFLOW

PADDING_SLOT = -1  # marks a slot that is padding
# Vectorised kernels process this many rows together. A remainder could take another code path, with other rounding.
LANES = 16
_BASE_MARGIN = 2.0**-40  # the part of the rounding margin that does not grow with the slots or the dimension
_FLOAT64_EPSILON = 2.0**-52  # twice the relative rounding error of one operation
# The limits of a factored sum, which adds the terms of the examples' gradients instead of the gradients themselves.
MAX_PRODUCT_TERMS = 2**16  # the terms that one matrix product adds
MAX_CANCELLATION = 2.0**8  # the total norm of a clipped gradient's terms, in clip norms

Slots = NDArray[np.int64]
"""The index of the row in each slot, or `PADDING_SLOT` for padding; shape (slots,)."""


def count_slots(declared_examples: int, sampling_probability: float = 1.0) -> int:
    """Return the number of slots for a sample of the declared examples. It is public, and a multiple of `LANES`.

    A sample has more rows than slots with a probability of at most `sampled_loss.OVERFLOW`, and never without sampling.
    """
    num_examples = require_positive_integer("declared_examples", declared_examples)
    rate = require_probability("sampling_probability", sampling_probability)
    num_rows = num_examples
    if rate < 1:
        num_rows = _bound_sample_size(num_examples, rate)
    num_groups = (num_rows + LANES - 1) // LANES  # rounded up
    return LANES * max(1, num_groups)


def _bound_sample_size(num_examples: int, rate: float) -> int:
    """Return the smallest size that a Poisson sample exceeds with a probability of at most `OVERFLOW`."""
    from scipy.special import bdtrc  # bdtrc(k, n, q) = P[more than k of n]

    def is_enough(size: int) -> bool:
        return bool(bdtrc(size, num_examples, rate) <= OVERFLOW)

    # `is_enough` is False for small sizes and True from some size on, so a binary search finds the first True.
    return bisect_left(range(num_examples), x=True, key=is_enough)


def random_slots(rows: int, slots: int, uniforms: NoiseSource) -> Slots:
    """Return a uniformly random assignment of rows to slots. With more rows than slots, every slot is padding.

    Such an overflow needs an unusually large sample. Its probability, at most `OVERFLOW`, is charged as part of δ.

    Args:
        uniforms: uniforms on [0, 1); `client.privacy.noise.system_uniforms` in production. Two of them make a sort key
            of 106 bits. A tie, which would keep two rows in order, has a probability below slots²·2⁻¹⁰⁷.
    """
    sort_keys = uniforms(2 * slots).reshape(2, slots)
    permutation = np.lexsort(sort_keys)
    # Slot i gets row `permutation[i]` if there is such a row, and otherwise padding.
    num_assigned = rows if rows <= slots else 0
    return np.where(permutation < num_assigned, permutation, PADDING_SLOT)


def draw_round_slots(rows: int, declared_examples: int, share: float, uniforms: NoiseSource) -> Slots:
    """Return the slots of a one-step round. They hold all rows or, if `share` is below 1, a fresh Poisson sample.

    `share` is the sampling probability. The numbers of slots and of random draws do not depend on `rows`. The slots
    hold indices into all rows, not into the sample, so a checkpoint of the slots also records the sample.
    """
    capacity = count_slots(declared_examples, share)
    if share == 1:
        return random_slots(rows, capacity, uniforms)
    is_sampled = uniforms(declared_examples)[:rows] < share
    sample = np.flatnonzero(is_sampled)
    slots = random_slots(len(sample), capacity, uniforms)
    is_filled = slots != PADDING_SLOT
    positions_in_sample = slots[is_filled]
    slots[is_filled] = sample[positions_in_sample]  # replace each position by its row's index
    return slots


def rounding_margin(slots: int, dimension: int, *, may_cancel: bool = False) -> float:
    """Return the fraction by which gradients are clipped below the clip norm C, so that the bound survives rounding.

    With S slots and d coordinates, the margin covers two errors:

    - A float64 sum of S vectors of norm at most C has an error below (S + 8)·2⁻⁵³·SC in any order of summation (Higham,
      "Accuracy and Stability of Numerical Algorithms", 2002, section 4.2). The sums of two neighbouring data sets each
      have such an error, so their distance grows by less than (S + 8)²·2⁻⁵²·C.
    - The norm by which a gradient is clipped has a relative error below d·2⁻⁵³.

    If the gradients are added as terms that `may_cancel`, matrix products first add up to K = `MAX_PRODUCT_TERMS` terms
    each. One slot's terms total at most RC, with R = `MAX_CANCELLATION`. That adds an error below (K + 8)·2⁻⁵³·SRC to
    each of the two sums.

    Raises:
        ValueError: the margin exceeds half of C, which happens from about 47 million slots.
    """
    margin: float = _BASE_MARGIN + ((slots + 8) ** 2 + dimension) * _FLOAT64_EPSILON
    if margin > 1 / 2:
        raise ValueError(
            f"slots: expected at most 47 million, got {slots}: float64 rounding would exceed the effect of one example"
        )
    if may_cancel:
        margin += (MAX_PRODUCT_TERMS + 8) * slots * MAX_CANCELLATION * _FLOAT64_EPSILON
    return margin
