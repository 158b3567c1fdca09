"""Neighbours under one assignment of rows to slots, and, as a control, with slots off."""

from collections.abc import Callable
from itertools import cycle, islice
from random import Random
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from fedbucket.learners.neural.per_example.slots import Slots, enough_slots, random_slots
from tests.support.neural.clipped import in_order, without
from tests.support.neural.position_search import hostile
from tests.support.neural.uneven import uneven_rounding

LAYERS = ("layer norm", "tied weights", "attention", "linear")
MAGNIFIED = 1e9
NATIVE = 8  # models that are tried with the kernels' own rounding alone
BROKEN = 5.0  # a control beyond it shows that these weights would break the promise, were it not for the slots

Released = Callable[[nn.Module, Tensor, Tensor, Slots], Any]
"""What is released of a model, inputs and targets in their slots, before its noise: a number or an array."""


def compared(name: str, released: Released) -> dict[str, Any]:
    """Return how far one row less moves what is released; the claim is 1.

    With slots off, all rows after the one that leaves move up by a place. Which weights show that, depends on the
    processor: they are searched for.
    """
    draw = Random(3)
    seen = 0.0
    control = 0.0
    torch.manual_seed(3)
    for tried, layer in enumerate(islice(cycle(LAYERS), 100)):
        model, x, y = hostile(draw, layer, MAGNIFIED)
        rows = len(x)

        def movement(slots: Slots, fewer: Slots, model: nn.Module = model, x: Tensor = x, y: Tensor = y) -> float:
            return float(np.linalg.norm(released(model, x, y, slots) - released(model, x[1:], y[1:], fewer)))

        with uneven_rounding(tried >= NATIVE):
            control = max(control, movement(in_order(rows), in_order(rows - 1, rows)))
            for _ in range(4):
                slots = random_slots(rows, enough_slots(rows), np.random.default_rng(draw.getrandbits(32)).random)
                seen = max(seen, movement(slots, without(slots, 0)))
        if control > BROKEN:
            break
    return {"case": name, "claimed": 1.0, "seen": seen, "control": control, "refused_by": None}
