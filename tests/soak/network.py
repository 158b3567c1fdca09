"""An unreliable network: failing connections and lost notifications."""

from __future__ import annotations

from collections.abc import Mapping
from random import Random
from typing import Any

from fedbucket.local.emulators.stores.processes import Created
from tests.support.stores.faulty import CUT, DELAYED, LOST, REFUSED, Fault, FaultyProxy

_FAULTS = (REFUSED, LOST, CUT, DELAYED, 503)  # a number is the HTTP status to answer with
# This is higher than in a real cloud, because killing an emulator hardly ever loses a notification.
_NOTIFICATION_LOSS_RATE = 1 / 10


class StorageProxy(FaultyProxy):
    """A proxy in front of a cloud's storage.

    Attributes:
        state: "well" forwards all requests, "cut off" drops all, and "faulty network" disturbs a third of them.
    """

    def __init__(self, upstream: str, seed: int) -> None:
        super().__init__(upstream)
        self.state: str = "well"
        self._random = Random(seed)

    def next(self) -> Fault:
        if self.state == "cut off":
            return REFUSED
        if self.state == "faulty network" and self._random.random() < 1 / 3:
            return self._random.choice(_FAULTS)
        return None


def lossy(deliver: Created, seed: int, lost: list[Mapping[str, Any]]) -> Created:
    """Wrap `deliver` so that it drops some notifications, and appends those to `lost`."""
    random = Random(seed)

    def deliver_most(payload: Mapping[str, Any]) -> None:
        if random.random() < _NOTIFICATION_LOSS_RATE:
            lost.append(payload)
        else:
            deliver(payload)

    return deliver_most
