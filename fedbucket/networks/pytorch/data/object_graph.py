"""Traverse the contents of an arbitrary Python object.

Private training uses this to find the tensors inside a custom input, such as a graph, and the state inside a model.
"""

import copy
import logging
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator
from enum import Enum
from functools import lru_cache, partial
from types import FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any

from torch import Tensor

from fedbucket.networks.pytorch.data.structures import list_leaves, map_tensors

PLAIN_TYPES = frozenset({bool, int, float, str, bytes, type(None)})
MISSING = object()  # the value of an attribute that is not set

_SHARED = (type, ModuleType, FunctionType, Enum, logging.Logger)  # they belong to the program, not to one object


def walk_objects(
    root: Any, skip: Callable[[Any], bool] = lambda _: False, *, yields_shared: bool = False
) -> Iterator[Any]:
    """Yield `root` and every object reachable from it through containers and attributes, except `_SHARED` objects.

    Each object is yielded once, but a value of `PLAIN_TYPES` is yielded at every occurrence.

    Args:
        skip: returns True for an object that should be neither yielded nor searched.
        yields_shared: whether to yield the `_SHARED` objects too. They are never searched.
    """
    seen: dict[int, Any] = {}  # by id(); holding each object keeps Python from reusing its id
    waiting = [root]
    while waiting:
        value = waiting.pop()
        if type(value) in PLAIN_TYPES:
            yield value
            continue
        if id(value) in seen:
            continue
        if isinstance(value, _SHARED):
            if yields_shared:
                yield value
            continue
        if skip(value):
            continue
        seen[id(value)] = value
        yield value
        waiting += _list_parts(value)


@lru_cache(maxsize=1024)
def list_slots(kind: Any) -> list[str]:
    """Return the names of the attributes that a class keeps in `__slots__`."""
    names = []
    for base in kind.__mro__:
        if "__slots__" in vars(base):
            names += [name for name, member in vars(base).items() if isinstance(member, MemberDescriptorType)]
    return names


def has_only_tensors(value: Any) -> bool:
    """Return whether a nested value consists of dicts, tuples, lists and tensors alone."""
    return all(isinstance(leaf, Tensor) for leaf in list_leaves(value))


def replace_tensors(function: Callable[[Tensor], Tensor], value: Any) -> Any:
    """Return a copy of a value with `function` applied to each tensor, also to those inside objects."""
    if has_only_tensors(value):
        return map_tensors(function, value)
    tensors = (part for part in walk_objects(value) if isinstance(part, Tensor))
    replaced = {id(tensor): function(tensor) for tensor in tensors}
    return copy.deepcopy(value, memo=replaced)  # deepcopy takes each entry of `memo` as that object's copy


def _list_parts(value: Any) -> list[Any]:
    """Return the objects to which `value` refers directly."""
    if isinstance(value, MethodType):
        return [value.__self__]
    parts = [getattr(value, name, MISSING) for name in list_slots(value.__class__)]
    if isinstance(value, dict):
        parts += dict.values(value)  # a subclass may override `values`
    elif isinstance(value, list | tuple | set | frozenset | deque):
        parts += value
    elif isinstance(value, partial):
        parts += [value.func, value.args, value.keywords]
    # A torch Module keeps its hooks in many plain OrderedDicts. Only their entries are searched, not their attributes.
    if type(value) is OrderedDict:
        return parts
    if isinstance(getattr(value, "__dict__", None), dict):
        parts.append(vars(value))
    return parts
