"""Keep released module paths and names working after the code behind them has moved.

A *released* path or name is one that an earlier version of fedbucket had, so users' code may import it. `aliases.toml`
says where each one is today. Code in this repository always uses the current paths.

A renamed argument or field is declared where it is defined, with `renamed_arguments` or `renamed_fields`.
"""

import sys
import tomllib
from collections.abc import Callable, Mapping, Sequence
from functools import partial, wraps
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import find_spec
from operator import attrgetter
from pkgutil import get_data, resolve_name
from types import ModuleType
from typing import Any, TypeVar, cast

_PREFIX = "fedbucket."
_Function = TypeVar("_Function", bound=Callable[..., Any])
_Class = TypeVar("_Class", bound=type[Any])


def _read_aliases() -> dict[str, dict[str, str]]:
    content = get_data("fedbucket", "aliases.toml")
    assert content is not None, "fedbucket is installed as files or in a zip"
    return tomllib.loads(content.decode())


_ALIASES = _read_aliases()

MOVED: Mapping[str, str] = _ALIASES["folders"] | _ALIASES["modules"]
"""The current path of each released folder and module. Keys and values omit the prefix "fedbucket."."""

RENAMED: Mapping[str, str] = _ALIASES["names"]
"""The current `module:name` of each released name that its module no longer defines."""

_FORMER_PARENTS = {path.rpartition(".")[0] for path in MOVED}  # the packages out of which something has moved
_MODULES_WITH_RENAMES = {name.partition(":")[0] for name in RENAMED}
_MODULES_WITH_ALIASES = _FORMER_PARENTS | _MODULES_WITH_RENAMES


def renamed_arguments(**current_names: str) -> Callable[[_Function], _Function]:
    """Let a function still accept the keywords that it had in an earlier release.

    Example:
        @renamed_arguments(most="max_rows")
        def read(path, max_rows): ...

        read(path, most=5)  # the same as read(path, max_rows=5)
    """

    def decorate(function: _Function) -> _Function:
        @wraps(function)
        def call_with_current_names(*args: Any, **kwargs: Any) -> Any:
            for released, current in current_names.items():
                # If both names are given, the released one wins. `dataclasses.replace(record, most=5)` needs this: it
                # passes `most=5` to the constructor, along with the record's existing value of `max_rows`.
                if released in kwargs:
                    kwargs[current] = kwargs.pop(released)
            return function(*args, **kwargs)

        vars(call_with_current_names)["renamed_arguments"] = current_names  # for the tests of compatibility
        return cast(_Function, call_with_current_names)

    return decorate


def renamed_fields(**current_names: str) -> Callable[[_Class], _Class]:
    """Let a frozen dataclass still take and return its fields by the names that they had in an earlier release."""

    def restore_fields(instance: object, fields: Mapping[str, Any]) -> None:
        """Unpickle an instance. Users may have pickled it with an earlier release, as part of an estimator."""
        for name, value in fields.items():
            current_name = current_names.get(name, name)
            vars(instance)[current_name] = value

    def decorate(cls: _Class) -> _Class:
        cls.__setstate__ = restore_fields
        cls.__init__ = renamed_arguments(**current_names)(cls.__init__)
        for released, current in current_names.items():
            setattr(cls, released, property(attrgetter(current)))
        return cls

    return decorate


def find_current_path(released: str) -> str | None:
    """Return the full path to which a released module has moved, or None if no alias applies."""
    path = released.removeprefix(_PREFIX)
    if path in MOVED:
        return _PREFIX + MOVED[path]
    folders = [folder for folder in _ALIASES["folders"] if path.startswith(f"{folder}.")]
    if not folders:
        return None
    folder = max(folders, key=len)  # the innermost moved folder
    return _PREFIX + MOVED[folder] + path.removeprefix(folder)


def get_released_attribute(module_name: str, name: str) -> Any:
    """Return a name or a submodule that a module had in a release. This serves as the module's `__getattr__`."""
    key = f"{module_name.removeprefix(_PREFIX)}:{name}"
    if key in RENAMED:
        return resolve_name(_PREFIX + RENAMED[key])
    submodule = f"{module_name}.{name}"
    current = find_current_path(submodule)
    if current is not None and find_spec(current) is not None:
        return import_module(submodule)
    raise AttributeError(f"module {module_name!r} has no attribute {name!r}")


def _forward_attribute(released: str, current: ModuleType, name: str) -> Any:
    """Return an attribute of a released package from the `current` module.

    Submodules are resolved through the aliases instead, because each may have moved to a different package.
    """
    if hasattr(current, name):
        value = getattr(current, name)
        if not isinstance(value, ModuleType):
            return value
    if name == "__all__":  # for `import *`, which would otherwise see only the released package's empty placeholder
        public = {key: value for key, value in vars(current).items() if not key.startswith("_")}
        return [key for key, value in public.items() if not isinstance(value, ModuleType)]
    return get_released_attribute(released, name)


class AliasImporter:
    """An import finder and loader for released module paths. It leaves other libraries' imports alone."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Return the spec of a released path, or of a current module out of which released names have moved."""
        if not name.startswith(_PREFIX):
            return None
        current = find_current_path(name)
        if current is not None:
            return self._find_moved_module(name, current)
        if name.removeprefix(_PREFIX) not in _MODULES_WITH_ALIASES:
            return None
        spec = PathFinder.find_spec(name, path)
        if spec is not None and spec.loader is not None:
            spec.loader = _ReleasedNamesLoader(spec.loader)  # type: ignore[assignment]
        return spec

    def _find_moved_module(self, released: str, current: str) -> ModuleSpec | None:
        current_spec = find_spec(current)  # importlib's function, not the method above
        if current_spec is None:
            return None
        was_package = released.removeprefix(_PREFIX) in _FORMER_PARENTS
        is_package = current_spec.submodule_search_locations is not None
        return ModuleSpec(released, self, origin=current, is_package=was_package or is_package)  # type: ignore[arg-type]

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an empty module for the released path, as a placeholder."""

    def exec_module(self, module: ModuleType) -> None:
        """Replace the placeholder by the current module. A package's placeholder stays and forwards attributes."""
        current_path = find_current_path(module.__name__)
        assert current_path is not None
        current = import_module(current_path)
        # Python sets each imported submodule as an attribute of its package. Keeping the placeholder prevents a
        # released submodule's name from being set on the current module.
        is_package = hasattr(module, "__path__")
        if is_package:
            vars(module)["__getattr__"] = partial(_forward_attribute, module.__name__, current)
        else:
            sys.modules[module.__name__] = current


class _ReleasedNamesLoader:
    """Create a module that also finds its released names, and leave everything else to the ordinary loader."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loader, name)

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        spec.loader = self._loader  # the ordinary loader then executes the module
        module = ModuleType(spec.name)
        vars(module)["__getattr__"] = partial(get_released_attribute, spec.name)
        return module


def install_aliases() -> None:
    """Make the released paths and names importable.

    The finder goes before Python's own finders. Otherwise an old folder that an upgrade has left on disk would be
    imported instead of its alias.
    """
    sys.meta_path.insert(0, AliasImporter())
