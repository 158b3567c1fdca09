"""Imports a task's own modules from its *checked bytes*: the code in memory from which its digest was computed.

The modules are imported into a private package, and only the task's code finds them under their plain names. So two
tasks in one process can each have a module `utils`, no library imports either module by accident, and no file on the
Python path can replace them. The same holds for a subfolder that the task puts on `sys.path`, and for a module that
the task loads by its path.

A path is *guarded* if it lies in the folder of an approved task. Code there may run only from checked bytes.
`locate(path, folder)` returns the path relative to the folder, or None if it lies outside.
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

from fedbucket.networks.tasks.import_guard import PREFIX, is_guarded, locate, make_import_error
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.task_files import MAIN_MODULE, TaskFiles

__all__ = ["PREFIX", "create_main_module"]


def create_main_module(files: TaskFiles, preset: Mapping[str, Any]) -> ModuleType:
    """Return a task's empty main module, in which the caller runs its code. An earlier load's modules are discarded.

    Args:
        preset: globals that each module has before its code runs.
    """
    importer = _TaskImporter(files, preset)
    _forget_package(importer.package)
    sys.meta_path.insert(0, importer)

    package = importlib.import_module(importer.package)
    spec = ModuleSpec(f"{importer.package}.{importer.main}", importer, origin=str(files.path))
    spec.has_location = True
    module = module_from_spec(spec)
    sys.modules[spec.name] = module
    setattr(package, importer.main, module)
    module.__dict__.update(importer.globals)
    return module


def _forget_package(package: str) -> None:
    """Remove the importer and the modules of an earlier load of the same task."""

    def is_outdated(finder: object) -> bool:
        return isinstance(finder, _TaskImporter) and finder.package == package

    sys.meta_path[:] = [finder for finder in sys.meta_path if not is_outdated(finder)]
    for name in list(sys.modules):
        if _top_level(name) == package:
            del sys.modules[name]


def _top_level(module_name: str) -> str:
    return module_name.partition(".")[0]


class _TaskImporter(MetaPathFinder, Loader):
    """Finds and runs the modules of one task."""

    def __init__(self, files: TaskFiles, preset: Mapping[str, Any]) -> None:
        self._folder = files.path.resolve().parent
        identity = f"{files.sha256} {self._folder}".encode(errors="replace")
        self.package = PREFIX + sha256(identity)[:16]
        self.main = files.path.stem.replace(".", "_")
        # `others` holds the content of each file other than the main module, by its relative path.
        self._sources = {name: code for name, code in files.others.items() if name.endswith(".py")}
        # "utils.py" gives the name "utils", and "models/net.py" gives "models".
        self._top_level_names = {self.main} | {name.partition("/")[0].removesuffix(".py") for name in self._sources}

        # The task sees copies of importlib and of __import__ that load its own modules from the checked bytes.
        util = _copy_module(importlib.util, spec_from_file_location=self._find_spec_by_path)
        machinery = _copy_module(importlib.machinery, SourceFileLoader=self._open_loader)
        importlib_copy = _copy_module(importlib, import_module=self._import_module, util=util, machinery=machinery)
        self._importlib_copies = {copy.__name__: copy for copy in (importlib_copy, util, machinery)}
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
        if not name or self._has_folder(name):  # the private package itself, or a folder without __init__.py
            return ModuleSpec(fullname, self, is_package=True)
        return None

    def exec_module(self, module: ModuleType) -> None:
        assert module.__spec__ is not None, "find_spec made it"
        file = module.__spec__.loader_state  # set by `find_spec`; None for a package that has no code to run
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
        if is_guarded(path):  # in an approved task's folder, but not among this task's checked modules
            raise make_import_error(path)
        return SourceFileLoader(fullname, path)

    def _find_spec_by_path(self, name: str, location: Any = None, **options: Any) -> ModuleSpec | None:
        """Replace `spec_from_file_location`. A file in a task's folder runs from its checked bytes, or is refused."""
        if location is not None:
            is_task_file = locate(location, self._folder) in self._sources
            if is_task_file or is_guarded(location):
                options["loader"] = self._open_loader(name, str(location))
        return importlib.util.spec_from_file_location(name, location, **options)

    def _find_file(self, name: str) -> str | None:
        stem = name.replace(".", "/")
        for file in (f"{stem}/__init__.py", f"{stem}.py"):
            if file in self._sources:
                return file
        return None

    def _has_folder(self, name: str) -> bool:
        prefix = name.replace(".", "/") + "/"
        return any(file.startswith(prefix) for file in self._sources)

    def _is_task_module(self, name: str) -> bool:
        """Return whether an absolute import names a module of the task.

        As in Python, an installed library takes precedence over a folder without `__init__.py`.
        """
        top = _top_level(name)
        if top not in self._top_level_names or top == "fedbucket" or top in sys.builtin_module_names:
            return False
        # The main module takes precedence over a library only if it is called task.py. For example, in a task called
        # timm.py, `import timm` means the installed library.
        is_main_module = top == self.main and f"{top}.py" == MAIN_MODULE
        if is_main_module or self._find_file(top) is not None:
            return True
        return not _is_installed(top, unless_in=self._folder)

    def _find_package(self, name: str) -> str | None:
        """Return the private package in which to resolve an absolute import; None if the module is not the task's."""
        if self._is_task_module(name):
            return self.package
        top = _top_level(name)
        is_nested_package = any(f"/{top}/" in file for file in self._sources)
        is_nested_module = any(file.endswith(f"/{top}.py") for file in self._sources)
        is_in_subfolder = is_nested_package or is_nested_module
        if top == "fedbucket" or not is_in_subfolder:
            return None

        # The task may have put one of its subfolders on sys.path.
        for index, entry in enumerate(sys.path):
            folder = locate(entry, self._folder)
            if folder is None:
                continue
            module = f"{folder}/{top}".replace("/", ".")
            has_file = self._find_file(module) is not None
            # As in Python, only an earlier entry of sys.path takes precedence over a file. Any library takes
            # precedence over a folder without __init__.py.
            preferred_entries = sys.path[:index] if has_file else sys.path
            is_in_task = has_file or self._has_folder(module)
            if is_in_task and not self._is_library(top, preferred_entries):
                return f"{self.package}.{folder.replace('/', '.')}"
        return None

    def _is_library(self, name: str, entries: Sequence[str]) -> bool:
        """Return whether a top-level module is built in, or is found outside the tasks' folders."""
        unguarded = (entry for entry in entries if not is_guarded(entry))
        outside = [entry for entry in unguarded if locate(entry, self._folder) is None]
        spec = PathFinder.find_spec(name, outside)
        is_found = spec is not None and spec.origin is not None  # a plain folder has no origin
        return name in sys.builtin_module_names or is_found

    def _import(
        self,
        name: str,
        globals: Any = None,  # noqa: A002 - the parameter names of __import__
        locals: Any = None,  # noqa: A002
        fromlist: Sequence[str] = (),
        level: int = 0,
    ) -> ModuleType:
        """Replace `__import__` in the task's code, so that the task's modules come from its private package."""
        is_relative = level != 0
        package = None if is_relative else self._find_package(name)
        if package is None:
            module = builtins.__import__(name, globals, locals, fromlist, level)
            # If the module is part of importlib, return the task's copy of it, where there is one.
            return self._importlib_copies.get(getattr(module, "__name__", ""), module)
        module = builtins.__import__(f"{package}.{name}", globals, locals, fromlist)
        if fromlist:
            return module
        return sys.modules[f"{package}.{_top_level(name)}"]  # `import a.b` binds `a`

    def _import_module(self, name: str, package: str | None = None) -> ModuleType:
        anchor = self._qualify(package) if package else None
        module = importlib.import_module(self._qualify(name), anchor)
        return self._importlib_copies.get(name, module)

    def _qualify(self, name: str) -> str:
        """Prefix a module's name with its private package, if the module belongs to the task."""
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


def _copy_module(module: ModuleType, **replaced: Any) -> ModuleType:
    """Return a shallow copy of a library's module, with some attributes replaced."""
    copy = ModuleType(module.__name__)
    # `__getattr__` finds the attributes that the original gains later, such as newly imported submodules.
    copy.__dict__.update(vars(module), __getattr__=partial(getattr, module), **replaced)
    return copy


def _is_installed(name: str, unless_in: Path) -> bool:
    """Return whether a top-level module or regular package of this name is found outside the folder `unless_in`."""
    try:
        spec = importlib.util.find_spec(name)
    except ValueError:  # the module is already imported, and has no spec
        return True
    if spec is None or spec.origin is None:
        return False
    folder = Path(spec.origin).resolve().parent
    return folder != unless_in
