"""The random choices that make up a schedule (one simulated run).

A schedule is a set of *departures* from the default behaviour, such as a lost event. Each is named after the point at
which it occurs. Every other point takes its default, so any subset of the departures is a schedule too. This lets
`schedule.shrink` reduce a failing schedule to the departures that matter.
"""

from collections.abc import Mapping, Sequence
from random import Random
from typing import Protocol, TypeVar

T = TypeVar("T")


class Choices(Protocol):
    """The source of a schedule's decisions.

    Attributes:
        departures: all departures so far, by name.
    """

    departures: dict[str, str]

    def rate(self, options: Sequence[float]) -> float:
        """Return one of `options`, as the probability of one kind of departure."""

    def setting(self, name: str, options: Sequence[T]) -> T:
        """Return one of `options`, uniformly at random. The first option is the default."""

    def maybe_choose(self, name: str, rate: float, options: Sequence[str]) -> str | None:
        """Return one of `options` with probability `rate`, and otherwise None for the default behaviour."""


class RandomChoices:
    """Choices that are drawn from a seeded random generator."""

    def __init__(self, seed: int) -> None:
        self.departures: dict[str, str] = {}
        self._random = Random(seed)

    def rate(self, options: Sequence[float]) -> float:
        return self._random.choice(options)

    def setting(self, name: str, options: Sequence[T]) -> T:
        option = self._random.choice(options)
        if option != options[0]:
            self.departures[name] = str(option)
        return option

    def maybe_choose(self, name: str, rate: float, options: Sequence[str]) -> str | None:
        if self._random.random() >= rate:
            return None
        self.departures[name] = self._random.choice(options)
        return self.departures[name]


class ReplayedChoices:
    """Choices that replay all or some of the departures of an earlier schedule."""

    def __init__(self, recorded: Mapping[str, str]) -> None:
        self.departures: dict[str, str] = {}
        self._recorded = recorded

    def rate(self, options: Sequence[float]) -> float:
        return 0.0  # unused, because `maybe_choose` ignores the rate in a replay

    def setting(self, name: str, options: Sequence[T]) -> T:
        default = options[0]
        for option in options:
            if option != default and str(option) == self._recorded.get(name):
                self.departures[name] = str(option)
                return option
        return default

    def maybe_choose(self, name: str, rate: float, options: Sequence[str]) -> str | None:
        option = self._recorded.get(name)
        if option not in options:
            return None
        self.departures[name] = option
        return option
