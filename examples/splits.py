"""Ways to divide a data set among clients."""

from collections.abc import Sized

import numpy as np
from numpy.typing import NDArray

Indices = NDArray[np.intp]


def even(labels: Sized, clients: int, random: np.random.Generator) -> list[Indices]:
    """Divide the examples at random into equal parts, so that all clients have about the same class mix."""
    shuffled = random.permutation(len(labels))
    return [np.sort(part) for part in np.array_split(shuffled, clients)]


def by_class(
    labels: NDArray[np.integer], clients: int, random: np.random.Generator, classes_each: int
) -> list[Indices]:
    """Give each client `classes_each` of the classes, and divide each class's examples evenly among its clients.

    Client k gets the shuffled classes k, k + 1, …, wrapping around. Every class needs a client, so
    `clients` + `classes_each` must exceed the number of classes.
    """
    classes = random.permutation(np.unique(labels))
    holders: dict[int, list[int]] = {int(label): [] for label in classes}
    for client in range(clients):
        for offset in range(classes_each):
            class_index = (client + offset) % len(classes)
            holders[int(classes[class_index])].append(client)
    parts: list[list[Indices]] = [[] for _ in range(clients)]
    for label, class_holders in holders.items():
        examples = random.permutation(np.flatnonzero(labels == label))
        for client, part in zip(class_holders, np.array_split(examples, len(class_holders)), strict=True):
            parts[client].append(part)
    return [np.sort(np.concatenate(part)) for part in parts]


def dirichlet(
    labels: NDArray[np.integer], clients: int, random: np.random.Generator, concentration: float
) -> list[Indices]:
    """Divide each class by shares from a symmetric Dirichlet distribution (Hsu et al. 2019).

    A smaller concentration gives more uneven shares. The draw is repeated until every client has at least ten examples.
    """
    while True:
        parts: list[list[Indices]] = [[] for _ in range(clients)]
        for label in np.unique(labels):
            examples = random.permutation(np.flatnonzero(labels == label))
            shares = random.dirichlet(np.full(clients, concentration))
            cuts = (np.cumsum(shares)[:-1] * len(examples)).astype(int)
            for client, part in enumerate(np.split(examples, cuts)):
                parts[client].append(part)
        indices_by_client = [np.sort(np.concatenate(part)) for part in parts]
        if min(map(len, indices_by_client)) >= 10:
            return indices_by_client


def case_mix(
    labels: NDArray[np.integer], shares: list[tuple[float, float]], random: np.random.Generator
) -> list[Indices]:
    """Divide examples of the classes 0 and 1 among clients with approximately the given sizes and case mixes.

    Args:
        shares: for each client, its share of all examples, and the share of its own examples that have class 1.
    """
    sizes, case_rates = np.array(shares).T
    control_shares = sizes * (1 - case_rates)
    case_shares = sizes * case_rates
    demand = np.column_stack([control_shares, case_shares])  # [client, class]: the requested share of all examples
    parts: list[list[Indices]] = [[] for _ in shares]
    for label in (0, 1):
        examples = random.permutation(np.flatnonzero(labels == label))
        class_demand = demand[:, label]
        cumulative_shares = np.cumsum(class_demand) / class_demand.sum()
        boundaries = cumulative_shares[:-1]  # the last client takes the rest
        cuts = (boundaries * len(examples)).round().astype(int)
        for client, part in enumerate(np.split(examples, cuts)):
            parts[client].append(part)
    return [np.sort(np.concatenate(part)) for part in parts]
