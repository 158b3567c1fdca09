"""Find the request class of a table model, by the names that `learners.kinds.REQUESTS` registers."""

from pkgutil import resolve_name
from typing import cast

from fedbucket.learners.kinds import REQUESTS
from fedbucket.table_models.proposals.request import ModelRequest

_DEFAULT_REQUEST = "table_models.proposals.prediction:PredictionRequest"


def request_named(model: str | None) -> type[ModelRequest]:
    """Return the request class for a value of `table.model`. None selects the default model."""
    name = _DEFAULT_REQUEST if model is None else REQUESTS.get(model, _DEFAULT_REQUEST)
    return cast(type[ModelRequest], resolve_name(f"fedbucket.{name}"))


def list_request_classes() -> tuple[type[ModelRequest], ...]:
    """Return the distinct request classes, with the default model's class first."""
    default_class = request_named(None)
    other_classes = [request_named(model) for model in REQUESTS]
    return tuple(dict.fromkeys([default_class, *other_classes]))
