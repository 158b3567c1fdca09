"""A global model that a site has adapted to its own rows, and its file. Each kind of model has its own method."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from numpy.typing import NDArray

from fedbucket.protocol.documents import sha256
from fedbucket.protocol.model_file import NOT_COVERED, PERSONALIZED, PRIVACY, TABLE
from fedbucket.protocol.public import BASE
from fedbucket.protocol.readings import read_model_reading, record_model_reading
from fedbucket.protocol.settings import Table
from fedbucket.protocol.weights import layout

UNCHANGED = "the global model, unchanged"


@dataclass(frozen=True)
class Personalized:
    """A global model adapted to one client.

    Attributes:
        tensors: the adapted weights, by name.
        strength: a description of the chosen degree of adaptation, such as `UNCHANGED`.
        rows: the number of training rows.
        ran_out_of_time: whether a time limit ended the adaptation.
    """

    tensors: Mapping[str, NDArray[Any]]
    strength: str
    rows: int
    ran_out_of_time: bool = False


def dump_personalized(model: Personalized, global_model: bytes, client: str, table: Table | None) -> bytes:
    """Return the safetensors file of a personalised model.

    If `table` is given, the file includes that schema, so `fedbucket predict` needs no other file.
    """
    inherited = layout.layout_of(global_model).metadata
    # `BASE` is the digest of the model's frozen weights, if it has any.
    metadata = {name: inherited[name] for name in ("federation", BASE) if name in inherited}
    metadata |= {PERSONALIZED: client, PRIVACY: NOT_COVERED, "strength": model.strength}
    metadata["global_sha256"] = sha256(global_model)
    if table:
        metadata[TABLE] = table.to_bytes().decode()
    reading = read_model_reading(inherited, "the global model")
    return layout.dump(model.tensors, record_model_reading(metadata, reading))
