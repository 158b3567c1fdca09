"""Lets processes that a task spawns, such as the workers of a DataLoader, import the task's modules.

A spawned process finds modules only through `sys.path`. While the task trains, `sys.path` therefore includes a private
folder with one generated module, which is named like the task's top-level module and contains the code that was
already loaded. The task's own files are not read again.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import ModuleType
from typing import NamedTuple

from fedbucket.files import private_scratch
from fedbucket.networks.tasks.code import TaskSource
from fedbucket.protocol.settings import Table


class ImportedTask(NamedTuple):
    """A task's code and the modules that it has created, by name; all lie under the top-level name `package`."""

    source: TaskSource
    table: Table | None
    package: str
    modules: dict[str, ModuleType]


def record_import(source: TaskSource, table: Table | None, main: ModuleType) -> ImportedTask:
    """Record the code and the modules of a task that has just been imported, for its child processes."""
    package, _, _ = main.__name__.partition(".")
    modules = {}
    for name, module in sys.modules.copy().items():
        top_level, _, _ = name.partition(".")
        if top_level == package:
            modules[name] = module
    return ImportedTask(source, table, package, modules)


@contextmanager
def share_with_children(task: ImportedTask | None) -> Iterator[None]:
    """Let processes that start within the `with` block import a task. Pass None if it was not loaded from a file."""
    if task is None:
        yield
        return
    # A class is sent to a child by its qualified name, so that name must resolve to this task's module. Restore the
    # modules, in case a later load of the task has replaced them.
    sys.modules.update(task.modules)
    source = task.source  # `source.others` holds the task's files other than its main module
    table_bytes = task.table.to_bytes() if task.table else None
    arguments = (str(source.path.absolute()), source.code, dict(source.others), source.is_approved, table_bytes)
    with private_scratch() as folder:
        # `!a` writes the arguments as a Python literal in ASCII.
        code = f"from {__name__} import import_task\nimport_task(*{arguments!a})\n"
        (folder / f"{task.package}.py").write_text(code, encoding="ascii")
        sys.path.append(str(folder))
        try:
            yield
        finally:
            sys.path[:] = [entry for entry in sys.path if entry != str(folder)]
            sys.path_importer_cache.pop(str(folder), None)


def import_task(path: str, code: bytes, others: dict[str, bytes], is_approved: bool, table: bytes | None) -> None:
    """Import a task in a child process. In `sys.modules`, the task replaces the generated module that calls this."""
    source = TaskSource(Path(path), code, others, is_approved)
    schema = None if table is None else Table.from_bytes(table, path)
    source.run(source.create_module(schema))
