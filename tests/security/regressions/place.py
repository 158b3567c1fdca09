"""Removing a row changes the sum of clipped gradients by at most the clipping norm C.

Removing a row may move the other rows to another position ("place") in a batch, where their results are rounded
differently. The bound must hold even with weights that amplify this rounding.
"""

import json

import numpy as np
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from fedbucket.client.privacy.secret_slots import Slots
from fedbucket.networks.pytorch.privacy.one_step import one_step
from tests.security.regressions.neighbours import compare_neighbours


def clipped_sum(model: nn.Module, x: Tensor, y: Tensor, slots: Slots) -> np.ndarray:
    """Return the negated sum of clipped gradients in one full-batch step, with C = 1."""
    declared_examples = len(slots)
    step = one_step(
        model, cross_entropy, x, y, learning_rate=1.0, clip_norm=1.0, declared_examples=declared_examples, slots=slots
    )
    flat_step = np.concatenate([tensor.ravel() for tensor in step.values()])
    # The step is that sum divided by the declared number of examples.
    return declared_examples * flat_step


if __name__ == "__main__":
    print(json.dumps(compare_neighbours("place", clipped_sum)))
