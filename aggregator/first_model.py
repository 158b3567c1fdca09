"""Complete a study's model 0 before it is published."""

from fedbucket.protocol.model_file import TABLE
from fedbucket.protocol.public import BUFFERS
from fedbucket.protocol.readings import record_model_reading
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.settings.file_format import NEWEST_READING
from fedbucket.protocol.stores import Store, exists
from fedbucket.protocol.tuning_record import RATES
from fedbucket.protocol.weights import layout
from fedbucket.protocol.weights.file import open_weights

_DERIVED_FIELDS = (TABLE, BUFFERS, RATES)  # the metadata that fedbucket chooses, and the coordinator does not


def complete_first_model(store: Store, key: str, settings: FederationSettings, model: bytes) -> bytes:
    """Return the bytes to store at `key`. The model of a new table study records its reading of cells.

    A repeated `start` keeps the stored model's derived metadata, whichever release chose them. Other weights conflict.
    """
    is_repeated = exists(store, key)
    if not is_repeated and settings.table is None:
        return model
    metadata = layout.layout_of(model).metadata
    if is_repeated:
        stored = open_weights(store, key).layout.metadata
        completed = {name: text for name, text in metadata.items() if name not in _DERIVED_FIELDS}
        completed |= {name: stored[name] for name in _DERIVED_FIELDS if name in stored}
    else:
        completed = record_model_reading(metadata, NEWEST_READING)
    if completed == metadata:
        return model
    return layout.dump(layout.load(model), completed)
