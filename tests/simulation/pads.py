"""No stretch of a mask covers two things.

The laws of the loop cannot see that: whatever clients put on, the parent takes off again. So this one looks at updates
as whoever holds the parent bucket does. He has their words, and for each unmasked sum the words without those masks for
which clients gave shares away. Under one and the same mask, two stretches differ by no more than what is under it.
"""

from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol.masking.numbers import fixed_point_of
from fedbucket.protocol.masking.streams import OWN, PAIR, add_mask
from fedbucket.protocol.records import Cohort
from fedbucket.protocol.weights import layout
from tests.simulation.scheduler import Violation
from tests.simulation.unmasking import outcome
from tests.simulation.world import World

_STRETCH = 3  # words, the smaller of the model's two tensors
_SMALL = 15  # bits that a difference has less than a word. By chance, 3 words in a row are so close once in 2⁴²


def check(world: World, cohorts: list[Cohort]) -> None:
    """Raise Violation if two stretches of what can be seen of a federation's updates are close."""
    seen = [words for cohort in cohorts for words in _seen(world, cohort)]
    if not seen:
        return
    stretches = np.concatenate([np.lib.stride_tricks.sliding_window_view(words, _STRETCH) for words in seen])
    stretches = stretches[np.argsort(stretches[:, 0])]  # those that are close stand side by side
    apart = (stretches[1:] - stretches[:-1]).view(fixed_point_of(world.settings).signed)
    closest = np.abs(apart.astype(np.float64)).max(axis=1).min()
    if closest < 2.0 ** (8 * stretches.itemsize - _SMALL):
        raise Violation("no stretch of a mask covers two things", f"two stretches differ by {closest:g} at most")


def _seen(world: World, cohort: Cohort) -> Iterator[NDArray[Any]]:
    """Yield the words of each member's update, and the same without the masks that were given away."""
    for member in cohort.members:
        yield layout.load(world.parent.known[member.sha256])["masked"]
    for client, secrets in outcome(world, cohort.round).secrets.items():
        member = next(member for member in cohort.members if member.client == client)
        words = layout.load(world.parent.known[member.sha256])["masked"].copy()
        add_mask(words, OWN, int(secrets.own, 16), 0, -1)
        for other, secret in secrets.pairs.items():
            add_mask(words, PAIR, int(secret, 16), 0, -1 if client < other else +1)
        yield words
