"""A table model as plain data, for a pickled estimator: dicts, tuples, numbers, texts and NumPy arrays.

The data name no class, so they outlive any move of one. They do name the fields of a model and of its parts. A field
must therefore keep its name, and a new one needs a default that suits the stored models.
"""

from collections.abc import Mapping
from dataclasses import fields, is_dataclass, replace
from functools import cache
from typing import Any

from pydantic import BaseModel, ConfigDict, TypeAdapter

from fedbucket.learners.kinds import kind_named
from fedbucket.learners.prediction.table_model import TableModel
from fedbucket.learners.results.stored_notices import read_notices, store_notices
from fedbucket.protocol.errors import TaskError


def dump_model(model: TableModel) -> dict[str, Any]:
    """Return a model as plain data; raises TaskError if its predictions need a task's code."""
    names = {stored: name for name, stored in kind_named(model.table.model).stored_models.items()}
    if type(model) not in names:
        raise TaskError("the model of a custom task cannot be pickled: keep its file, and use fedbucket.load")
    content = _to_plain(model)
    del content["notices"]
    del content["warnings"]
    return {"kind": model.table.model, "name": names[type(model)], "fields": content, **store_notices(model.notices)}


def restore_model(stored: Mapping[str, Any]) -> TableModel:
    """Return the model that `dump_model` has stored."""
    model_class: Any = kind_named(stored["kind"]).stored_models[stored["name"]]
    (model,) = _build_adapter(model_class).validate_python([stored["fields"]])
    return replace(model, notices=read_notices(stored))  # this also reads a code that no longer exists


@cache
def _build_adapter(model_class: Any) -> TypeAdapter[list[TableModel]]:
    """Return a validator of a list of models. A dataclass takes pydantic's options only from such a container."""
    return TypeAdapter(list[model_class], config=ConfigDict(arbitrary_types_allowed=True))


def _to_plain(value: Any) -> Any:
    if isinstance(value, BaseModel):
        return value.model_dump()
    if is_dataclass(value):
        return {field.name: _to_plain(getattr(value, field.name)) for field in fields(value)}
    if isinstance(value, Mapping):
        return {key: _to_plain(part) for key, part in value.items()}
    if isinstance(value, tuple):
        return tuple(map(_to_plain, value))
    return value
