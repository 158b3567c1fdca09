"""The mean of masked updates: their integer sum, minus the masks that remain in it.

w = w_R + g·(Σ y_k − masks) / Σ n_k, where the sum is taken modulo 2³² or 2⁶⁴ and read as a signed integer. The sum is
exact, so the order of clients, stripes or threads cannot change the result.
"""

from collections.abc import Mapping, Sequence
from functools import partial

import numpy as np

from fedbucket.aggregator.strategies.decision import Inputs
from fedbucket.aggregator.strategies.stripes import Rule, Values, Workspace, in_order
from fedbucket.protocol.masking.numbers import FixedPoint, fixed_point_of, largest_sum, weight_of
from fedbucket.protocol.masking.streams import add_mask
from fedbucket.protocol.weights import layout
from fedbucket.protocol.weights.file import Piece

_STRIPE_ELEMENTS = 2**19


def unmasked_mean(inputs: Inputs) -> Rule:
    """Return the weighted mean of a cohort with masked updates, as a rule."""
    starts = {}
    start = 0
    for tensor in in_order(inputs.model):
        if tensor.floating:
            starts[tensor.name], start = start, start + tensor.count
    examples = [member.record.num_examples for member in inputs.members]
    weight = sum(weight_of(inputs.settings, each) for each in examples)
    mean = partial(_mean, inputs, fixed_point_of(inputs.settings), weight, starts)
    return Rule(mean, _STRIPE_ELEMENTS, reach=largest_sum(inputs.settings, examples, start) / weight)


def _mean(
    inputs: Inputs,
    numbers: FixedPoint,
    weight: int,
    starts: Mapping[str, int],
    pieces: Sequence[Piece],
    work: Workspace,
) -> Values:
    first = starts[pieces[0].name] + pieces[0].start
    count = sum(piece.count for piece in pieces)
    total = np.zeros(count, numbers.unsigned)
    for file in inputs.files:
        for words in file.read([Piece("masked", first, count)], work.incoming):
            total += words
    for mask in inputs.masks or ():
        add_mask(total, mask.kind, mask.secret, first, -mask.sign)
    moved = work.values[:count]
    np.multiply(total.view(numbers.signed), numbers.step / weight, out=moved)
    work.shift_square = work.square(moved)
    start = 0
    for old in inputs.model.read(pieces, work.incoming):
        moved[start : start + len(old)] += old
        start += len(old)
    # Without DP, no norm bound reveals an update that corrupts the sum. Clip, because an infinite weight would make all
    # further training impossible.
    largest = layout.LARGEST[inputs.model.layout.tensors[pieces[0].name].dtype]  # all pieces of a stripe have one dtype
    return np.clip(moved, -largest, largest, out=moved)
