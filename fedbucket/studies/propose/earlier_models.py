"""Keep a stored model that lacks today's scaling, or that has another plan of training than it would get today."""

from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.protocol import keys
from fedbucket.protocol.added_scaling import (
    BATCH_SCALING,
    INPUT_SCALING,
    PADDED_SCALING,
    list_added_layers,
    split_layer,
)
from fedbucket.protocol.errors import NotFound
from fedbucket.protocol.public import BASE
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.stores import ANY_SIZE, Store
from fedbucket.protocol.weights import layout

Weights = dict[str, NDArray[Any]]


def strip_scaling(first: bytes, second: bytes) -> tuple[Weights, Weights]:
    """Return two models' weights without the scaling that either has, and without the layers that it replaces."""
    first_weights = layout.load(first)
    second_weights = layout.load(second)
    added = {*list_added_layers(first_weights), *list_added_layers(second_weights)}
    replaced = {host for host, kind in map(split_layer, added) if kind == BATCH_SCALING}

    def strip(weights: Weights) -> Weights:
        return {name: array for name, array in weights.items() if split_layer(name)[0] not in added | replaced}

    return strip(first_weights), strip(second_weights)


def _load_without_padding(model: bytes) -> Weights:
    """Return the weights under the names of 0.13.0, whose scaling left a convolution's padding alone."""
    return {name.replace(PADDED_SCALING, INPUT_SCALING): array for name, array in layout.load(model).items()}


def keep_stored_model(store: Store, settings: FederationSettings, model: bytes) -> bytes:
    """Return the study's stored model 0 if its weights are those of `model`, perhaps without the added scaling."""
    if settings.uses_sums:
        return model
    key = keys.InitialModel(settings.name) if settings.in_consortium else keys.Model(settings.name, 0)
    try:
        stored = store.read(str(key), limit=ANY_SIZE)
    except NotFound:
        return model
    stored_layout = layout.layout_of(stored)
    if list_added_layers(stored_layout.tensors):
        weights, stored_weights = map(_load_without_padding, (model, stored))
    else:
        weights, stored_weights = strip_scaling(model, stored)
    has_same_base = stored_layout.metadata.get(BASE) == layout.layout_of(model).metadata.get(BASE)
    if not has_same_base or weights.keys() != stored_weights.keys():
        return model
    return stored if all(np.array_equal(array, stored_weights[name]) for name, array in weights.items()) else model
