"""The files of a task and their one digest, found without running any of them.

A task is a Python file with the modules beside it that it imports, or a folder with task.py, all its other modules and
its requirements.txt. The digest of a single file is that file's SHA-256.
"""

import ast
import json
import os
import sys
import warnings
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path

from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import TaskError

MAIN_MODULE = "task.py"
REQUIREMENTS = "requirements.txt"

_NEVER_OWN = {"fedbucket", *sys.builtin_module_names}
_DYNAMIC_IMPORTS = {"import_module", "__import__"}
_MANIFEST = b"\0fedbucket task 1\n"  # Python rejects a NUL byte, so no task of one file has a manifest's digest


@dataclass(frozen=True)
class TaskFiles:
    """A task's files as they were read.

    Attributes:
        path: of the main module, which has the task's functions.
        code: the main module's content.
        others: the content of each other file, by its POSIX path from the main module's folder.
    """

    path: Path
    code: bytes
    others: Mapping[str, bytes] = field(default_factory=dict)

    @property
    def sha256(self) -> str:
        """The digest by which a study names the task. The name of the main module is not part of it."""
        if not self.others:
            return sha256(self.code)
        digests = {"": sha256(self.code)} | {name: sha256(content) for name, content in self.others.items()}
        return sha256(_MANIFEST + json.dumps(digests, sort_keys=True, separators=(",", ":")).encode())

    @property
    def by_name(self) -> dict[str, bytes]:
        """All files, the main module first."""
        return {self.path.name: self.code, **dict(sorted(self.others.items()))}


def main_module(task: Path) -> Path:
    """Return the file that has the functions of a task, which is a file or a folder."""
    return task / MAIN_MODULE if task.is_dir() else task


def is_task(path: Path) -> bool:
    """Return whether `path` is a Python file, or a folder with task.py."""
    main = main_module(path)
    return main.suffix == ".py" and main.is_file()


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
        others = {name: (folder / name).read_bytes() for name in _list_folder(folder) if name != MAIN_MODULE}
    unread = [(main.name, code), *((name, content) for name, content in others.items() if name != REQUIREMENTS)]
    while unread:
        for module in _list_imports(*unread.pop()):
            for name in _find_module(folder, module):
                if name not in others and not (folder / name).samefile(main):
                    others[name] = (folder / name).read_bytes()
                    unread.append((name, others[name]))
    return TaskFiles(main, code, others)


def _list_folder(folder: Path) -> Iterator[str]:
    """Yield requirements.txt and all modules that could be imported, except those of virtual environments."""
    if (folder / REQUIREMENTS).is_file():
        yield REQUIREMENTS
    for place, folders, files in os.walk(folder):
        here = Path(place)
        folders[:] = [name for name in folders if name.isidentifier() and not _is_environment(here / name)]
        modules = (here / name for name in files if name.endswith(".py") and name[:-3].isidentifier())
        yield from (path.relative_to(folder).as_posix() for path in modules if path.is_file())


def _is_environment(folder: Path) -> bool:
    """Return whether a folder is a virtual environment, or cannot be entered."""
    return not os.access(folder, os.X_OK) or any((folder / mark).exists() for mark in ("pyvenv.cfg", "conda-meta"))


def _find_module(folder: Path, module: str) -> Iterator[str]:
    """Yield the files in `folder` that importing `module` runs, those of its packages included."""
    parts = module.split(".")
    if parts[0] in _NEVER_OWN or not all(part.isidentifier() for part in parts):
        return
    for end in range(1, len(parts) + 1):
        stem = "/".join(parts[:end])
        names = [name for name in (f"{stem}/__init__.py", f"{stem}.py") if _exists_as_spelled(folder / name)]
        yield from names[:1]


def _exists_as_spelled(file: Path) -> bool:
    """Return whether a file exists. `from nets import Net` must not find nets/net.py where case is ignored."""
    return file.is_file() and any(each.name == file.name for each in file.parent.iterdir())


@lru_cache(maxsize=256)
def _list_imports(name: str, code: bytes) -> tuple[str, ...]:
    """Return the absolute names of all that the file `name` may import, wherever in it the import stands."""
    try:
        with warnings.catch_warnings(action="ignore"):
            tree = ast.parse(code)
    except (SyntaxError, ValueError, RecursionError):
        return ()  # loading it reports the error
    package = name.split("/")[:-1]
    modules = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            modules += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            if node.level:
                above = package[: max(0, len(package) + 1 - node.level)]
            else:
                above = []
            base = [*above, *filter(None, [node.module])]
            modules += [".".join(base), *(".".join([*base, alias.name]) for alias in node.names)]
        elif isinstance(node, ast.Call):
            called = getattr(node.func, "attr", getattr(node.func, "id", None))
            if called in _DYNAMIC_IMPORTS:
                modules += [str(first.value) for first in node.args[:1] if isinstance(first, ast.Constant)]
    return tuple(modules)
