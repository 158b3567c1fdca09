"""Inspect a Flower app's source without running it, to find its API and the config that its server sends.

`fedbucket bridge` uses the results to generate a task. The *run config* is `[tool.flwr.app.config]` in the app's
pyproject.toml. The arguments `client` and `server` are the syntax trees of the ClientApp's and the ServerApp's modules.
"""

import ast
import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

_ROUND_KEYS = {"server-round", "server_round", "current_round"}  # the generated task supplies these keys itself
# Alternative names of config keys, in lower case and without "-" or "_".
_SYNONYMS = {"lr": "learningrate", "epochs": "localepochs", "numepochs": "localepochs"}
_MAX_STEPS = 5  # the longest chain of assignments that `_resolve` follows from a name to its value


def parse_module(module: str) -> ast.Module:
    """Parse a module in the working directory, in src/ or on `sys.path`; return an empty tree if that fails."""
    for folder in (".", "src", *sys.path):
        stem = Path(folder, *module.split("."))
        for path in (Path(f"{stem}.py"), stem / "__init__.py"):
            with suppress(OSError, SyntaxError, ValueError):
                return ast.parse(path.read_bytes())
    return ast.Module(body=[], type_ignores=[])


def uses_numpy_client(client: ast.Module) -> bool:
    """Return whether an app is built from a client class, and not from functions of the message API."""
    nodes = list(ast.walk(client))
    if any(_is_train_function(node) for node in nodes):
        return False
    if any(_passes_client_fn(node) for node in nodes):
        return True
    return any(_last_name(node) in {"NumPyClient", "to_client"} for node in nodes)


def _is_train_function(node: ast.AST) -> bool:
    """Return whether a node is a function with a decorator such as `@app.train()`."""
    if not isinstance(node, ast.FunctionDef):
        return False
    calls = [decorator for decorator in node.decorator_list if isinstance(decorator, ast.Call)]
    return any(_last_name(call.func) == "train" for call in calls)


def _passes_client_fn(node: ast.AST) -> bool:
    """Return whether a node is the call `ClientApp(client_fn)`."""
    if not isinstance(node, ast.Call) or _last_name(node.func) != "ClientApp":
        return False
    if node.args:  # `client_fn` is the first positional parameter
        return True
    return any(keyword.arg == "client_fn" for keyword in node.keywords)


def infer_train_config(client: ast.Module, server: ast.Module, run_config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings that the server would send besides the run config.

    Values are read from the server's source, if they are constants or entries of the run config there. For a key that
    only the client mentions, the run config is searched for a synonym: "lr" gets the value of "learning-rate".
    """
    sent_values: dict[str, list[Any]] = {}  # None stands for a value that the source does not show
    for key, expression in _list_sent_entries(server):
        value = _resolve(expression, server, run_config)
        sent_values.setdefault(key, []).append(value)
    normalized_config = {_normalize_key(name): value for name, value in run_config.items()}
    # Any string in the client's source may be a key that it reads from the config.
    constants = {_string_constant(node) for node in ast.walk(client)}
    client_strings = sorted(text for text in constants if text is not None)

    train_config = {}
    for key in client_strings:
        if key in run_config or key in sent_values:
            continue
        if _normalize_key(key) in normalized_config:
            train_config[key] = normalized_config[_normalize_key(key)]
    for key, values in sent_values.items():
        first_value = values[0]
        is_constant = all(value == first_value for value in values)  # a server may send another value in later rounds
        if is_constant and first_value is not None:
            train_config[key] = first_value
    return train_config


def list_missing_keys(client: ast.Module, config: Mapping[str, Any]) -> list[str]:
    """Return the keys that the app reads from the server's config, and that `config` lacks."""
    keys = set()
    for node in ast.walk(client):
        if isinstance(node, ast.Subscript) and _last_name(node.value) == "config":
            key = _string_constant(node.slice)
            if key:
                keys.add(key)
    return sorted(keys - config.keys() - _ROUND_KEYS)


def _list_sent_entries(server: ast.Module) -> Iterator[tuple[str, ast.expr]]:
    """Yield the entries of the dicts in a strategy's `train_config` or `on_fit_config_fn`."""
    for node in ast.walk(server):
        if not isinstance(node, ast.keyword) or node.arg not in {"train_config", "on_fit_config_fn"}:
            continue
        # The dict is either in the argument itself, or in the definition of a name that the argument uses.
        yield from _list_dict_entries(node.value)
        names = [child.id for child in ast.walk(node.value) if isinstance(child, ast.Name)]
        for name in names:
            for definition in _list_definitions(name, server):
                yield from _list_dict_entries(definition)


def _list_dict_entries(tree: ast.AST) -> Iterator[tuple[str, ast.expr]]:
    """Yield the entries with constant string keys of all dict literals in a tree."""
    for node in ast.walk(tree):
        if not isinstance(node, ast.Dict):
            continue
        for key_node, value in zip(node.keys, node.values, strict=True):
            key = _string_constant(key_node)
            if key is not None:
                yield key, value


def _list_definitions(name: str, tree: ast.Module) -> Iterator[ast.AST]:
    """Yield each function of that name, each value assigned to the name, and each augmented assignment to it."""
    for node in ast.walk(tree):
        match node:
            case ast.FunctionDef() if node.name == name:
                yield node
            case ast.Assign(targets=[ast.Name(target)]) if target == name:
                yield node.value
            case ast.AnnAssign(target=ast.Name(target)) if target == name and node.value is not None:
                yield node.value
            case ast.AugAssign(target=ast.Name(target)) if target == name:
                yield node


def _resolve(node: ast.AST, server: ast.Module, run_config: Mapping[str, Any], steps_left: int = _MAX_STEPS) -> Any:
    """Return the value of an expression; None unless it is a constant or an entry of the run config."""
    match node:
        case ast.Constant(bool() | int() | float() | str() as value):
            return value
        case ast.Subscript(config, ast.Constant(str() as key)) if _last_name(config) == "run_config":  # run_config["a"]
            return run_config.get(key)
        case ast.Call(func=ast.Name("float" | "int" as cast), args=[argument]):  # float(x) or int(x)
            number = _resolve(argument, server, run_config, steps_left)
            if isinstance(number, int | float):
                return float(number) if cast == "float" else int(number)
        case ast.Name(name) if steps_left > 0:
            definitions = list(_list_definitions(name, server))
            if len(definitions) == 1:  # after a second assignment, even `lr *= 0.5`, the value is unknown
                return _resolve(definitions[0], server, run_config, steps_left - 1)
    return None


def _normalize_key(key: str) -> str:
    letters = re.sub("[-_]", "", key.lower())
    return _SYNONYMS.get(letters, letters)


def _string_constant(node: ast.AST | None) -> str | None:
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return node.value
    return None


def _last_name(node: ast.AST) -> str | None:
    """Return the name with which an expression ends: "b" of `b`, `a.b` and `a["b"]`."""
    match node:
        case ast.Name(name) | ast.Attribute(attr=name):
            return name
        case ast.Subscript(slice=key):
            return _string_constant(key)
    return None
