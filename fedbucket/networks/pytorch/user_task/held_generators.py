"""Find the random number generators that a task's own objects hold, such as those of MONAI's transforms.

A script may have seeded them publicly, but the proof of example-level privacy needs secret draws. The search has no
limit of depth or length, because the number of examples must not decide whether a generator is found.
"""

import sysconfig
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from types import BuiltinMethodType, CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
from torch import Tensor

from fedbucket.client.privacy.noise import NoiseSource
from fedbucket.networks.pytorch.data.object_graph import PLAIN_TYPES, list_slots
from fedbucket.networks.pytorch.user_task.generators import GENERATORS, seed_each

_LEAVES = frozenset({*PLAIN_TYPES, *np.sctypeDict.values(), Tensor, ModuleType})
_LIBRARY_FOLDERS = (*(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")), "<frozen ")
_FUNCTIONS = ("loss", "collate", "scores")  # a task's functions that see single examples
_KEY_UNIFORMS = 5  # each has 53 random bits


def list_task_functions(task_module: ModuleType) -> list[Any]:
    """Return the functions of a task that run on its examples."""
    return [getattr(task_module, name, None) for name in _FUNCTIONS]


def reseed_secretly(generators: Iterable[Any], uniforms: NoiseSource) -> None:
    """Give each generator an independent, secret state."""
    generators = list(generators)
    if generators:
        seed_each(generators, uniforms(_KEY_UNIFORMS).tobytes())


def find_generators(*roots: Any) -> list[Any]:
    """Return the generators in the roots' attributes, classes, containers and closures, and in the globals they name.

    Globals are followed only from the user's own code, and not from an installed library.
    """
    generators = []
    seen: dict[int, Any] = {}  # holding each object keeps Python from reusing its id
    waiting = list(roots)
    while waiting:
        value = waiting.pop()
        kind = type(value)
        if kind in _LEAVES or id(value) in seen:
            continue
        seen[id(value)] = value
        if issubclass(kind, GENERATORS):
            generators.append(value)
        else:
            waiting += _list_references(value, kind)
    return generators


def _list_references(value: Any, kind: type) -> Iterable[Any]:
    if kind is tuple or kind is list:
        has_only_leaves = _LEAVES.issuperset(map(type, value))  # much faster than visiting each token of a text
        return [] if has_only_leaves else list(value)
    if kind is FunctionType:
        return _list_variables(value)
    if kind is MethodType:
        return [value.__self__, value.__func__]
    if kind is property:
        return [value.fget]
    if kind is BuiltinMethodType:
        return [value.__self__]
    if issubclass(kind, staticmethod | classmethod):
        return [value.__func__]
    if issubclass(kind, np.ndarray):
        return list(value.flat) if value.dtype == object else []
    if issubclass(kind, type):
        return _list_class_attributes(value)
    if issubclass(kind, Tensor | ModuleType) or _is_infrastructure(kind):
        return []
    return _list_contents(value, kind)


def _list_contents(value: Any, kind: type) -> list[Any]:
    """Return an object's class, its entries and its attributes, without running any of its code."""
    references: list[Any] = [kind]
    if issubclass(kind, dict):
        references += dict.values(value)
    elif issubclass(kind, list | tuple | set | frozenset | deque):
        base = next(base for base in (list, tuple, set, frozenset, deque) if issubclass(kind, base))
        references += base.__iter__(value)  # a data set that extends `list` must not load its examples
    elif issubclass(kind, partial):
        references += [value.func, value.args, value.keywords]
    for name in ("__dict__", *list_slots(kind)):
        with suppress(AttributeError, TypeError):
            references.append(object.__getattribute__(value, name))
    return references


def _is_infrastructure(kind: type) -> bool:
    """Return whether a class belongs to logging or to fedbucket's connection, which a user's trainer may hold."""
    module = str(kind.__module__)
    return module.startswith(("logging", "fedbucket.")) and not module.startswith("fedbucket.networks.pytorch.")


def _list_class_attributes(kind: type) -> list[Any]:
    if str(kind.__module__).partition(".")[0] in ("builtins", "torch", "numpy", "pandas", "typing", "fedbucket"):
        return []
    return [*vars(kind).values(), *kind.__bases__]


def _list_variables(function: FunctionType) -> list[Any]:
    variables = [function.__defaults__, function.__kwdefaults__]
    for cell in function.__closure__ or ():
        with suppress(ValueError):  # the variable has no value yet
            variables.append(cell.cell_contents)
    if is_installed(function):
        return variables
    names = _list_names(function.__code__)
    named = [function.__globals__.get(name) for name in names]
    for module in [value for value in named if type(value) is ModuleType]:
        named += [vars(module).get(name) for name in names]  # as in `augmentation.generator`
    return variables + named


def is_installed(function: FunctionType) -> bool:
    """Return whether a function is part of a library, whose globals hold none of the user's objects."""
    is_library = function.__code__.co_filename.startswith(_LIBRARY_FOLDERS)
    return is_library or str(function.__module__).startswith("fedbucket.")


def _list_names(code: CodeType) -> list[str]:
    """Return the global names and attributes that code uses, also in its lambdas and comprehensions."""
    inner_codes = [constant for constant in code.co_consts if isinstance(constant, CodeType)]
    return [*code.co_names, *(name for inner in inner_codes for name in _list_names(inner))]
