"""Bind the functions in a module's attributes and hooks to a copy of that module.

`deepcopy` shares functions. After `model.forward = torch.compile(model.forward)`, or with any other function that
refers to the module's layers, a copy would therefore compute with the original's weights.
"""

import copy
import dis
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from operator import is_
from types import CellType, CodeType, FunctionType, MethodType
from typing import Any

from torch.nn import Module

from fedbucket.networks.pytorch.data.object_graph import walk_objects
from fedbucket.networks.pytorch.user_task.held_generators import is_installed

_FOLLOWED = (FunctionType, MethodType, partial, Module, dict, list, tuple)

_Twins = dict[FunctionType, FunctionType]  # the copy of each bound function


@contextmanager
def rebinding_functions(module: Module, copies: dict[int, Any]) -> Iterator[None]:
    """Make the block's `deepcopy(module, memo=copies)` also copy the functions that refer to a part of `module`."""
    parts = {id(part) for part in (*module.modules(), *module.parameters(), *module.buffers())}
    search = _Search(parts)
    attributes = [vars(layer) for layer in module.modules()]
    search.is_bound(attributes)
    # The variables refer to the module's copy, which refers to the functions. So they are filled in afterwards.
    twins = {function: _copy_function(function, search) for function in search.bound_functions}
    yield
    for function, twin in twins.items():
        _rebind_variables(twin, function, search, copies, twins)
    if twins:
        _insert_twins(copies, twins)


class _Search:
    """Finds the functions whose variables lead to some objects, which are given by their ids."""

    def __init__(self, parts: set[int]) -> None:
        self._parts = parts
        self._is_bound: dict[FunctionType, bool] = {}

    @property
    def bound_functions(self) -> list[FunctionType]:
        return [function for function, is_bound in self._is_bound.items() if is_bound]

    def is_bound(self, value: Any) -> bool:
        """Return whether a value leads to one of the parts. All functions on the way are examined."""
        is_bound = False
        for found in walk_objects(value, skip=self._is_opaque, yields_shared=True):
            if id(found) in self._parts:
                is_bound = True
            function = found.__func__ if isinstance(found, MethodType) else found
            if isinstance(function, FunctionType) and self._examine(function):
                is_bound = True
        return is_bound

    def _is_opaque(self, value: Any) -> bool:
        return id(value) not in self._parts and not isinstance(value, _FOLLOWED)

    def _examine(self, function: FunctionType) -> bool:
        if function not in self._is_bound:
            self._is_bound[function] = False  # it may refer to itself
            variables = [*map(_read_cell, function.__closure__ or ()), *_find_globals(function).values()]
            self._is_bound[function] = self.is_bound([function.__defaults__, function.__kwdefaults__, variables])
        return self._is_bound[function]


def _read_cell(cell: CellType) -> Any:
    with suppress(ValueError):  # the variable has no value yet
        return cell.cell_contents
    return None


def _find_globals(function: FunctionType) -> dict[str, Any]:
    """Return the global variables that a function of the user's reads."""
    if is_installed(function):
        return {}
    names = _list_global_names(function.__code__)
    return {name: function.__globals__[name] for name in names if name in function.__globals__}


def _list_global_names(code: CodeType) -> Iterator[str]:
    for instruction in dis.get_instructions(code):
        if instruction.opname == "LOAD_GLOBAL":
            yield instruction.argval
        elif isinstance(instruction.argval, CodeType):  # a lambda or a comprehension
            yield from _list_global_names(instruction.argval)


def _copy_function(function: FunctionType, search: _Search) -> FunctionType:
    """Return a function with the same code, which shares all variables but those that must be rebound."""
    cells = tuple(CellType() if search.is_bound(_read_cell(cell)) else cell for cell in function.__closure__ or ())
    namespace = function.__globals__
    if search.is_bound(_find_globals(function)):
        namespace = dict(namespace)
    return FunctionType(function.__code__, namespace, function.__name__, closure=cells)


def _rebind_variables(
    twin: FunctionType, function: FunctionType, search: _Search, copies: dict[int, Any], twins: _Twins
) -> None:
    def rebind(value: Any) -> Any:
        return _with_twins(copy.deepcopy(value, memo=copies), twins) if search.is_bound(value) else value

    for own_cell, cell in zip(twin.__closure__ or (), function.__closure__ or (), strict=True):
        if own_cell is not cell:
            own_cell.cell_contents = rebind(cell.cell_contents)
    if twin.__globals__ is not function.__globals__:
        twin.__globals__.update({name: rebind(value) for name, value in _find_globals(function).items()})
    twin.__defaults__ = rebind(function.__defaults__)
    twin.__kwdefaults__ = rebind(function.__kwdefaults__)
    vars(twin).update({name: rebind(value) for name, value in vars(function).items()})  # such as `__wrapped__`


def _insert_twins(copies: dict[int, Any], twins: _Twins) -> None:
    """Replace the functions in all copied modules, dicts and lists. From Python 3.14, `deepcopy`'s memo cannot."""
    for original_id, copied in copies.items():
        if original_id == id(copies):  # `deepcopy` keeps the originals alive in this entry
            continue
        container = vars(copied) if isinstance(copied, Module) else copied
        for key, value in _list_items(container):
            replacement = _with_twins(value, twins)
            if replacement is not value:
                container[key] = replacement


def _list_items(container: Any) -> list[tuple[Any, Any]]:
    if isinstance(container, dict):
        return list(container.items())
    if isinstance(container, list):
        return list(enumerate(container))
    return []


def _with_twins(value: Any, twins: _Twins) -> Any:
    """Return a function's twin, or a new method, tuple or partial with twins. Anything else is returned as it is."""
    if isinstance(value, FunctionType):
        return twins.get(value, value)
    if isinstance(value, MethodType):
        function = _with_twins(value.__func__, twins)
        return value if function is value.__func__ else MethodType(function, value.__self__)
    if type(value) is tuple:
        items = tuple(_with_twins(item, twins) for item in value)
        return value if all(map(is_, items, value, strict=True)) else items
    if type(value) is partial:
        keywords = {name: _with_twins(item, twins) for name, item in value.keywords.items()}
        rebuilt = partial(_with_twins(value.func, twins), *_with_twins(value.args, twins), **keywords)
        vars(rebuilt).update({name: _with_twins(item, twins) for name, item in vars(value).items()})
        return rebuilt
    return value
