"""Find the files of a task and compute their combined digest, without running any of them.

A task has one of two forms:

- a Python file, together with the modules in its folder that it imports;
- a folder with task.py, together with all other modules in that folder and its requirements.txt.

The digest of a single file is that file's SHA-256. The digest of several files is the SHA-256 of a manifest, which
lists each file's name and digest.
"""

import ast
import json
import os
import re
import sys
import warnings
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path

from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.file_names import is_system_file

MAIN_MODULE = "task.py"
REQUIREMENTS = "requirements.txt"

_RESERVED_MODULES = {"fedbucket", *sys.builtin_module_names}  # never looked for in a task's folder
_LINE_ENDING = re.compile(rb"\r?\n")
_DYNAMIC_IMPORTS = {"import_module", "__import__"}
# Python source cannot contain a NUL byte, so no single-file task can have the same digest as a manifest.
_MANIFEST_PREFIX = b"\0fedbucket task 1\n"


@dataclass(frozen=True)
class TaskFiles:
    """A task's files as they were read.

    Attributes:
        path: the path of the main module, which has the task's functions.
        code: the main module's content.
        others: the content of each other file, by its POSIX path from the main module's folder.
    """

    path: Path
    code: bytes
    others: Mapping[str, bytes] = field(default_factory=dict)

    @property
    def sha256(self) -> str:
        """The digest that identifies the task. The manifest calls the main module "", so that it can be renamed."""
        if not self.others:
            return sha256(self.code)
        digests = {"": sha256(self.code)}
        for name, content in self.others.items():
            digests[name] = sha256(content)
        manifest = json.dumps(digests, sort_keys=True, separators=(",", ":"))
        return sha256(_MANIFEST_PREFIX + manifest.encode())

    @property
    def by_name(self) -> dict[str, bytes]:
        """All files, the main module first."""
        return {self.path.name: self.code, **dict(sorted(self.others.items()))}

    def with_line_ending(self, ending: bytes) -> "TaskFiles":
        """Return the task with every line ending replaced by `ending`."""
        others = {name: _LINE_ENDING.sub(ending, content) for name, content in self.others.items()}
        return TaskFiles(self.path, _LINE_ENDING.sub(ending, self.code), others)


def main_module(task: Path) -> Path:
    """Return the file that has the functions of a task, which is a file or a folder."""
    return task / MAIN_MODULE if task.is_dir() else task


def is_task(path: Path) -> bool:
    """Return whether `path` is a Python file, or a folder with task.py."""
    main = main_module(path)
    return main.suffix == ".py" and main.is_file() and not is_system_file(main.name)


def read_task_files(task: Path) -> TaskFiles:
    """Return the files of a task; raises TaskError if `task` is neither a Python file nor a folder with task.py.

    Example:
        `read_task_files(Path("project")).sha256` is the digest that `fedbucket start --task project` prints.
    """
    if not is_task(task):
        raise TaskError(f"{task}: expected a task, which is a Python module NAME.py or a folder with {MAIN_MODULE}")
    main = main_module(task)
    folder = task if task.is_dir() else task.resolve().parent
    code = main.read_bytes()
    others = {}
    if task.is_dir():
        for name in _list_folder(folder):
            if name != MAIN_MODULE:
                others[name] = (folder / name).read_bytes()

    # Follow the imports from every module, and add the files that they reach.
    pending = [(main.name, code)]
    pending += [(name, content) for name, content in others.items() if name != REQUIREMENTS]
    while pending:
        importer, content = pending.pop()
        for module in _list_imports(importer, content):
            for name in _find_module(folder, module):
                is_collected = name in others or (folder / name).samefile(main)
                if not is_collected:
                    others[name] = (folder / name).read_bytes()
                    pending.append((name, others[name]))
    return TaskFiles(main, code, others)


def _list_folder(folder: Path) -> Iterator[str]:
    """Yield requirements.txt and the importable modules, skipping virtual environments and symlinked folders."""
    if (folder / REQUIREMENTS).is_file():
        yield REQUIREMENTS
    for root, subfolders, files in os.walk(folder):
        # Assigning in place keeps `os.walk` out of the other subfolders.
        subfolders[:] = [name for name in subfolders if _may_hold_task_code(Path(root, name))]
        for name in files:
            path = Path(root, name)
            if path.suffix == ".py" and path.stem.isidentifier() and path.is_file():
                yield path.relative_to(folder).as_posix()


def _may_hold_task_code(folder: Path) -> bool:
    """Return whether a folder has an importable name, can be entered, and is not a virtual environment."""
    if not folder.name.isidentifier() or not os.access(folder, os.X_OK):
        return False
    is_environment = any((folder / marker).exists() for marker in ("pyvenv.cfg", "conda-meta"))
    return not is_environment


def _find_module(folder: Path, module: str) -> Iterator[str]:
    """Yield the files in `folder` that importing `module` runs, including each parent package's `__init__.py`."""
    parts = module.split(".")
    is_reserved = parts[0] in _RESERVED_MODULES
    is_valid_name = all(part.isidentifier() for part in parts)
    if is_reserved or not is_valid_name:
        return
    for end in range(1, len(parts) + 1):
        stem = "/".join(parts[:end])
        if _exists_as_spelled(folder / stem / "__init__.py"):
            yield f"{stem}/__init__.py"
        elif _exists_as_spelled(folder / f"{stem}.py"):
            yield f"{stem}.py"


def _exists_as_spelled(file: Path) -> bool:
    """Return whether a file exists with exactly this spelling.

    On a case-insensitive file system, `from nets import Net` would otherwise add nets/net.py to the task.
    """
    if not file.is_file():
        return False
    return any(sibling.name == file.name for sibling in file.parent.iterdir())


@lru_cache(maxsize=256)
def _list_imports(name: str, code: bytes) -> tuple[str, ...]:
    """Return the absolute names of all modules that the file `name` may import, also inside functions."""
    try:
        with warnings.catch_warnings(action="ignore"):
            tree = ast.parse(code)
    except SyntaxError, ValueError, RecursionError:
        return ()  # the error is reported later, when the module is loaded
    package = name.split("/")[:-1]
    modules = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            modules += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            modules += _resolve_import_from(node, package)
        elif isinstance(node, ast.Call) and _is_dynamic_import(node) and isinstance(node.args[0], ast.Constant):
            modules.append(str(node.args[0].value))
    return tuple(modules)


def _resolve_import_from(node: ast.ImportFrom, package: list[str]) -> list[str]:
    """Return the absolute names of `a` and `a.b` for `from a import b`, because `b` may be a module too."""
    base = []
    if node.level:  # a relative import: each dot after the first goes up one package
        levels_up = node.level - 1
        depth = max(0, len(package) - levels_up)  # too many dots stop at the task's folder
        base = package[:depth]
    if node.module:
        base.append(node.module)
    submodules = [".".join([*base, alias.name]) for alias in node.names]
    return [".".join(base), *submodules]


def _is_dynamic_import(call: ast.Call) -> bool:
    if not call.args:
        return False
    if isinstance(call.func, ast.Attribute):
        return call.func.attr in _DYNAMIC_IMPORTS
    return isinstance(call.func, ast.Name) and call.func.id in _DYNAMIC_IMPORTS
