"""Convert an estimator that fedbucket 0.4.0 to 0.12.0 has pickled: `python -m fedbucket.convert_estimator OLD NEW`.

Such a pickle names dozens of classes that have since moved. It is loaded with a `_Stored` in place of each, which only
keeps the object's fields. The plain data of `api.scikit_learn.estimator_state` are then built from these fields.
"""

import pickle
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any, ClassVar, Self

import click

import fedbucket
from fedbucket.extras import wrap_user_errors
from fedbucket.protocol.errors import FedbucketError, InvalidDocument

_ESTIMATORS = ("FederatedClassifier", "FederatedRegressor")
_MODEL_NAMES = {
    "AdditiveTableModel": "additive",
    "StackedTableModel": "stack",
    "RegressionTableModel": "regression",
    "TreesTableModel": "trees",
    "DenseTableModel": "dense",
    "EncoderTableModel": "encoder",
}


class _Stored:
    """An unpickled object of fedbucket. A subclass has the name of the object's class.

    Attributes:
        loaded: every such object of the pickle.
        arguments: the values of a named tuple or an enumeration.
        state: the attributes of any other object.
    """

    loaded: ClassVar[list["_Stored"]] = []
    arguments: tuple[Any, ...]
    state: dict[str, Any]

    def __new__(cls, *arguments: Any) -> Self:
        stored = super().__new__(cls)
        stored.arguments = arguments
        stored.state = {}
        cls.loaded.append(stored)
        return stored

    def __setstate__(self, state: Any) -> None:
        is_document = isinstance(state, dict) and "__pydantic_fields_set__" in state
        self.state = state["__dict__"] if is_document else state


@cache
def _make_stored_class(name: str) -> type[_Stored]:
    if name.startswith("__"):  # the import system is asking
        raise AttributeError(name)
    return type(name, (_Stored,), {})


class _StoredModules:
    """An importer that answers for every module of fedbucket, with one in which each name is a `_Stored` class."""

    def find_spec(self, name: str, *_search: object) -> ModuleSpec | None:
        return ModuleSpec(name, self, is_package=True) if _is_own_module(name) else None  # type: ignore[arg-type]

    def create_module(self, _spec: ModuleSpec) -> None:
        return None  # an ordinary module

    def exec_module(self, module: ModuleType) -> None:
        vars(module)["__getattr__"] = _make_stored_class


def _is_own_module(name: str) -> bool:
    return name.partition(".")[0] == "fedbucket"


def _remove_own_modules() -> dict[str, ModuleType]:
    return {name: sys.modules.pop(name) for name in list(sys.modules) if _is_own_module(name)}


@contextmanager
def _replacing_own_modules() -> Iterator[None]:
    """Within this context, imports of fedbucket give `_Stored` classes. joblib has no other way to replace a class."""
    real_importers = sys.meta_path
    real_modules = _remove_own_modules()
    sys.meta_path = [_StoredModules(), *real_importers]
    try:
        yield
    finally:
        sys.meta_path = real_importers
        _remove_own_modules()
        sys.modules.update(real_modules)


def _to_plain(value: Any) -> Any:
    if isinstance(value, _Stored):
        return _to_plain(value.state or value.arguments)
    if isinstance(value, dict):
        return {key: _to_plain(part) for key, part in value.items()}
    if isinstance(value, tuple | list):
        return type(value)(map(_to_plain, value))
    return value


def _convert_model(model: _Stored) -> dict[str, Any]:
    name = _MODEL_NAMES.get(type(model).__name__)
    if name is None:
        raise InvalidDocument("it holds the model of a custom task: load that model's file with fedbucket.load")
    fields = _to_plain(model)
    notices = fields.pop("notices")
    del fields["warnings"]
    predictor = fields["predictor"]
    table = predictor["federated"]["table"] if name == "stack" else predictor["table"]
    return {"kind": table["model"], "name": name, "fields": fields, "notices": notices}


def _convert_result(result: _Stored) -> dict[str, Any]:
    recorded = result.state["_recorded"].state
    notices = _to_plain(result.state["notices"])
    return {"summary": recorded["summary"], "rounds": recorded["rounds"], "notices": notices}


def _convert_attributes(attributes: dict[str, Any]) -> dict[str, Any]:
    if "fedbucket_format" in attributes:
        raise InvalidDocument("it needs no conversion")
    converted = {**attributes, "fedbucket_format": 1}
    if "model_" in attributes:
        converted["model_"] = _convert_model(attributes["model_"])
    if attributes.get("result_") is not None:
        converted["result_"] = _convert_result(attributes["result_"])
    return converted


def _revive(stored: _Stored) -> None:
    """Turn a stored estimator or scorer into today's, in place, because a pipeline or a search may refer to it."""
    name = type(stored).__name__
    state = stored.state
    revived: Any = stored
    vars(revived).clear()
    revived.__class__ = getattr(fedbucket, name)
    if name in _ESTIMATORS:
        revived.__setstate__(_convert_attributes(state))
    else:
        vars(revived).update(state)


def convert(old: Path) -> bytes:
    """Return the converted pickle of a file from `pickle` or `joblib`; raises FedbucketError."""
    with wrap_user_errors("sklearn"):
        import joblib

    _Stored.loaded.clear()
    with _replacing_own_modules():
        try:
            content = joblib.load(old)
        except Exception as error:  # unpickling can raise anything
            raise InvalidDocument(f"expected a file from pickle or joblib, but got {error!r}") from error
    public = [stored for stored in _Stored.loaded if type(stored).__name__ in (*_ESTIMATORS, "SiteScorer")]
    if not public:
        raise InvalidDocument("it holds no FederatedClassifier and no FederatedRegressor")
    for stored in public:
        _revive(stored)
    try:
        return pickle.dumps(content)
    except pickle.PicklingError as error:
        raise InvalidDocument(f"it holds more of fedbucket than estimators: {error}") from error


@click.command()
@click.argument("old", type=click.Path(exists=True, dir_okay=False, path_type=Path))
@click.argument("new", type=click.Path(path_type=Path))
def main(old: Path, new: Path) -> None:
    """Convert the estimators in the pickle OLD, and write the new file NEW.

    OLD may hold a pipeline or a search, and may come from joblib. Unpickling runs code, so convert only a file that
    you trust.
    """
    try:
        converted = convert(old)
        with new.open("xb") as file:
            file.write(converted)
    except FedbucketError as error:
        raise click.ClickException(f"{old} was not converted: {error}") from error
    except OSError as error:
        raise click.ClickException(f"{new} cannot be written: {error.strerror}") from error
    click.echo(f"Wrote {new}. Load it with pickle or joblib.")


if __name__ == "__main__":
    main(prog_name="python -m fedbucket.convert_estimator")
