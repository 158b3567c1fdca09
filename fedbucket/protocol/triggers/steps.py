"""The table that maps each kind of key to its step: the handler that runs when such an object is created.

The parent and the client each define such a table in their `rounds.py`. Both their `handle` functions and `dispatch`
use the table, so a step that is not in it is never triggered, locally or in a cloud.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from fedbucket.protocol import keys
from fedbucket.protocol.triggers.events import ObjectCreated

Party = TypeVar("Party")


@dataclass(frozen=True)
class Step(Generic[Party]):
    """One step of a round.

    Attributes:
        name: the step's name in logs and reports.
        take: runs the step, given the party, the key of the triggering object and the event.
    """

    name: str
    take: Callable[[Party, Any, ObjectCreated], object]


Steps = Mapping[type[keys.Key], Step[Party]]
"""The step that each class of key triggers. Keys of other classes trigger nothing."""


def take_step(steps: Steps[Party], party: Party, event: ObjectCreated) -> None:
    """Run the step that a new object triggers. Most objects trigger none."""
    key = keys.parse(event.key)
    if key is None:
        return
    step = steps.get(type(key))
    if step is not None:
        step.take(party, key, event)
