"""Where a study's initial weights come from, as the coordinator states it to the members."""

from typing import Literal

from fedbucket.protocol import keys
from fedbucket.protocol.documents import Message, find
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.fields import FederationName
from fedbucket.protocol.stores import Store

OWN_ROUNDS_ONLY = "This study's ε covers only its own rounds."


class Origin(Message):
    """`public/origin.json`: the source of a study's initial weights. A model that is fitted from sums has none.

    Attributes:
        source: "task" if the model's code initialised them, and "file" if the coordinator supplied them. "initial" and
            "final" refer to the models of the earlier `study`.
    """

    source: Literal["task", "file", "initial", "final"]
    study: FederationName | None = None

    @property
    def in_words(self) -> str:
        """The weights, as the object of "starts from"."""
        descriptions = {
            "task": "the task's own initial weights",
            "file": "weights from the coordinator's file",
            "initial": f"the initial weights of {self.study}, without its training",
            "final": f"the final model of {self.study}",
        }
        return descriptions[self.source]


def warn_of_continued_training(store: Store, settings: FederationSettings) -> list[Notice]:
    """Return a warning for the results of a private study that started from another study's final model."""
    if not settings.in_consortium or not settings.uses_dp:
        return []
    origin = find(store, str(keys.Origin(settings.name)), Origin)
    if origin is None or origin.source != "final":
        return []
    detail = f"It started from {origin.in_words}, whose privacy loss adds to it, and is unbounded if that had no ε."
    return [Notice("unstated-privacy", OWN_ROUNDS_ONLY, detail)]
