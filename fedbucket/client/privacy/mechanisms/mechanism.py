"""The interface of a privacy mechanism: it calibrates noise, adds it to a bounded sum and states the cost.

A learner computes the sum and enforces its bound (for PyTorch tasks, `networks.pytorch.privacy.methods`).
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.client.privacy.accounting import PrivacyEvent
from fedbucket.client.privacy.noise import NoiseSource
from fedbucket.protocol.clipping import STATISTICS_SIZE
from fedbucket.protocol.errors import PrivacyError
from fedbucket.protocol.settings import ClientEntry, FederationSettings, Guarantee
from fedbucket.protocol.weights import layout

Difference = Mapping[str, NDArray[np.float64]]


@dataclass(frozen=True)
class Mechanism(ABC):
    """One client's differential privacy mechanism for a round of a federation.

    Attributes:
        settings: the federation's settings.
        privacy: the guarantee in the settings.
        client: the client's id.
        sensitivity: the L2 sensitivity of the quantity that is noised, before `lattice.padded_sensitivity` enlarges it.
        event: the description of the noise that the privacy accountant uses, including the noise multiplier.
    """

    settings: FederationSettings
    privacy: Guarantee
    client: str
    sensitivity: float
    event: PrivacyEvent

    @abstractmethod
    def check(self, dimension: int, largest: float = math.inf) -> None:
        """Raise ValueError unless a release is possible for every training result.

        This is called before the round's privacy cost is charged to the ledger.

        Args:
            dimension: d, the number of weights.
            largest: the largest value of the dtype in which the weights are uploaded.
        """

    @abstractmethod
    def release(self, difference: Difference, normals: NoiseSource) -> tuple[Difference, dict[str, Any]]:
        """Return the privatised difference, and the privacy statement for the update's metadata.

        Args:
            difference: u = local − global by tensor, float64. It stays unchanged, unless it is `Disposable`.
            normals: `client.privacy.noise.system_normals` in production.
        """

    def release_share(self, difference: Difference, normals: NoiseSource) -> tuple[Difference, dict[str, Any]]:
        """Return the difference to mask under secure aggregation, and its privacy statement.

        The difference is multiplied by the client's averaging weight, and gets only this client's share of the noise.

        Raises:
            PrivacyError: the mechanism cannot be masked.
        """
        raise PrivacyError(f"the updates of {self.privacy.mechanism} cannot be masked")

    @property
    def events(self) -> tuple[PrivacyEvent, ...]:
        """All privacy events of one round.

        For example, the Ornstein-Uhlenbeck mechanism has a second event if it also shares a noised metric.
        """
        return (self.event,)

    @property
    def held_out(self) -> bool:
        """Whether the round reads only held-out rows, which no training round of the federation reads."""
        return False

    @property
    def entry(self) -> ClientEntry:
        """The client's entry on the roster."""
        return self.settings.declared(self.client)

    def release_accuracy(self, correct: int, normals: NoiseSource) -> float:
        """Return the accuracy, from a noised count of correct predictions. Its cost is in the round's `events`.

        Raises:
            PrivacyError: the settings do not share a noised accuracy.
        """
        raise PrivacyError(f"the settings of {self.settings.name} do not allow sharing a noised accuracy")

    def noise_sd(self, dimension: int) -> float | None:
        """Return the sd of the noise on each of `dimension` weights that are uploaded; None if it is not known."""
        return None

    @property
    def update_bound(self) -> float | None:
        """The public bound on the L2 norm of the difference before noise; None if there is none."""
        return None

    @property
    def whole_step(self) -> "Mechanism":
        """This mechanism without sampling. Subclasses that sample examples return a variant with one full-batch step.

        An audit trains with it to find the direction in which a test record, the *canary*, moves the update.
        """
        return self

    @property
    def canary_norm(self) -> float | None:
        """The L2 norm of an audit's canary: the difference that best reveals one protected unit.

        It is None if no single release can be audited.
        """
        return None

    @property
    def statement(self) -> dict[str, Any]:
        """The privacy statement that every update carries. It is the client's own claim."""
        return {
            "mechanism": self.privacy.mechanism,
            "unit": self.privacy.unit,
            "adjacency": self.privacy.adjacency,
            "clip_norm": self.privacy.clip_norm,
            "sensitivity": self.sensitivity,
            "noise_multiplier": self.event.noise_multiplier,
        }

    def refuse_impossible_release(self, model: Mapping[str, NDArray[Any]], statistics: int = STATISTICS_SIZE) -> None:
        """Raise PrivacyError if a model of this size cannot be released. Called before training and charging.

        Args:
            model: the global model. If only part of it is trained, the check is conservative.
            statistics: the number of further values in an update, with self-tuning.
        """
        limits = [np.finfo(tensor.dtype).max for tensor in model.values() if np.issubdtype(tensor.dtype, np.floating)]
        largest_weight = float(min(limits, default=math.inf))
        dimension = layout.count_floating(model)
        if self.settings.is_self_tuning:
            dimension += statistics
        try:
            self.check(dimension, largest_weight)
        except ValueError as error:
            raise unsatisfiable_settings(self.settings, error) from error


def unsatisfiable_settings(settings: FederationSettings, error: ValueError) -> PrivacyError:
    """Return the error for settings that no mechanism can satisfy."""
    return PrivacyError(f"the settings of {settings.name} cannot be satisfied: {error}")
