"""Imports a task's own modules from the bytes that its digest covers.

They live in a package of their own, and only the task's code finds them under their plain names. So two tasks in one
process can each have a `utils`, no library sees it, and no file on the Python path can take its place. That also
holds for a subfolder that the task puts on `sys.path`, and for a module that it loads by its path.
"""

import builtins
import importlib.machinery
import importlib.util
import sys
from collections.abc import Mapping, Sequence
from functools import partial
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import module_from_spec
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any

from fedbucket.learners.tasks.import_guard import PREFIX, is_guarded, locate, refuse_import
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.task_files import MAIN_MODULE, TaskFiles

__all__ = ["PREFIX", "create_main_module"]


def create_main_module(files: TaskFiles, preset: Mapping[str, Any]) -> ModuleType:
    """Return the empty main module of a task. Its other modules will be run again when imported.

    Args:
        preset: globals that each module has before its code runs.
    """
    importer = _TaskImporter(files, preset)
    earlier = [each for each in sys.meta_path if isinstance(each, _TaskImporter) and each.package == importer.package]
    sys.meta_path[:] = [importer, *(each for each in sys.meta_path if each not in earlier)]
    for name in [name for name in sys.modules if name.partition(".")[0] == importer.package]:
        del sys.modules[name]
    package = importlib.import_module(importer.package)
    spec = ModuleSpec(f"{importer.package}.{importer.main}", importer, origin=str(files.path))
    spec.has_location = True
    module = sys.modules[spec.name] = module_from_spec(spec)
    setattr(package, importer.main, module)
    module.__dict__.update(importer.globals)
    return module


