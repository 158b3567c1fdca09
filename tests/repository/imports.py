"""The imports of every Python file in the repository, for the rules that import-linter cannot check."""

import ast
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from pkgutil import iter_modules

ROOT = Path(__file__).parents[2]
# Top-level folders that are imported as `fedbucket.…`.
LINKED = ("aggregator", "gcp_function", "azure_function")
PACKAGES = (*LINKED, "fedbucket")
NOT_SOURCE = {"build", "dist", "runs"}

INSTALLED = {module.name for module in iter_modules([str(ROOT / "fedbucket")])}
UNINSTALLED = ("emulation", "examples", "benchmarks", "tests")  # each may import those before it
HOUSE = {"fedbucket", *INSTALLED, *UNINSTALLED}


@dataclass(frozen=True)
class Import:
    """One import of one file.

    Attributes:
        module: in full, `fedbucket.client.privacy`.
        lazy: whether it stands inside a function.
        typing: whether only type checkers see it.
    """

    path: str
    line: int
    module: str
    lazy: bool
    typing: bool

    @property
    def top(self) -> str:
        """The layer or library that it belongs to: of `fedbucket.client.privacy`, client."""
        first, _, rest = self.module.partition(".")
        second = rest.partition(".")[0]
        if first == "fedbucket" and second in INSTALLED:
            return second
        return first

    def __str__(self) -> str:
        return f"{self.path}:{self.line} imports {self.module}"


def sources() -> list[Path]:
    """Return every Python file of the repository, whether tracked or not."""
    tops = [top for top in ROOT.iterdir() if top.name[0] != "." and top.name not in NOT_SOURCE]
    return sorted(file for top in tops for file in ([top] if top.suffix == ".py" else top.rglob("*.py")))


def production() -> list[Path]:
    """Return the files that pip installs."""
    return [path for path in sources() if path.relative_to(ROOT).parts[0] in PACKAGES]


def module_of(path: Path) -> str:
    """Return what a file of production code is imported as."""
    relative = path.relative_to(ROOT).with_suffix("")
    if relative.parts[0] == "fedbucket":
        parts = relative.parts
    else:
        parts = ("fedbucket", *relative.parts)
    return ".".join(parts).removesuffix(".__init__")


@cache
def imports() -> list[Import]:
    """Return all imports of all files, also those inside functions."""
    return [found for path in sources() for found in _imports_of(path)]


def _imports_of(path: Path) -> Iterator[Import]:
    name = path.relative_to(ROOT).as_posix()
    tree = ast.parse(path.read_bytes())
    pending = [(tree, False, False)]
    for node, lazy, typing in pending:
        for module in _modules(node):
            yield Import(name, node.lineno, module, lazy, typing)
        lazy = lazy or isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda)
        typing = typing or _is_typing_block(node)
        pending.extend((child, lazy, typing) for child in ast.iter_child_nodes(node))


def _modules(node: ast.AST) -> list[str]:
    if isinstance(node, ast.Import):
        return [alias.name for alias in node.names]
    if isinstance(node, ast.ImportFrom):
        assert not node.level, "imports are absolute"
        return [
            f"{node.module}.{alias.name}" if _is_package(node.module or "") else str(node.module)
            for alias in node.names
        ]
    if isinstance(node, ast.Call) and ast.unparse(node.func) in (
        "__import__",
        "importlib.import_module",
        "import_module",
    ):
        return [str(argument.value) for argument in node.args[:1] if isinstance(argument, ast.Constant)]
    return []


@cache
def _is_package(module: str) -> bool:
    """Return whether a name imported from it may be a module: it is a folder of ours."""
    if module.partition(".")[0] not in HOUSE:
        return False
    return (ROOT / module.replace(".", "/") / "__init__.py").exists()


def _is_typing_block(node: ast.AST) -> bool:
    return isinstance(node, ast.If) and ast.unparse(node.test) in ("TYPE_CHECKING", "typing.TYPE_CHECKING")


def package_of(path: str) -> str:
    """Return the package to which a file belongs, such as `client` or `tests`."""
    return path.removeprefix("fedbucket/").partition("/")[0].removesuffix(".py")


def graph(lazy: bool = False) -> dict[str, set[str]]:
    """Return, by module of production, those that it imports when it is imported, or with `lazy` at any time."""
    modules = {module_of(path) for path in production()}
    found: dict[str, set[str]] = {module: set() for module in modules}
    for each in imports():
        if each.path.partition("/")[0] in PACKAGES and (lazy or not each.lazy) and not each.typing:
            if each.module in modules:
                target = each.module
            else:
                target = each.module.rpartition(".")[0]
            own = module_of(ROOT / each.path)
            if target in modules and target != own:
                found[own].add(target)
    return found


def circles(modules: dict[str, set[str]] | None = None) -> list[list[str]]:
    """Return a circle of modules that import each other; empty if there is none.

    A package's `__init__` that imports its own modules, which import the package's other modules, is none.
    """
    try:
        TopologicalSorter(modules or graph()).prepare()
    except CycleError as error:
        return [error.args[1]]
    return []
