"""Measure how much a release differs between two data sets that differ in one row.

A release is a figure that a client computes from its rows and sends out, such as a sum of gradients.

A slot is a fixed position in a batch. With slots, removing a row leaves every other row in its position. The control
repeats the measurement without that protection.
"""

from collections.abc import Callable
from functools import partial
from itertools import cycle, islice
from random import Random
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedbucket.client.privacy.secret_slots import Slots, count_slots, random_slots
from tests.support.neural.clipped import ordered_slots, slots_without_row
from tests.support.neural.position_search import adversarial_case
from tests.support.neural.uneven import uneven_rounding

LAYERS = ("layer norm", "tied weights", "attention", "linear")
AMPLIFICATION = 1e9  # the scale of the last layer's weights, which magnifies rounding errors
MAX_TRIALS = 100  # each trial draws a new model
NATIVE_TRIALS = 8  # after this many trials, rounding is forced to depend on a row's position
ASSIGNMENTS_PER_TRIAL = 4  # random assignments of rows to slots
BROKEN = 5.0  # a control above this value shows that the weights would break the guarantee without slots

Released = Callable[[nn.Module, Tensor, Tensor, Slots], Any]
"""Maps a model, inputs, targets and slots to the released number or array, before noise is added."""


def _measure_movement(
    released: Released, model: nn.Module, x: Tensor, y: Tensor, slots: Slots, neighbour_slots: Slots
) -> float:
    """Return the distance between the releases with and without the first row."""
    with_all_rows = released(model, x, y, slots)
    without_first_row = released(model, x[1:], y[1:], neighbour_slots)
    return float(np.linalg.norm(with_all_rows - without_first_row))


def compare_neighbours(name: str, released: Released) -> dict[str, Any]:
    """Report how much removing one row changes a release. The claimed bound is 1.

    Without slots, every later row moves up by one position, which can change its rounding. The weights that expose
    this depend on the processor, so the function searches for them.

    In the report, "seen" is the largest change with slots, and "control" is the largest change without them.
    "refused_by" is None, because fedbucket raises no error in this case.
    """
    random = Random(3)
    seen = 0.0
    control = 0.0
    torch.manual_seed(3)
    for trial, layer in enumerate(islice(cycle(LAYERS), MAX_TRIALS)):
        model, x, y = adversarial_case(random, layer, AMPLIFICATION)
        rows = len(x)
        movement = partial(_measure_movement, released, model, x, y)

        with uneven_rounding(trial >= NATIVE_TRIALS):
            # `ordered_slots` fills the positions without gaps, so removing row 0 moves every other row.
            control = max(control, movement(ordered_slots(rows), ordered_slots(rows - 1, declared=rows)))
            for _ in range(ASSIGNMENTS_PER_TRIAL):
                generator = np.random.default_rng(random.getrandbits(32))
                slots = random_slots(rows, count_slots(rows), generator.random)
                seen = max(seen, movement(slots, slots_without_row(slots, 0)))
        if control > BROKEN:
            break
    return {"case": name, "claimed": 1.0, "seen": seen, "control": control, "refused_by": None}
