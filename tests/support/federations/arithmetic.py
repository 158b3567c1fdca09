"""A three-tensor model, trivial local training, and the expected models of a run.

The expected files are computed with NumPy and encoded by hand, independently of the code under test.
"""

import json
from collections.abc import Callable, Mapping, Sequence
from hashlib import sha256
from math import prod
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.client.assignment import Assignment
from fedbucket.client.update import Learned
from fedbucket.protocol.records import Metrics
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.weights import layout

Arrays = Mapping[str, NDArray[Any]]

# The weights of model 0.
FIRST: Arrays = {
    "layer.weight": np.linspace(-1, 1, 6, dtype=np.float32).reshape(2, 3),
    "layer.bias": np.array([0.5, -0.25, 3.0], np.float32),
    "steps": np.array(12, np.int64),
}
_DTYPES = {"float64": "F64", "float32": "F32", "float16": "F16", "int64": "I64"}


def drift(client: str, round_: int, shape: tuple[int, ...], times: int = 0) -> NDArray[np.float32]:
    """Return a client's contribution in a round: pseudo-random numbers that depend on all arguments.

    Args:
        times: the number of the training call. Varying it gives a repeated training a different result.
    """
    seed = int.from_bytes(sha256(f"{client} {round_} {times}".encode()).digest()[:8], "big")
    return np.random.default_rng(seed).standard_normal(shape).astype(np.float32)


def difference(model: Arrays, client: str, round_: int, times: int = 0) -> dict[str, NDArray[np.float64]]:
    """Return how far a client's training moves the floating tensors of a global model, in float64.

    The simulated training halves each weight, and adds the client's `drift`.
    """
    return {
        name: -0.5 * array.astype(np.float64) + drift(client, round_, array.shape, times)
        for name, array in model.items()
        if array.dtype.kind == "f"
    }


def trained_weights(model: Arrays, client: str, round_: int) -> dict[str, NDArray[Any]]:
    """Return the weights that a client uploads, without noise."""
    change = difference(model, client, round_)
    weights = {}
    for name in change:
        unrounded = model[name].astype(np.float64) + change[name]
        weights[name] = unrounded.astype(model[name].dtype)
    return weights


class Learner:
    """A client's simulated training function.

    Args:
        noisy: whether every call gives a different result, as with DP noise.
        metrics: returns the metrics that the client shares in a round.

    Attributes:
        calls: the rounds that it was asked to train for.
    """

    def __init__(self, client: str, noisy: bool = False, metrics: Callable[[int], Metrics] | None = None) -> None:
        self.calls: list[int] = []
        self._client = client
        self._noisy = noisy
        self._metrics = metrics

    def __call__(self, assignment: Assignment, /) -> Learned:
        round_ = assignment.round
        model = assignment.model
        self.calls.append(round_)
        times = len(self.calls) if self._noisy else 0
        change = difference(layout.load(model), self._client, round_, times)
        metrics = self._metrics(round_) if self._metrics else {}
        return Learned(change, metrics)


def mean(members: Sequence[tuple[Arrays, int]], like: Arrays) -> dict[str, NDArray[Any]]:
    """Return the mean of the members' weights, weighted by their examples and computed in float64.

    Args:
        members: each client's weights and number of examples, sorted by client.
        like: the previous model. The result has its dtypes, and its integer tensors unchanged.
    """
    model = dict(like)
    for name, array in like.items():
        if array.dtype.kind == "f":
            total = np.zeros(array.shape, np.float64)
            for weights, num_examples in members:
                total = total + weights[name].astype(np.float64) * num_examples
            model[name] = (total / sum(num_examples for _, num_examples in members)).astype(array.dtype)
    return model


def file_of(arrays: Arrays, metadata: Mapping[str, str], order: Sequence[str] | None = None) -> bytes:
    """Encode a weight file. Unless `order` is given, tensors are sorted by descending element size, then by name."""
    names = order or sorted(arrays, key=lambda name: (-arrays[name].dtype.itemsize, name))
    header: dict[str, Any] = {}
    if metadata:
        header["__metadata__"] = dict(sorted(metadata.items()))
    end = 0
    for name in names:
        begin = end
        end = end + prod(arrays[name].shape) * arrays[name].dtype.itemsize
        dtype = _DTYPES[arrays[name].dtype.name]
        header[name] = {"dtype": dtype, "shape": list(arrays[name].shape), "data_offsets": [begin, end]}
    text = json.dumps(header, separators=(",", ":"), ensure_ascii=False).encode()
    text += b" " * (-len(text) % 8)  # pad to a multiple of 8 bytes
    length_prefix = len(text).to_bytes(8, "little")
    tensor_data = b"".join(arrays[name].tobytes() for name in names)
    return length_prefix + text + tensor_data


def model_file(
    settings: FederationSettings, round_: int, arrays: Arrays, final: str | None = None, **metadata: str
) -> bytes:
    """Return the file of a global model, with `metadata` overriding the default fields.

    `final` marks a run's last model with the reason for the end, such as "rounds" if all rounds were completed.
    """
    defaults = {"federation": settings.name, "round": str(round_)}
    if final:
        defaults["final"] = final
    return file_of(arrays, defaults | metadata)


def update_file(arrays: Arrays, client: str, round_: int, **metadata: str) -> bytes:
    """Return the file of an update to "orchard", with `metadata` overriding the default fields."""
    return file_of(arrays, {"federation": "orchard", "round": str(round_), "client": client} | metadata)


def reference(settings: FederationSettings, cohorts: Sequence[Sequence[str]]) -> list[bytes]:
    """Return the expected files of all global models, for a run that completes all its rounds.

    Args:
        cohorts: for each round, the clients that are averaged; none for a void round.
    """
    model: Arrays = FIRST
    files = [model_file(settings, 0, model)]
    for round_, clients in enumerate(cohorts):
        members = [(trained_weights(model, client, round_), _examples(settings, client)) for client in sorted(clients)]
        if members:
            model = mean(members, model)
        final = "rounds" if round_ + 1 == settings.rounds else None
        files.append(model_file(settings, round_ + 1, model, final))
    return files


def _examples(settings: FederationSettings, client: str) -> int:
    return next(entry.examples for entry in settings.client if entry.id == client)
