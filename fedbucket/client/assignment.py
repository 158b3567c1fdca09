"""What a client trains in one round, and under which promises: built once, and handed to whoever trains."""

from dataclasses import dataclass
from typing import Protocol

from fedbucket.client.checkpoints import Saves
from fedbucket.client.privacy.mechanisms import Mechanism
from fedbucket.client.update import Learned
from fedbucket.exchange.settings import Agreement, FederationSettings


@dataclass(frozen=True)
class Assignment:
    """One round of local training.

    Attributes:
        agreement: what the client agreed to, with the path of its task.
        settings: the federation's.
        round: the number of the round, and of its global model.
        model: that model, a safetensors file.
        mechanism: what the client does for its privacy; None without privacy.
        saves: where training goes on from, if it was begun.
        is_first: whether the client has not been charged for this federation yet; without privacy, whether this is
            round 0.
    """

    agreement: Agreement
    settings: FederationSettings
    round: int
    model: bytes
    mechanism: Mechanism | None
    saves: Saves
    is_first: bool = False


class Learn(Protocol):
    """Local training: a function of an assignment and of the client's data."""

    def __call__(self, assignment: Assignment, /) -> Learned:
        """Return what the client's data make of the assignment's model; raises what its `saves` raises."""
