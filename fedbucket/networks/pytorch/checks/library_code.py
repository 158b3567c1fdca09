"""Recognise a model and a loss that consist only of library code. Only types and functions decide, never a row.

The layers of torch.nn, Transformers and fedbucket keep no example in a global, a class attribute or a closure. Anything
that is not recognised counts as the user's own code, which only costs time.
"""

import sys
from collections import OrderedDict
from collections.abc import Iterable
from enum import Enum
from functools import partial
from types import BuiltinFunctionType, FunctionType
from typing import Any
from weakref import ReferenceType

import torch
from torch import Tensor, nn
from torch.overrides import has_torch_function

from fedbucket.networks.pytorch.data.object_graph import MISSING, PLAIN_TYPES, walk_objects
from fedbucket.networks.pytorch.torch_internals import find_tensor_hooks, has_global_hooks, has_hooks

_TENSOR_TYPES = {Tensor, nn.Parameter, torch.Size, torch.dtype, torch.device}
_CONTAINER_TYPES = {
    OrderedDict,
    dict,
    list,
    tuple,
    set,
    frozenset,
    partial,
    ReferenceType,
}  # an LSTM has weak references
_DATA_TYPES = PLAIN_TYPES | _TENSOR_TYPES | _CONTAINER_TYPES
# The modules whose classes and functions a model may hold, with their submodules.
_LAYER_MODULES = ("torch.nn.modules.", "torch.nn.functional.", "transformers.", "fedbucket.networks.pytorch.")
_OPERATOR_MODULES = {"torch", "torch._C._nn"}  # of compiled functions such as `relu` and `gelu`
# Besides the standard library, these packages define or decorate the methods of library classes.
_METHOD_PACKAGES = {"torch", "transformers", "huggingface_hub", "kernels", "typing_extensions", "fedbucket"}
# A user can register a function here, by module and attribute. A model of Transformers then holds only its name.
_REGISTRIES = {
    "transformers.modeling_utils": "ALL_ATTENTION_FUNCTIONS",
    "transformers.masking_utils": "ALL_MASK_ATTENTION_FUNCTIONS",
}


def is_library_code(model: nn.Module, loss: object = None) -> bool:
    """Return whether a model and its loss have no subclass, hook or function of the user's."""
    has_function_mode = has_torch_function((torch.empty(0),))
    if has_function_mode or has_global_hooks() or _has_foreign_function(vars(nn.functional).values()):
        return False
    if _has_registered_function():
        return False
    classes = set()
    for value in walk_objects((model, loss), yields_shared=True):
        if _has_hook(value):
            return False
        if isinstance(value, FunctionType | BuiltinFunctionType):
            if not _is_library_function(value):
                return False
        elif value is not MISSING and not isinstance(value, Enum):
            classes.add(value if isinstance(value, type) else type(value))
    classes -= _DATA_TYPES
    if not all(map(_is_library_class, classes)):
        return False
    bases = {base for kind in classes for base in kind.__mro__}
    return not any(_has_foreign_function(vars(base).values()) for base in bases)  # a method may have been replaced


def _has_registered_function() -> bool:
    for module_name, attribute in _REGISTRIES.items():
        registry = getattr(sys.modules.get(module_name), attribute, {})
        for function in registry.values():
            if not isinstance(function, FunctionType) or _has_foreign_function([function]):
                return True
    return False


def _has_hook(value: Any) -> bool:
    if isinstance(value, Tensor):
        return bool(find_tensor_hooks(value))
    return isinstance(value, nn.Module) and has_hooks(value)


def _is_library_function(function: FunctionType | BuiltinFunctionType) -> bool:
    if isinstance(function, BuiltinFunctionType):
        return function.__module__ in _OPERATOR_MODULES
    has_closure = function.__closure__ is not None  # it could hold a user's function
    return not has_closure and f"{_find_origin(function)}.".startswith(_LAYER_MODULES)


def _is_library_class(kind: type) -> bool:
    """Return whether a library defines a class under its name."""
    if not f"{kind.__module__}.".startswith(_LAYER_MODULES):
        return False
    return getattr(sys.modules.get(kind.__module__), kind.__name__, None) is kind


def _has_foreign_function(attributes: Iterable[Any]) -> bool:
    """Return whether a user's function is among the attributes of a class or a module, even under decorators."""
    for attribute in attributes:
        function = attribute
        while isinstance(function, FunctionType | staticmethod | classmethod):
            if isinstance(function, FunctionType) and not _is_from_known_package(function):
                return True
            function = getattr(function, "__wrapped__", None)
    return False


def _is_from_known_package(function: FunctionType) -> bool:
    package, _, _ = _find_origin(function).partition(".")
    return package in _METHOD_PACKAGES or package in sys.stdlib_module_names


def _find_origin(function: FunctionType) -> str:
    """Return the name of the module with a function's code. `functools.wraps` overwrites `__module__`."""
    return str(function.__globals__.get("__name__"))
