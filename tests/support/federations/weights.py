"""Open weight files in a store, and apply aggregation rules to them."""

from collections.abc import Sequence

from fedbucket.aggregator.strategies.stripes import Change, Rule, model_header, write_data
from fedbucket.protocol.stores import Store
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.protocol.weights.file import WeightFile, open_weights
from tests.support.federations.arithmetic import Arrays, file_of


def store_and_open(data: bytes, store: Store | None = None, key: str = "file") -> WeightFile:
    """Store and open a weight file, by default in a new in-memory store."""
    store = store or MemoryStore(lambda: 0.0)
    store.create(key, data)
    return open_weights(store, key)


def files_of(members: Sequence[Arrays]) -> list[WeightFile]:
    """Return an open weight file for each member's arrays."""
    return [store_and_open(file_of(arrays, {})) for arrays in members]


def next_file(model: WeightFile, rule: Rule | None, workers: int = 1) -> tuple[bytes, Change]:
    """Return the next model's file, marked as round 1, and the size of the change."""
    parts = [model_header(model, {"round": "1"})]
    change = write_data(model, rule, parts.append, workers)
    return b"".join(parts), change
