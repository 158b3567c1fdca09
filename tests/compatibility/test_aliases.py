"""Every name of 0.4.0, and every name that later releases document, is still found, with its members and arguments."""

import ast
import inspect
import json
import pickle
import subprocess
import sys
from dataclasses import dataclass, replace
from importlib import import_module
from importlib.util import find_spec
from pkgutil import resolve_name

import pytest

import fedbucket
from fedbucket.aliases import MOVED, RENAMED, renamed_arguments, renamed_fields
from fedbucket.learners.results.flow import Stage
from fedbucket.protocol import errors
from fedbucket.protocol.consortium import records
from tests.compatibility.make_fixtures import FIXTURES, RELEASES, open_fixture
from tests.compatibility.released_code import run_released

# Task files, entry points and programs, which cannot be imported without side effects.
NOT_IMPORTED = ("_task.py", "/__main__.py", "/main.py", "/function_app.py", "/preload.py", "/until_end_of_input.py")
# The reference of 0.5.0 describes these classes without their paths.
DESCRIBED_CLASSES = (
    "fedbucket.deployment.connect.connection.Connection",
    "fedbucket.deployment.connect.round.Round",
    "fedbucket.protocol.errors.RunStopped",
    "fedbucket.protocol.errors.TaskError",
)
# Prints the module and the name of the definition behind each argument, and of a class's base classes.
LOCATOR = """
import inspect, pkgutil, sys
for value in map(pkgutil.resolve_name, sys.argv[1:]):
    if inspect.isclass(value) or inspect.isfunction(value):
        for definition in getattr(value, "__mro__", [value]):
            if definition.__module__.startswith("fedbucket"):
                print(definition.__module__, definition.__name__)
"""


def read_released_modules(version):
    """Yield the path and the syntax tree of each module in a release."""
    with open_fixture(f"{RELEASES[version]}/package") as package:
        for file in package.namelist():
            if file.endswith(".py") and not file.endswith(NOT_IMPORTED):
                path = file.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
                yield path, ast.parse(package.read(file))


def list_defined_names(statement):
    if isinstance(statement, ast.FunctionDef | ast.ClassDef):
        return [statement.name]
    if isinstance(statement, ast.AnnAssign):
        return [statement.target.id]
    if isinstance(statement, ast.Assign):
        names = [node for node in ast.walk(statement.targets[0]) if isinstance(node, ast.Name)]
        return [name.id for name in names if isinstance(name.ctx, ast.Store)]
    return []


def accepts_released_arguments(function, released):
    """Return whether the function still takes each released argument, by its name and at its position."""
    parameters = inspect.signature(function).parameters
    positional = [name for name, parameter in parameters.items() if parameter.kind == parameter.POSITIONAL_OR_KEYWORD]
    current_names = getattr(function, "renamed_arguments", {})
    released_positional = [current_names.get(argument.arg, argument.arg) for argument in released.args]
    if positional[: len(released_positional)] != released_positional:
        return False
    return all(current_names.get(argument.arg, argument.arg) in parameters for argument in released.kwonlyargs)


def is_field(owner, name):
    """Return whether a class annotates `name`. `hasattr` does not find a field that has no default."""
    bases = getattr(owner, "__mro__", ())  # empty unless `owner` is a class
    return any(name in inspect.get_annotations(base) for base in bases)


def find_breaks(path, released, owner):
    """Yield a message for each name or signature in the syntax tree `released` that today's `owner` has lost.

    `owner` is a module or a class, and `path` is its dotted name.
    """
    for statement in released.body:
        for name in list_defined_names(statement):
            is_private = name.startswith("_") and name != "__init__"
            if is_private or is_field(owner, name):
                continue
            if not hasattr(owner, name):
                yield f"{path}.{name} is gone"
                continue
            value = getattr(owner, name)
            function = getattr(value, "__func__", value)  # unwraps a class method
            if isinstance(statement, ast.ClassDef):
                yield from find_breaks(f"{path}.{name}", statement, value)
            is_function = isinstance(statement, ast.FunctionDef) and inspect.isfunction(function)
            if is_function and not accepts_released_arguments(function, statement.args):
                yield f"{path}.{name} has other arguments"


@pytest.mark.lengthy
def test_released_names_are_found():
    pytest.importorskip("transformers")
    modules = dict(read_released_modules("0.4.0"))
    assert "fedbucket.exchange.errors" in modules
    breaks = []
    for path, tree in modules.items():
        breaks += find_breaks(path, tree, import_module(path))
    assert not breaks, "\n".join(breaks)


