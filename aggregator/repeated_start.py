"""Let a repeated `start` keep the stored model 0, whichever release or machine has computed it."""

from fedbucket.protocol.public import BUFFERS
from fedbucket.protocol.stores import Store, exists
from fedbucket.protocol.tuning_record import RATES
from fedbucket.protocol.weights import layout
from fedbucket.protocol.weights.file import open_weights

_DERIVED_FIELDS = (BUFFERS, RATES)  # the metadata that fedbucket chooses, and the coordinator does not


def keep_stored_model(store: Store, key: str, model: bytes) -> bytes:
    """Return the initial `model` with the derived metadata of the one at `key`. Other weights still conflict."""
    if not exists(store, key):
        return model
    stored = open_weights(store, key).layout.metadata
    metadata = layout.layout_of(model).metadata
    kept = {name: stored[name] for name in _DERIVED_FIELDS if name in stored and name in metadata}
    if kept.items() <= metadata.items():
        return model
    return layout.dump(layout.load(model), {**metadata, **kept})
