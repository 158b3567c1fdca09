"""Seeded disturbances in two concurrent sequences, or lanes: one kills processes, and one causes longer outages."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from random import Random
from typing import Literal

Kind = Literal["kill -9", "stall", "cut off", "faulty network", "full disk"]
_DURATIONS: dict[Kind, tuple[float, float]] = {  # the shortest and the longest duration, in seconds
    "kill -9": (0.0, 3.0),  # until the process is restarted
    "stall": (30.0, 30.0),  # three times the functions' time limit
    "cut off": (9.0, 18.0),  # all requests fail, for longer than the 6 s for which a request is retried
    "faulty network": (5.0, 15.0),  # a third of the requests fail or are delayed
    "full disk": (5.0, 15.0),
}


@dataclass(frozen=True)
class Disturbance:
    """One fault of a process, a connection or a disk.

    Attributes:
        victim: the victim's name.
        after: seconds since the end of the lane's previous disturbance.
        seconds: how long it lasts.
    """

    kind: Kind
    victim: str
    after: float
    seconds: float


@dataclass(frozen=True)
class Victims:
    """The names of everything that can be disturbed.

    Attributes:
        hosts: processes that run functions.
        durable_stores: storage emulators whose acknowledged writes survive a kill.
        clouds: all storage emulators.
        disks: disks that can be filled.
    """

    hosts: Sequence[str]
    durable_stores: Sequence[str]
    clouds: Sequence[str]
    disks: Sequence[str]

    def of(self, kind: Kind) -> Sequence[str]:
        """Return the possible victims of a kind of disturbance."""
        match kind:
            case "kill -9":
                # A store is listed twice, so that it is drawn twice as often as a host.
                return (*self.hosts, *self.durable_stores, *self.durable_stores)
            case "stall":
                return (*self.hosts, *self.clouds)
            case "full disk":
                return self.disks
            case "cut off" | "faulty network":
                return self.clouds


def kills(seed: int, victims: Victims, scale: float = 1.0) -> Iterator[Disturbance]:
    """Yield kills endlessly. `scale` multiplies their durations and the pauses between them."""
    random = Random(f"{seed} kills")
    while True:
        yield _draw_disturbance(random, "kill -9", victims, longest_pause=6.0, scale=scale)


def outages(seed: int, victims: Victims, scale: float = 1.0) -> Iterator[Disturbance]:
    """Yield disturbances other than kills endlessly, in shuffled order. `scale` multiplies durations and pauses."""
    random = Random(f"{seed} troubles")
    kinds = [kind for kind in _DURATIONS if kind != "kill -9" and victims.of(kind)]
    while True:
        random.shuffle(kinds)
        for kind in kinds:
            yield _draw_disturbance(random, kind, victims, longest_pause=4.0, scale=scale)


def _draw_disturbance(
    random: Random, kind: Kind, victims: Victims, longest_pause: float, scale: float = 1.0
) -> Disturbance:
    shortest, longest = _DURATIONS[kind]
    victim = random.choice(victims.of(kind))
    after = scale * random.uniform(0.2, longest_pause)
    seconds = scale * random.uniform(shortest, longest)
    return Disturbance(kind, victim, round(after, 2), round(seconds, 2))
