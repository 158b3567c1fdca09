"""Keeps Python from loading anything from the folder of an approved task: source, bytecode, extensions or archives.

The module `tasks.imports` loads the task's reviewed modules from memory, where it keeps the bytes whose digest was
checked. Any file in the folder either was not reviewed, or may have changed since the review.
"""

import inspect
import os
import sys
from collections.abc import Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path
from types import ModuleType

from fedbucket.protocol.task_files import MAIN_MODULE

PREFIX = "fedbucket_task_"
"""The prefix of the names of all modules of a task."""

_PROGRAM_PATH = tuple(sys.path)  # before any task has run
_STANDARD_LIBRARY = Path(os.__file__).parent
_LIBRARIES = (
    _STANDARD_LIBRARY,
    *(Path(entry) for entry in _PROGRAM_PATH if Path(entry).name in ("site-packages", "dist-packages")),
)


def guard_folder(folder: Path) -> None:
    """Refuse imports from a task's folder for the rest of this process."""
    _GUARD.folders.add(folder.absolute())
    if _GUARD not in sys.meta_path:
        sys.meta_path.insert(sys.meta_path.index(PathFinder), _GUARD)


def locate(path: str | os.PathLike[str], folder: Path) -> str | None:
    """Return `path` relative to `folder`; None if it lies outside, both before and after resolving symbolic links."""
    for normalize in (os.path.abspath, os.path.realpath):
        inner = Path(normalize(path))
        outer = Path(normalize(folder))
        if inner.is_relative_to(outer):
            return inner.relative_to(outer).as_posix()
    return None


def is_guarded(path: str | os.PathLike[str]) -> bool:
    """Return whether a path lies in the folder of an approved task, and not among the installed libraries there."""
    if any(Path(path).is_relative_to(library) for library in _LIBRARIES):
        return False
    return any(locate(path, folder) is not None for folder in _GUARD.folders)


def make_import_error(path: str | os.PathLike[str]) -> ImportError:
    """Return the error for a file that the approved digest does not cover."""
    return ImportError(
        f"{path} lies in the task's folder, and is not imported from there: only the task's own code can import its "
        f"modules, and only .py files that the digest covers. To cover them all, name the folder with {MAIN_MODULE} as "
        "the task"
    )


class _FolderGuard(MetaPathFinder, Loader):
    """Runs before Python's search of `sys.path`, and intercepts imports that would come from a guarded folder."""

    def __init__(self) -> None:
        self.folders: set[Path] = set()

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Redirect an import from a guarded folder to the same module elsewhere, or make it fail.

        None leaves the import to Python's own search.
        """
        if fullname.partition(".")[0] == "fedbucket":  # a cloud function's package has fedbucket in the task's folder
            return None
        spec = PathFinder.find_spec(fullname, path)
        # A spec without an origin is a namespace package. It runs no code, and its modules are checked one by one.
        if spec is None or spec.origin is None or not is_guarded(spec.origin):
            return None
        # The user's own script may share the task's folder. It may import the modules beside it, but the task may not.
        if _belongs_to_program(fullname, spec.origin) and not _is_task_running():
            return None

        unguarded_entries = [entry for entry in path or sys.path if not is_guarded(entry)]
        elsewhere = PathFinder.find_spec(fullname, unguarded_entries)
        if elsewhere is not None and elsewhere.origin is not None and not is_guarded(elsewhere.origin):
            return elsewhere
        return ModuleSpec(fullname, self, origin=spec.origin)  # `exec_module` refuses it

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None, "find_spec made it"
        raise make_import_error(str(module.__spec__.origin))


def _belongs_to_program(name: str, origin: str) -> bool:
    """Return whether a module is on the `sys.path` from before any task ran, such as a file beside the script."""
    top_level, _, _ = name.partition(".")
    top_level_spec = PathFinder.find_spec(top_level, _PROGRAM_PATH)
    if top_level_spec is None:
        return False
    if top_level_spec.origin == origin:
        return True
    folders = top_level_spec.submodule_search_locations or ()
    return any(Path(origin).is_relative_to(folder) for folder in folders)


def _is_task_running() -> bool:
    """Return whether any frame of the call stack belongs to a task's module."""
    frame = inspect.currentframe()
    while frame is not None:
        module_name = str(frame.f_globals.get("__name__"))
        if module_name.startswith(PREFIX):
            return True
        frame = frame.f_back
    return False


_GUARD = _FolderGuard()
