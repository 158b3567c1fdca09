"""The interface of a privacy mechanism: it calibrates noise, adds it to a bounded sum and states the cost.

A learner computes the sum and enforces its bound (for PyTorch tasks, `learners.neural.private_training`).
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.client.privacy.accounting import PrivacyEvent
from fedbucket.client.privacy.noise import Source
from fedbucket.exchange.errors import PrivacyError
from fedbucket.exchange.settings import ClientEntry, FederationSettings, Guarantee
from fedbucket.exchange.weights import layout

Difference = Mapping[str, NDArray[np.float64]]


@dataclass(frozen=True)
class Mechanism(ABC):
    """What one client does for its privacy in every round of a federation.

    Attributes:
        settings: the federation's.
        privacy: what they promise.
        client: the client's id.
        sensitivity: Δ of what noise is put on, before what rounding adds.
        event: what noise it is, in the accountant's terms; holds z.
    """

    settings: FederationSettings
    privacy: Guarantee
    client: str
    sensitivity: float
    event: PrivacyEvent

    @abstractmethod
    def check(self, dimension: int, largest: float = math.inf) -> None:
        """Raise ValueError if no such release exists, whatever was learned: asked before a round is charged.

        Args:
            dimension: d, the number of weights.
            largest: the largest number in the dtype in which they are uploaded.
        """

    @abstractmethod
    def release(self, difference: Difference, normals: Source) -> tuple[Difference, dict[str, Any]]:
        """Return the difference as it may leave the client, and the update's statement of what was done to it.

        Args:
            difference: u = local − global by tensor, float64.
            normals: `client.privacy.noise.system_normals` in production.
        """

    def release_share(self, difference: Difference, normals: Source) -> tuple[Difference, dict[str, Any]]:
        """Return n_k·u with this client's share of the noise, for a masked update, and the update's statement of that.

        Raises:
            PrivacyError: the mechanism's noise cannot be shared among clients.
        """
        raise PrivacyError(f"the noise of {self.privacy.mechanism} cannot be shared among clients")

    @property
    def events(self) -> tuple[PrivacyEvent, ...]:
        """All that one round costs."""
        return (self.event,)

    @property
    def held_out(self) -> bool:
        """Whether the round reads only held-out rows, which no training round of the federation reads."""
        return False

    @property
    def entry(self) -> ClientEntry:
        """The client's entry on the roster."""
        return self.settings.declared(self.client)

    def release_accuracy(self, correct: int, normals: Source) -> float:
        """Return the share of right answers with noise on their number; its price is part of the round's `events`.

        Raises:
            PrivacyError: the settings share no such accuracy.
        """
        raise PrivacyError(f"the settings of {self.settings.name} share no accuracy with noise")

    def noise_sd(self, dimension: int) -> float | None:
        """Return the sd of the noise on each of `dimension` weights that are uploaded; None if it is not known."""
        return None

    @property
    def update_bound(self) -> float | None:
        """The public bound on the L2 norm of the difference before noise; None if there is none."""
        return None

    @property
    def whole_step(self) -> "Mechanism":
        """The mechanism with one step over all examples in a round: how far that moves tells an audit where to look."""
        return self

    @property
    def canary_norm(self) -> float | None:
        """The L2 norm of the difference that gives away one unit most; None where no single release can be audited."""
        return None

    @property
    def statement(self) -> dict[str, Any]:
        """What every update says of its privacy: a claim."""
        return {
            "mechanism": self.privacy.mechanism,
            "unit": self.privacy.unit,
            "adjacency": self.privacy.adjacency,
            "clip_norm": self.privacy.clip_norm,
            "sensitivity": self.sensitivity,
            "noise_multiplier": self.event.noise_multiplier,
        }

    def refuse_impossible_release(self, model: Mapping[str, NDArray[Any]]) -> None:
        """Raise PrivacyError if no release of so many weights exists: before training, and before anything is charged.

        Args:
            model: the global model. What is trained of it may be less, and is then released all the more easily.
        """
        limits = [np.finfo(tensor.dtype).max for tensor in model.values() if np.issubdtype(tensor.dtype, np.floating)]
        try:
            self.check(layout.count_floating(model), float(min(limits, default=math.inf)))
        except ValueError as error:
            raise cannot_be_kept(self.settings, error) from error


def cannot_be_kept(settings: FederationSettings, error: ValueError) -> PrivacyError:
    """Return the error that says which number of the settings allows no mechanism."""
    return PrivacyError(f"the settings of {settings.name} cannot be satisfied: {error}")