class _TaskImporter(MetaPathFinder, Loader):
    """Finds and runs the modules of one task."""

    def __init__(self, files: TaskFiles, preset: Mapping[str, Any]) -> None:
        self._folder = files.path.resolve().parent
        self.package = PREFIX + sha256(f"{files.sha256} {self._folder}".encode(errors="replace"))[:16]
        self.main = files.path.stem.replace(".", "_")
        self._sources = {name: code for name, code in files.others.items() if name.endswith(".py")}
        self._names = {self.main} | {name.partition("/")[0].removesuffix(".py") for name in self._sources}
        util = _view_of(importlib.util, spec_from_file_location=self._find_spec_by_path)
        machinery = _view_of(importlib.machinery, SourceFileLoader=self._open_loader)
        top = _view_of(importlib, import_module=self._import_module, util=util, machinery=machinery)
        self._views = {view.__name__: view for view in (top, util, machinery)}
        self.globals = {**preset, "__builtins__": vars(builtins) | {"__import__": self._import}}

    def find_spec(self, fullname: str, path: Any = None, target: Any = None) -> ModuleSpec | None:
        package, _, name = fullname.partition(".")
        if package != self.package:
            return None
        file = self._find_file(name)
        if file is not None:
            is_package = file.endswith("/__init__.py")
            origin = str(self._folder / file)
            spec = ModuleSpec(fullname, self, origin=origin, loader_state=file, is_package=is_package)
            spec.has_location = True
            return spec
        if not name or self._has_folder(name):
            return ModuleSpec(fullname, self, is_package=True)
        return None

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None, "find_spec made it"
        file = module.__spec__.loader_state
        if file is not None:
            module.__dict__.update(self.globals)
            exec(self._compile(file), module.__dict__)

    def _compile(self, file: str) -> CodeType:
        return compile(self._sources[file], str(self._folder / file), "exec", dont_inherit=True)

    def _open_loader(self, fullname: str, path: str) -> SourceFileLoader:
        """Return the loader of a source file, which runs the checked bytes if the file is one of the task's."""
        file = locate(path, self._folder)
        if file is not None and file in self._sources:
            return _CheckedLoader(fullname, path, self._compile(file), self.globals)
        if is_guarded(path):
            raise refuse_import(path)
        return SourceFileLoader(fullname, path)

    def _find_spec_by_path(self, name: str, location: Any = None, **options: Any) -> ModuleSpec | None:
        if location is not None and (locate(location, self._folder) in self._sources or is_guarded(location)):
            options["loader"] = self._open_loader(name, str(location))
        return importlib.util.spec_from_file_location(name, location, **options)

    def _find_file(self, name: str) -> str | None:
        stem = name.replace(".", "/")
        return next((file for file in (f"{stem}/__init__.py", f"{stem}.py") if file in self._sources), None)

    def _has_folder(self, name: str) -> bool:
        return any(file.startswith(name.replace(".", "/") + "/") for file in self._sources)

    def _is_own(self, name: str) -> bool:
        """Return whether an absolute import is of the task. As in Python, a library precedes a plain folder."""
        top = name.partition(".")[0]
        if top not in self._names or top == "fedbucket" or top in sys.builtin_module_names:
            return False
        if self._find_file(top) is not None or (top == self.main and f"{top}.py" == MAIN_MODULE):
            return True
        return not _is_installed(top, unless_in=self._folder)

    def _find_package(self, name: str) -> str | None:
        """Return the private package that has the top level of an absolute import; None if it is not of the task."""
        if self._is_own(name):
            return self.package
        top = name.partition(".")[0]
        if top == "fedbucket" or not any(f"/{top}/" in file or file.endswith(f"/{top}.py") for file in self._sources):
            return None
        for index, entry in enumerate(sys.path):
            folder = locate(entry, self._folder)
            if folder is None:
                continue
            module = f"{folder}/{top}".replace("/", ".")
            has_file = self._find_file(module) is not None
            rivals = sys.path[:index] if has_file else sys.path  # a library precedes a plain folder
            if (has_file or self._has_folder(module)) and not self._is_library(top, rivals):
                return f"{self.package}.{folder.replace('/', '.')}"
        return None

    def _is_library(self, name: str, entries: Sequence[str]) -> bool:
        """Return whether a top-level module is built in, or is found outside the tasks' folders."""
        outside = [entry for entry in entries if not is_guarded(entry) and locate(entry, self._folder) is None]
        spec = PathFinder.find_spec(name, outside)
        return name in sys.builtin_module_names or (spec is not None and spec.origin is not None)

    def _import(
        self,
        name: str,
        globals: Any = None,  # noqa: A002 - the names of __import__
        locals: Any = None,  # noqa: A002
        fromlist: Sequence[str] = (),
        level: int = 0,
    ) -> ModuleType:
        package = None if level else self._find_package(name)
        if package is None:
            module = builtins.__import__(name, globals, locals, fromlist, level)
            return self._views.get(getattr(module, "__name__", ""), module)
        module = builtins.__import__(f"{package}.{name}", globals, locals, fromlist)
        if fromlist:
            return module
        return sys.modules[f"{package}.{name.partition('.')[0]}"]

    def _import_module(self, name: str, package: str | None = None) -> ModuleType:
        module = importlib.import_module(self._qualify(name), package and self._qualify(package))
        return self._views.get(name, module)

    def _qualify(self, name: str) -> str:
        package = self._find_package(name)
        return f"{package}.{name}" if package else name


class _CheckedLoader(SourceFileLoader):
    """Runs code that was compiled from checked bytes, and reads neither its file nor cached bytecode."""

    def __init__(self, fullname: str, path: str, code: CodeType, preset: Mapping[str, Any]) -> None:
        super().__init__(fullname, path)
        self._code = code
        self._preset = preset

    def get_code(self, fullname: str) -> CodeType:
        return self._code

    def exec_module(self, module: ModuleType) -> None:
        module.__dict__.update(self._preset)
        super().exec_module(module)


def _view_of(module: ModuleType, **replaced: Any) -> ModuleType:
    """Return a library's module as a task sees it."""
    view = ModuleType(module.__name__)
    view.__dict__.update(vars(module), __getattr__=partial(getattr, module), **replaced)
    return view


def _is_installed(name: str, unless_in: Path) -> bool:
    """Return whether a top-level module or regular package of this name is found outside a folder."""
    try:
        spec = importlib.util.find_spec(name)
    except ValueError:  # it is imported, and has no spec
        return True
    return spec is not None and spec.origin is not None and Path(spec.origin).resolve().parent != unless_in
