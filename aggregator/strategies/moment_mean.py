"""The mean of unmasked updates with moment weights: w = Σ n_k·s_k·w_k / Σ n_k·s_k (`protocol.moment_weights`).

Like the plain mean, it is computed one stripe at a time, and is reproducible bit for bit.
"""

from collections.abc import Mapping, Sequence
from functools import partial

import numpy as np

from fedbucket.aggregator.strategies.decision import Inputs
from fedbucket.aggregator.strategies.stripes import Rule, Values, Workspace
from fedbucket.protocol.masking.numbers import weight_of
from fedbucket.protocol.moment_weights import (
    MOMENT_WEIGHTS,
    SMALLEST_MOMENT_WEIGHT,
    largest_moment_weight,
    locate_tensors,
)
from fedbucket.protocol.weights.file import Piece

_STRIPE_ELEMENTS = 2**18  # half of the plain mean's, because a stripe needs twice as many arrays


def moment_weighted_mean(inputs: Inputs) -> Rule:
    """Return the rule for the mean of a round's updates. Without noise, "precision" weights equal "examples"."""
    return Rule(partial(_average_stripe, inputs, locate_tensors(inputs.model.layout)), _STRIPE_ELEMENTS)


def _average_stripe(inputs: Inputs, places: Mapping[str, slice], pieces: Sequence[Piece], work: Workspace) -> Values:
    count = sum(piece.count for piece in pieces)
    weights_piece = Piece(MOMENT_WEIGHTS, places[pieces[0].name].start + pieces[0].start, count)
    largest = largest_moment_weight(inputs.settings)
    total = work.values[:count]
    total[:] = 0.0
    total_weight = np.zeros(count)
    terms = np.empty(count)  # holds one member's n·s, and then its n·s·w
    for member in inputs.members:
        (claimed,) = member.file.read([weights_piece], work.incoming)
        terms[:] = claimed
        np.clip(terms, SMALLEST_MOMENT_WEIGHT, largest, out=terms)  # a site may claim any value, even a negative one
        terms *= weight_of(inputs.settings, member.record.num_examples)
        total_weight += terms
        start = 0
        for values in member.file.read(pieces, work.incoming):
            terms[start : start + len(values)] *= values
            start += len(values)
        total += terms
    total /= total_weight
    return total
