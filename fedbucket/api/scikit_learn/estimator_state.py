"""The stored form of an estimator: its parameters, its model and its result as plain data.

Users share a pickled estimator, so a private fit's noise-free results are left out. Copies take the same route.
"""

from collections.abc import Mapping
from typing import Any

from fedbucket._version import __version__
from fedbucket.api.result import dump_result, restore_result
from fedbucket.api.scikit_learn.plain_models import dump_model, restore_model
from fedbucket.protocol.errors import InvalidDocument

FORMAT_KEY = "fedbucket_format"
FORMAT = 1


def dump_attributes(attributes: Mapping[str, Any]) -> dict[str, Any]:
    """Return an estimator's attributes without any object of fedbucket's own classes."""
    stored = {**attributes, FORMAT_KEY: FORMAT}
    if "model_" not in attributes:  # it is not fitted
        return stored
    model = attributes["model_"]
    stored["model_"] = dump_model(model)
    if attributes["result_"] is not None:
        stored["result_"] = dump_result(attributes["result_"], model_fields=model.results.keys())
    return stored


def restore_attributes(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the attributes that `dump_attributes` has stored; raises InvalidDocument for another format."""
    attributes = dict(stored)
    if attributes.pop(FORMAT_KEY) != FORMAT:
        raise InvalidDocument(f"this estimator was pickled by a newer fedbucket than {__version__}: upgrade to load it")
    if "model_" not in attributes:
        return attributes
    attributes["model_"] = restore_model(stored["model_"])
    if stored["result_"] is not None:
        attributes["result_"] = restore_result(stored["result_"])
    return attributes