@pytest.mark.lengthy
@pytest.mark.parametrize("version", ["0.5.0", "0.6.0"])
def test_documented_names_are_found(tmp_path, version):
    commit = RELEASES[version]
    with open_fixture(f"{commit}/package") as package:
        package.extractall(tmp_path)
    surface = json.loads((FIXTURES / commit / "surface.json").read_text())
    names = {entry.split()[0] for entry in surface["python"]}
    definitions = run_released(tmp_path, "-c", LOCATOR, *names, *DESCRIBED_CLASSES).splitlines()
    assert "fedbucket.deployment.connect.weights GlobalModel" in definitions

    modules = dict(read_released_modules(version))
    breaks = []
    for path, name in map(str.split, definitions):
        statements = [statement for statement in modules[path].body if name in list_defined_names(statement)]
        breaks += find_breaks(path, ast.Module(statements, type_ignores=[]), import_module(path))
    assert not breaks, "\n".join(breaks)


def test_a_lost_name_or_argument_is_detected():
    released = ast.parse("def load(file): ...\nLIMIT = 1")
    assert list(find_breaks("m", released, fedbucket)) == ["m.load has other arguments", "m.LIMIT is gone"]


def test_a_renamed_argument_takes_both_keywords():
    @renamed_arguments(most="max_rows")
    def read(path, max_rows=1):
        return path, max_rows

    assert read("a", most=5) == ("a", 5)
    assert read("a", max_rows=5) == ("a", 5)
    assert read("a", 5) == ("a", 5)
    assert read("a") == ("a", 1)


def test_a_renamed_field_has_both_names():
    @renamed_fields(most="max_rows")
    @dataclass(frozen=True)
    class Limit:
        max_rows: int

    assert Limit(most=5) == Limit(max_rows=5)
    assert Limit(5).most == 5
    assert replace(Limit(5), most=6) == Limit(6)


def test_a_pickle_keeps_a_field_that_was_renamed():
    stage = Stage("Included", "90", (("no outcome", "10"),))
    # The field `exclusions` was released under the name `leaving`.
    released_pickle = pickle.dumps(stage, protocol=0).replace(b"exclusions", b"leaving")  # protocol 0 is plain text
    assert pickle.loads(released_pickle) == stage  # noqa: S301


def test_every_moved_module_exists():
    missing = [current for current in MOVED.values() if find_spec(f"fedbucket.{current}") is None]
    assert missing == []


@pytest.mark.lengthy
def test_a_released_path_gives_the_current_objects():
    pytest.importorskip("transformers")
    for released in sorted(MOVED.keys() - {"client.tables.task"}):  # that one runs only as a task file
        alias = import_module(f"fedbucket.{released}")
        current = import_module(f"fedbucket.{MOVED[released]}")
        for name, value in list(vars(current).items()):
            if not name.startswith("_") and not inspect.ismodule(value):
                assert getattr(alias, name) is value, f"{released}.{name}"
    for released, current in RENAMED.items():
        assert resolve_name(f"fedbucket.{released}") is resolve_name(f"fedbucket.{current}"), released


def test_a_submodule_follows_its_own_alias():
    # `exchange.consortium` has moved to `protocol.consortium.records`, and not to the package `protocol.consortium`.
    from fedbucket.exchange import consortium

    assert consortium is records


@pytest.mark.lengthy
def test_a_module_that_became_a_package_keeps_its_functions():
    from fedbucket.learners.neural.personalization import adaptation, find_persons, personalize_module

    assert personalize_module is adaptation.personalize_module
    assert find_persons is adaptation.find_persons


@pytest.mark.lengthy
def test_a_dissolved_package_keeps_its_submodules():
    from fedbucket.learners.neural.assessment import baseline, personalization

    assert baseline.__name__ == "fedbucket.learners.neural.baselines.convergence"
    assert personalization.__name__ == "fedbucket.learners.neural.personalization.adaptation"


def test_a_pickle_finds_a_class_at_its_released_path():
    pickled_class = b"cfedbucket.exchange.errors\nSettingsError\n."  # "c" is pickle's opcode for an import
    assert pickle.loads(pickled_class) is errors.SettingsError  # noqa: S301


def test_an_unknown_path_is_still_an_error():
    with pytest.raises(ModuleNotFoundError, match=r"fedbucket\.exchange\.nothing"):
        import_module("fedbucket.exchange.nothing")
    assert not hasattr(fedbucket.exchange, "nothing")


@pytest.mark.lengthy
def test_released_paths_work_in_a_new_process():
    program = (
        "import fedbucket.tables\n"
        "from fedbucket.exchange.stores import *\n"
        "print(open_store.__module__, fedbucket.tables.encoding.__name__, fedbucket.results.rows.__name__)"
    )
    output = subprocess.check_output([sys.executable, "-c", program], text=True)
    assert output.split() == [
        "fedbucket.protocol.stores",
        "fedbucket.tables.rows.encoding",
        "fedbucket.learners.results.rows",
    ]


@pytest.mark.parametrize("name", fedbucket.__all__)
def test_public_name_is_exported(name):
    assert getattr(fedbucket, name).__name__ == name
