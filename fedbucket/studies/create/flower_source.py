"""What the source of a Flower app shows without running it: its API, and the config that its server sends."""

import ast
import re
import sys
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

_ROUND_KEYS = {"server-round", "server_round", "current_round"}  # the task sends these itself
_SYNONYMS = {"lr": "learningrate", "epochs": "localepochs", "numepochs": "localepochs"}
_MOST_STEPS = 5  # from a name to its value


def parse_module(module: str) -> ast.Module:
    """Return the syntax tree of a module in this folder, in src/ or on the path; an empty one if there is none."""
    for folder in (".", "src", *sys.path):
        stem = Path(folder, *module.split("."))
        for path in (Path(f"{stem}.py"), stem / "__init__.py"):
            with suppress(OSError, SyntaxError, ValueError):
                return ast.parse(path.read_bytes())
    return ast.Module([], [])


def uses_numpy_client(client: ast.Module) -> bool:
    """Return whether an app is built from a client class, and not from functions of the message API."""
    nodes = list(ast.walk(client))
    decorators = [each for node in nodes if isinstance(node, ast.FunctionDef) for each in node.decorator_list]
    if any(isinstance(each, ast.Call) and _last_name(each.func) == "train" for each in decorators):
        return False
    apps = [node for node in nodes if isinstance(node, ast.Call) and _last_name(node.func) == "ClientApp"]
    has_client_fn = any(app.args or "client_fn" in [each.arg for each in app.keywords] for app in apps)
    return has_client_fn or any(_last_name(node) in {"NumPyClient", "to_client"} for node in nodes)


def infer_train_config(client: ast.Module, server: ast.Module, run_config: Mapping[str, Any]) -> dict[str, Any]:
    """Return what the server would send besides the run config.

    A value comes from the server's source, where it is a constant or an entry of the run config. A key that the server
    does not show gets the entry with the same meaning, as "lr" gets "learning-rate".
    """
    sent = dict(_list_sent(server))
    by_meaning = {_meaning(name): value for name, value in run_config.items()}
    strings = sorted({text for node in ast.walk(client) if (text := _string(node)) is not None})
    guessed = {
        key: by_meaning[_meaning(key)]
        for key in strings
        if key not in run_config and key not in sent and _meaning(key) in by_meaning
    }
    resolved = {key: _resolve(value, server, run_config) for key, value in sent.items()}
    return guessed | {key: value for key, value in resolved.items() if value is not None}


def list_missing_keys(client: ast.Module, config: Mapping[str, Any]) -> list[str]:
    """Return the keys that the app reads from the server's config, and that `config` lacks."""
    keys = {
        key
        for node in ast.walk(client)
        if isinstance(node, ast.Subscript) and _last_name(node.value) == "config" and (key := _string(node.slice))
    }
    return sorted(keys - config.keys() - _ROUND_KEYS)


def _list_sent(server: ast.Module) -> Iterator[tuple[str, ast.expr]]:
    """Yield the entries of the dicts in a strategy's `train_config` or `on_fit_config_fn`."""
    for node in ast.walk(server):
        if not isinstance(node, ast.keyword) or node.arg not in {"train_config", "on_fit_config_fn"}:
            continue
        names = [each.id for each in ast.walk(node.value) if isinstance(each, ast.Name)]
        for place in (node.value, *(each for name in names for each in _list_definitions(name, server))):
            for entries in (each for each in ast.walk(place) if isinstance(each, ast.Dict)):
                pairs = zip(map(_string, entries.keys), entries.values, strict=True)
                yield from ((key, value) for key, value in pairs if key is not None)


def _list_definitions(name: str, tree: ast.Module) -> Iterator[ast.AST]:
    for node in ast.walk(tree):
        match node:
            case ast.FunctionDef() if node.name == name:
                yield node
            case ast.Assign([ast.Name(target)], value) | ast.AnnAssign(ast.Name(target), _, ast.expr() as value):
                yield from [value] * (target == name)
            case ast.AugAssign(ast.Name(target)) if target == name:
                yield node


def _resolve(node: ast.AST, server: ast.Module, run_config: Mapping[str, Any], steps: int = _MOST_STEPS) -> Any:
    """Return the value of an expression; None unless it is a constant or an entry of the run config."""
    match node:
        case ast.Constant(bool() | int() | float() | str() as value):
            return value
        case ast.Subscript(config, ast.Constant(str() as key)) if _last_name(config) == "run_config":
            return run_config.get(key)
        case ast.Call(ast.Name("float" | "int" as cast), [argument]):
            number = _resolve(argument, server, run_config, steps)
            if isinstance(number, int | float):
                return {"float": float, "int": int}[cast](number)
            return None
        case ast.Name(name) if steps and len(definitions := list(_list_definitions(name, server))) == 1:
            return _resolve(definitions[0], server, run_config, steps - 1)
    return None


def _meaning(key: str) -> str:
    letters = re.sub("[-_]", "", key.lower())
    return _SYNONYMS.get(letters, letters)


def _string(node: ast.AST | None) -> str | None:
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return node.value
    return None


def _last_name(node: ast.AST) -> str | None:
    """Return the name with which an expression ends: "b" of `b`, `a.b` and `a["b"]`."""
    match node:
        case ast.Name(name) | ast.Attribute(_, name):
            return name
        case ast.Subscript(_, key):
            return _string(key)
    return None
