"""Two of the parent's functions that run at the same time.

The functions take turns at their store calls. A *schedule* is a function (a `Chooser`) that decides whose turn is next.
"""

from collections.abc import Callable
from functools import partial
from random import Random

from fedbucket.protocol import keys
from fedbucket.protocol.triggers.events import ObjectCreated
from tests.support.federations.federation import Federation
from tests.support.stores.turns import Chooser, Interleaver, interruptions

Act = Callable[[Federation], object]


def receipt_event(client: str) -> ObjectCreated:
    key = str(keys.Receipt("orchard", 0, client))
    return ObjectCreated("parent", key, f"parent:{key}")


def schedules(prepare: Callable[[], Federation], first: Act, second: Act) -> list[Chooser]:
    """Return every schedule in which one function interrupts the other, and 50 random schedules."""
    calls = []
    for act in (first, second):  # run each function by itself, to record its store calls
        federation = prepare()
        turns = Interleaver()
        federation.watch = turns.watch
        turns.run([partial(act, federation)], choose=min)  # any chooser will do for a single function
        calls += turns.calls
    random_schedules = [Random(seed).choice for seed in range(50)]
    return [*interruptions(calls), *random_schedules]


def race(prepare: Callable[[], Federation], first: Act, second: Act, choose: Chooser) -> Federation:
    """Run two functions under a schedule, assert that neither raises, and return the federation."""
    federation = prepare()
    turns = Interleaver()
    federation.watch = turns.watch
    turns.run([partial(first, federation), partial(second, federation)], choose)
    assert turns.errors == [None, None], turns.steps
    federation.watch = lambda store: store
    return federation
