"""The imports of every Python file in the repository, for the rules that import-linter cannot check."""

import ast
from collections import deque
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

INSTALLED = {module.name for module in iter_modules([str(ROOT / "fedbucket")])}  # the modules directly below fedbucket
# Top-level folders that pip does not install. Each may import the folders that are listed before it.
UNINSTALLED = ("emulation", "examples", "benchmarks", "tests")
FIRST_PARTY = {"fedbucket", *INSTALLED, *UNINSTALLED}
_IMPORT_FUNCTIONS = ("__import__", "importlib.import_module", "import_module")


@dataclass(frozen=True)
class Import:
    """One import of one file.

    Attributes:
        module: the imported module's full name, such as `fedbucket.client.privacy`.
        lazy: whether the import is inside a function.
        typing: whether only type checkers see it.
    """

    path: str
    line: int
    module: str
    lazy: bool
    typing: bool

    @property
    def top(self) -> str:
        """The imported layer or library, such as `client` for `fedbucket.client.privacy`."""
        first, _, rest = self.module.partition(".")
        second = rest.partition(".")[0]
        if first == "fedbucket" and second in INSTALLED:
            return second
        return first

    def __str__(self) -> str:
        return f"{self.path}:{self.line} imports {self.module}"


def sources() -> list[Path]:
    """Return every Python file of the repository, whether tracked or not."""
    files = []
    for path in ROOT.iterdir():
        if path.name.startswith(".") or path.name in NOT_SOURCE:
            continue
        if path.suffix == ".py":
            files.append(path)
        else:
            files.extend(path.rglob("*.py"))
    return sorted(files)


def production() -> list[Path]:
    """Return the files that pip installs."""
    return [path for path in sources() if path.relative_to(ROOT).parts[0] in PACKAGES]


def module_of(path: Path) -> str:
    """Return the module name of a production file."""
    relative = path.relative_to(ROOT).with_suffix("")
    if relative.parts[0] == "fedbucket":
        parts = relative.parts
    else:
        parts = ("fedbucket", *relative.parts)
    return ".".join(parts).removesuffix(".__init__")


@cache
def imports() -> list[Import]:
    """Return all imports of all files, also those inside functions."""
    return [entry for path in sources() for entry in _imports_of(path)]


def _imports_of(path: Path) -> Iterator[Import]:
    name = path.relative_to(ROOT).as_posix()
    tree = ast.parse(path.read_bytes())
    pending = deque([(tree, False, False)])  # (node, is inside a function, is inside `if TYPE_CHECKING`)
    while pending:
        node, lazy, typing = pending.popleft()
        for module in _imported_modules(node):
            yield Import(name, node.lineno, module, lazy, typing)
        lazy = lazy or isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda)
        typing_statements = node.body if _is_typing_block(node) else []  # an `else` branch does run
        for child in ast.iter_child_nodes(node):
            pending.append((child, lazy, typing or child in typing_statements))


def _imported_modules(node: ast.AST) -> list[str]:
    if isinstance(node, ast.Import):
        return [alias.name for alias in node.names]
    if isinstance(node, ast.ImportFrom):
        assert not node.level, "imports are absolute"
        if _is_package(node.module):
            return [f"{node.module}.{alias.name}" for alias in node.names]
        return [node.module] * len(node.names)  # one entry per imported name
    is_dynamic_import = isinstance(node, ast.Call) and ast.unparse(node.func) in _IMPORT_FUNCTIONS
    if is_dynamic_import and node.args and isinstance(node.args[0], ast.Constant):
        return [str(node.args[0].value)]
    return []


@cache
def _is_package(module: str) -> bool:
    """Return whether the module is a first-party package, so that a name imported from it may be a submodule."""
    if module.partition(".")[0] not in FIRST_PARTY:
        return False
    return (ROOT / module.replace(".", "/") / "__init__.py").exists()


def _is_typing_block(node: ast.AST) -> bool:
    return isinstance(node, ast.If) and ast.unparse(node.test) in ("TYPE_CHECKING", "typing.TYPE_CHECKING")


def package_of(path: str) -> str:
    """Return the package to which a file belongs, such as `client` or `tests`."""
    return path.removeprefix("fedbucket/").partition("/")[0].removesuffix(".py")


def graph(lazy: bool = False, typing: bool = False) -> dict[str, set[str]]:
    """Return the production modules that each production module imports.

    `lazy` includes the imports in functions, and `typing` those for type checkers.
    """
    modules = {module_of(path) for path in production()}
    edges: dict[str, set[str]] = {module: set() for module in modules}
    for entry in imports():
        if entry.path.partition("/")[0] not in PACKAGES or (entry.typing and not typing):
            continue
        if entry.lazy and not lazy:
            continue
        target = entry.module
        if target not in modules:  # a name that a package's `__init__` defines
            target = target.rpartition(".")[0]
        importer = module_of(ROOT / entry.path)
        if target in modules and target != importer:
            edges[importer].add(target)
    return edges


def find_cycles(modules: dict[str, set[str]] | None = None) -> list[list[str]]:
    """Return a list with the first import cycle, or an empty list.

    It is not a cycle if a package's `__init__` imports submodules that import their siblings.
    """
    try:
        TopologicalSorter(modules or graph()).prepare()
    except CycleError as error:
        return [error.args[1]]  # the modules of the cycle
    return []
