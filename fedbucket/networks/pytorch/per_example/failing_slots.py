"""Leave out the examples for which a vectorised pass raises an error, as `class_weights[label]` can.

A failed round would reveal such an example. Each attempt has the same shapes and random numbers, and every example
keeps its slot. So an example alone decides whether it is left out, and the others get the same results as without it.
"""

from collections.abc import Callable
from typing import TypeVar

import numpy as np
import torch

from fedbucket.client.privacy.secret_slots import PADDING_SLOT, Slots
from fedbucket.protocol.errors import UnsupportedModel

Result = TypeVar("Result")


def run_without_failures(
    run_pass: Callable[[Slots], Result], slots: Slots, device: torch.device
) -> tuple[Result, Slots]:
    """Return the result of `run_pass`, and the slots that it got: padding replaces each example that makes it fail.

    An error is raised if padding alone causes it, or on a GPU, which is unusable after a failed assertion.
    """
    if device.type != "cpu":
        return run_pass(slots), slots
    random_state = torch.get_rng_state()

    def run_again(selected: Slots) -> Result:
        torch.set_rng_state(random_state)
        return run_pass(selected)

    result = _attempt(run_pass, slots)
    if result is not None:
        return result, slots
    run_again(np.full_like(slots, PADDING_SLOT))
    remaining = slots.copy()
    remaining[_find_failing(run_again, slots, np.flatnonzero(slots != PADDING_SLOT))] = PADDING_SLOT
    return run_again(remaining), remaining


def _find_failing(run_pass: Callable[[Slots], object], slots: Slots, positions: Slots) -> list[int]:
    """Return those of the `positions` whose examples fail, by bisection."""
    selected = np.full_like(slots, PADDING_SLOT)
    selected[positions] = slots[positions]
    if not len(positions) or _attempt(run_pass, selected) is not None:
        return []
    if len(positions) == 1:
        return [int(positions[0])]
    first_half, second_half = np.array_split(positions, 2)
    return _find_failing(run_pass, slots, first_half) + _find_failing(run_pass, slots, second_half)


def _attempt(run_pass: Callable[[Slots], Result], slots: Slots) -> Result | None:
    try:
        return run_pass(slots)
    except UnsupportedModel, MemoryError:  # no example's values cause these
        raise
    except Exception:  # noqa: BLE001 - whatever the task, or torch, raises for a value
        return None
