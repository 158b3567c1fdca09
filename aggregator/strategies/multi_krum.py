"""Multi-Krum: average only the updates that lie closest to the other updates.

See Blanchard, El Mhamdi, Guerraoui, Stainer, "Machine Learning with Adversaries: Byzantine Tolerant Gradient Descent",
NeurIPS 2017, sections 3 and 4. Of n updates, f may be Byzantine. Each is scored by the sum of its squared distances to
its n − f − 2 nearest neighbours, and the updates with the lowest scores are averaged.

Every machine must select the same updates. For speed, the scores come from a matrix product, whose order of summation
depends on the machine. The differences from the global model are therefore rounded to integers of at most 2¹⁸, and
multiplied in blocks so short that every sum stays below 2⁵³. Float64 represents these sums exactly, so the order does
not matter.
"""

from collections.abc import Sequence
from functools import partial
from math import frexp
from statistics import median_low
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.aggregator.strategies.decision import AggregationPlan, Inputs
from fedbucket.aggregator.strategies.mean import mean_of
from fedbucket.aggregator.strategies.robust import gather, stripe_elements
from fedbucket.aggregator.strategies.stripes import Values, in_order, run_in_order
from fedbucket.protocol.settings import MultiKrum
from fedbucket.protocol.weights.file import Piece, WeightFile, read_all, stripes

_DIFFERENCE_BITS = 18  # magnitude bits of a rounded difference
_LARGEST_DIFFERENCE = float(2**_DIFFERENCE_BITS)
_MAX_DOT_LENGTH = 2**16  # elements per dot product: each term is at most 2³⁶, and their sum at most 2⁵²
_BLOCK = 2**19  # values per matrix product, over all updates: 4 MiB of float64
# The integer range covers at least 2² times the updates' median norm. No element exceeds its update's norm, so a
# typical honest update fits. Larger elements are clipped.
_HEADROOM_BITS = 2
_MAX_EXPONENT = 500  # bound on the scale's exponent, so that its products with any reasonable weight fit float64

ExactMatrix = NDArray[np.object_]  # Python integers, which do not overflow


def decide(strategy: MultiKrum, inputs: Inputs) -> AggregationPlan:
    """Plan the mean of the updates with the lowest scores; the others are left out."""
    members = inputs.members
    num_selected = strategy.select or (len(members) - strategy.byzantine)
    norms = [member.record.unmasked_norm for member in members]
    indices = select_nearest(inputs.model, inputs.files, norms, strategy.byzantine, num_selected, inputs.workers)
    chosen = [members[index] for index in indices]
    left_out = tuple(member.record.client for member in members if member not in chosen)
    if strategy.weights == "examples":
        weighted_updates = [(member.file, member.record.num_examples) for member in chosen]
    else:
        weighted_updates = [(member.file, 1) for member in chosen]
    return AggregationPlan(mean_of(weighted_updates), left_out)


def select_nearest(
    model: WeightFile,
    members: Sequence[WeightFile],
    norms: Sequence[float],
    byzantine: int,
    select: int,
    workers: int = 1,
) -> list[int]:
    """Return the indices in `members` of the `select` updates with the lowest scores, in ascending order.

    An update with so large a norm that its elements may be clipped would look nearer than it is. Such updates rank
    behind all others, in the order of their norms.

    Args:
        model: the round's global model.
        norms: each member's recorded L2 distance from `model`. Their median sets how finely values are rounded.
        byzantine: the number f of Byzantine updates to tolerate. There must be at least 2f + 3 members.
    """
    # Choose the power of two that scales the median norm to between 2¹⁵ and 2¹⁶, which is `_HEADROOM_BITS` bits below
    # the clipping limit of 2¹⁸. `frexp` returns the exponent e for which 2^(e − 1) ≤ median < 2^e.
    _, median_exponent = frexp(median_low(norms))
    exponent = _DIFFERENCE_BITS - _HEADROOM_BITS - median_exponent
    scale = 2.0 ** max(-_MAX_EXPONENT, min(exponent, _MAX_EXPONENT))

    gram = _compute_gram_matrix(model, members, scale, workers)
    squared_norms = np.diagonal(gram)
    squared_distances = squared_norms[:, None] + squared_norms[None, :] - 2 * gram  # ‖a − b‖² = ‖a‖² + ‖b‖² − 2a·b

    num_neighbours = len(members) - byzantine - 2  # n − f − 2, as Krum's score is defined
    scores = []
    for index, row in enumerate(squared_distances.tolist()):
        del row[index]  # the update's distance to itself
        distances_to_others = sorted(row)
        scores.append(sum(distances_to_others[:num_neighbours]))

    def sort_key(index: int) -> tuple[float, int, int]:
        may_be_clipped = norms[index] * scale > _LARGEST_DIFFERENCE
        penalty = norms[index] if may_be_clipped else 0.0
        return penalty, scores[index], index

    ranking = sorted(range(len(members)), key=sort_key)
    return sorted(ranking[:select])


def _compute_gram_matrix(model: WeightFile, members: Sequence[WeightFile], scale: float, workers: int) -> ExactMatrix:
    """Return the exact Gram matrix of the rounded differences, shape (members, members)."""
    total: ExactMatrix = np.zeros((len(members), len(members)), dtype=object)
    floating = [tensor for tensor in in_order(model) if tensor.floating]
    jobs = (
        partial(_compute_stripe_gram_matrix, model, members, scale, pieces)
        for pieces in stripes(floating, stripe_elements(len(members)))
    )
    for products in run_in_order(jobs, workers):
        total += products.astype(object)
    return total


def _compute_stripe_gram_matrix(
    model: WeightFile, members: Sequence[WeightFile], scale: float, pieces: Sequence[Piece]
) -> NDArray[np.int64]:
    """Return the Gram matrix of one *stripe*: a slice of the weights that fits in memory for all members at once.

    A stripe has at most 2²¹ elements, and each product is at most 2³⁶, so their sum fits int64.
    """
    rows = gather(members, pieces)  # shape (members, elements)
    model_values = read_all(model, pieces)
    total = np.zeros((len(members), len(members)), np.int64)
    width = max(1, min(_MAX_DOT_LENGTH, _BLOCK // len(members)))
    scratch = np.empty((len(members), min(width, len(model_values))))
    for begin in range(0, len(model_values), width):
        part = slice(begin, begin + width)
        rounded = _round_differences(rows[:, part], model_values[part], scale, scratch)
        total += (rounded @ rounded.T).astype(np.int64)
    return total


def _round_differences(rows: NDArray[Any], model_values: Values, scale: float, scratch: Values) -> Values:
    """Return (`rows` − `model_values`)·`scale`, clipped and rounded to integers, as a view of `scratch`."""
    differences: Values = scratch[:, : len(model_values)]
    differences[:] = rows
    with np.errstate(over="ignore"):  # an infinity is clipped like any other large value
        differences -= model_values
        differences *= scale
    np.clip(differences, -_LARGEST_DIFFERENCE, _LARGEST_DIFFERENCE, out=differences)
    return np.rint(differences, out=differences)
