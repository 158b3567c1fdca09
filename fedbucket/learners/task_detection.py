"""Tells a NumPy task from a PyTorch task by its source, without running it."""

import symtable
import warnings
from collections.abc import Callable, Collection, Mapping
from functools import lru_cache
from pathlib import Path
from typing import Any

from fedbucket.protocol.task_files import is_task, main_module


def is_array_task(task: Path | Mapping[str, Callable[..., Any]]) -> bool:
    """Return whether a task file, or a task's functions, make a NumPy task; False for a file that cannot be read."""
    if isinstance(task, Mapping):
        return _defines_array_task(task)
    try:
        return is_task(task) and _is_array_source(main_module(task).read_bytes())
    except OSError:
        return False


def _defines_array_task(names: Collection[str]) -> bool:
    # A PyTorch task, which has model() and data(), may also have a helper called initial_weights.
    return "initial_weights" in names and not ("model" in names and "data" in names)


@lru_cache(maxsize=64)
def _is_array_source(source: bytes) -> bool:
    if b"initial_weights" not in source:
        return False
    try:
        with warnings.catch_warnings(action="ignore"):
            symbols = symtable.symtable(source.decode("utf-8-sig", "replace"), "task", "exec").get_symbols()
    except SyntaxError, ValueError:
        return True  # loading it then reports the syntax error, and not that torch is missing
    defined_names = {symbol.get_name() for symbol in symbols if symbol.is_assigned() or symbol.is_imported()}
    return _defines_array_task(defined_names)
