"""Detect the reuse of any part of a mask.

The simulation's other invariants cannot detect reuse, because the masks still cancel. This check takes the view of the
parent bucket's owner, who sees each masked update and can remove the masks whose shares were revealed. A masked update
is an array of integers (words), and a window is a run of consecutive words. Two windows under the same mask differ only
by their plaintexts, and are therefore unusually close.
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

_WINDOW = 3  # words: the size of the smaller of the model's two tensors
# A plaintext has this many bits fewer than a word. Two random words differ by that little, in either direction, with
# probability 2 × 2⁻¹⁵. Two random windows of three words are therefore that close with probability 2⁻⁴².
_SPARE_BITS = 15


def check(world: World, cohorts: list[Cohort]) -> None:
    """Raise Violation if two windows of the words that the parent can see are close."""
    views = [words for cohort in cohorts for words in _visible_words(world, cohort)]
    if not views:
        return
    windows = np.concatenate([np.lib.stride_tricks.sliding_window_view(words, _WINDOW) for words in views])
    windows = windows[np.argsort(windows[:, 0])]  # close windows become neighbours
    # The words wrap around, so read their differences as signed. The distance of two windows is their largest gap.
    signed_dtype = fixed_point_of(world.settings).signed
    gaps = np.diff(windows, axis=0).view(signed_dtype)
    smallest_distance = np.abs(gaps.astype(np.float64)).max(axis=1).min()
    word_bits = 8 * windows.itemsize
    if smallest_distance < 2.0 ** (word_bits - _SPARE_BITS):
        raise Violation("no part of a mask is reused", f"two windows differ by {smallest_distance:g} at most")


def _visible_words(world: World, cohort: Cohort) -> Iterator[NDArray[Any]]:
    """Yield each member's masked words, and then those words with the revealed masks removed."""
    for member in cohort.members:
        yield layout.load(world.parent.known[member.sha256])["masked"]
    for client, secrets in outcome(world, cohort.round).secrets.items():
        member = next(member for member in cohort.members if member.client == client)
        words = layout.load(world.parent.known[member.sha256])["masked"].copy()
        # `sign` is the opposite of the client's sign. A client adds its self mask, adds the pairwise masks that
        # it shares with later names, and subtracts those that it shares with earlier names.
        add_mask(words, OWN, int(secrets.own, 16), first=0, sign=-1)
        for other, secret in secrets.pairs.items():
            add_mask(words, PAIR, int(secret, 16), first=0, sign=-1 if client < other else +1)
        yield words
