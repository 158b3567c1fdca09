"""Lets processes that a task spawns, such as the workers of a DataLoader, import the task's modules.

A spawned process finds modules only through `sys.path`, of which it gets a copy. While a task's code runs, `sys.path`
therefore has an entry for the task. In the copy, that entry is a private folder with one generated module, which is
named like the task's top-level module and contains the code that was already loaded. The task's own files are not read
again.
"""

import multiprocessing
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cached_property
from pathlib import Path
from types import ModuleType
from typing import NamedTuple, Self
from uuid import uuid4

from fedbucket.networks.tasks.code import TaskSource
from fedbucket.protocol.settings import Table
from fedbucket.scratch import Lease, scratch_root


class _PathEntry(str):
    """An entry of `sys.path` that becomes the folder with a task's generated module when it is sent to a child.

    A task's code is called for each example, and few tasks start a process, so the folder is only written on demand.
    It lasts as long as the task, because a worker can outlive the call that has started it.
    """

    _package: str
    _source: TaskSource
    _table: Table | None
    _preload: str | None

    def __new__(cls, package: str, source: TaskSource, table: Table | None, preload: str | None) -> Self:
        entry = super().__new__(cls, Path(__file__).with_name(package))  # in this process, no such folder exists
        entry._package = package
        entry._source = source
        entry._table = table
        entry._preload = preload
        return entry

    def __reduce__(self) -> tuple[type[str], tuple[str]]:
        if self._preload and sys.platform == "linux":  # the first child starts the fork server after this
            multiprocessing.set_forkserver_preload(["__main__", self._preload])
        return str, (str(self._folder.path),)

    @cached_property
    def _folder(self) -> Lease:
        source = self._source  # `source.others` holds the task's files other than its main module
        table_bytes = self._table.to_bytes() if self._table else None
        arguments = (str(source.path.absolute()), source.code, dict(source.others), source.is_approved, table_bytes)
        # `!a` writes the arguments as a Python literal in ASCII.
        code = f"from {__name__} import import_task\nimport_task(*{arguments!a})\n"
        folder = Lease(scratch_root(), f"task-{uuid4().hex}")
        (folder.path / f"{self._package}.py").write_text(code, encoding="ascii")
        return folder


class ImportedTask(NamedTuple):
    """The modules that a task has created, by name, and the entry of `sys.path` by which a child imports them."""

    modules: dict[str, ModuleType]
    path_entry: str


def record_import(
    source: TaskSource, table: Table | None, main: ModuleType, preload: str | None = None
) -> ImportedTask:
    """Record the code and the modules of a task that has just been imported, for its child processes.

    Args:
        preload: a module that the fork server imports once for all children.
    """
    package, _, _ = main.__name__.partition(".")
    modules = {}
    for name, module in sys.modules.copy().items():
        top_level, _, _ = name.partition(".")
        if top_level == package:
            modules[name] = module
    return ImportedTask(modules, _PathEntry(package, source, table, preload))


@contextmanager
def share_with_children(task: ImportedTask | None) -> Iterator[None]:
    """Let processes that start within the `with` block import a task. Pass None if it was not loaded from a file."""
    if task is None:
        yield
        return
    # A class is sent to a child by its qualified name, so that name must resolve to this task's module. Restore the
    # modules, in case a later load of the task has replaced them.
    sys.modules.update(task.modules)
    sys.path.append(task.path_entry)  # once per block, because blocks can nest, and overlap in threads
    try:
        yield
    finally:
        with suppress(ValueError):  # the task may have replaced the path
            sys.path.remove(task.path_entry)


def import_task(path: str, code: bytes, others: dict[str, bytes], is_approved: bool, table: bytes | None) -> None:
    """Import a task in a child process. In `sys.modules`, the task replaces the generated module that calls this."""
    sys.stdout = sys.stderr  # as in `blame_task`, so that a worker cannot corrupt a command's JSON output
    source = TaskSource(Path(path), code, others, is_approved)
    schema = None if table is None else Table.from_bytes(table, path)
    source.run(source.create_module(schema))
