"""One randomly chosen step of a simulated consortium."""

from fedbucket.client.consortium import relay
from tests.support.stores.watched import suppress_injected_failures
from tests.support.studies.consortium import TIME_LIMIT

_EVENT_PROBABILITY = 0.8  # otherwise a timer fires
_DUPLICATE_PROBABILITY = 0.1
_LOSS_PROBABILITY = 0.1


def step(consortium, random):
    """Run one function, for a timer or for an event. The event may be lost or duplicated."""
    with suppress_injected_failures():
        if consortium.events and random.random() < _EVENT_PROBABILITY:
            event = consortium.events.pop(random.randrange(len(consortium.events)))
            if random.random() < _DUPLICATE_PROBABILITY:
                consortium.events.append(event)
            if random.random() > _LOSS_PROBABILITY:
                consortium.deliver(event)
            return
        consortium.clock.advance(TIME_LIMIT)  # after this time, a sweep may take over a crashed function's work
        party = random.choice([*consortium.states, None])  # None stands for the parent
        if party is None:
            consortium.sweep_parent()
        elif party not in consortium.offline:
            relay.sweep(consortium.member(party))
