"""The input of `benchmarks.aggregate`: random updates from fixed seeds, the same for every compared library."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

BYZANTINE_PERCENT = 10  # the percentage of Byzantine clients that the robust rules must tolerate
Vector = NDArray[np.float32]


def vector(seed: int, parameters: int) -> Vector:
    """Return the weights of the client with the number `seed`. Number 0 is the global model."""
    return np.random.default_rng(seed).random(parameters, np.float32) - np.float32(0.5)


def examples(client: int) -> int:
    """Return the number of examples that a client declares. The formula is arbitrary, and makes the counts unequal."""
    return 100 + 7 * (client % 13)


@dataclass(frozen=True)
class Task:
    """The size of the updates to aggregate, and the rule.

    Attributes:
        tensors: the number of tensors, of equal size, that the parameters are divided into.
    """

    clients: int
    parameters: int
    tensors: int
    rule: str
    threads: int

    @property
    def received(self) -> Iterator[tuple[dict[str, Vector], int]]:
        """Each client's tensors and its number of examples."""
        for client in range(1, self.clients + 1):
            yield self.parts(client), examples(client)

    @property
    def byzantine(self) -> int:
        """The number of Byzantine clients that the robust rules must tolerate."""
        return max(1, self.clients * BYZANTINE_PERCENT // 100)

    def parts(self, client: int) -> dict[str, Vector]:
        """Return a client's tensors. Number 0 is the global model."""
        tensors = np.array_split(vector(client, self.parameters), self.tensors)
        return {f"layer.{number:04d}": tensor for number, tensor in enumerate(tensors)}


# The function to time, and a function that decodes its output into the global model's weights.
Prepared = tuple[Callable[[], Any], Callable[[Any], Vector]]
