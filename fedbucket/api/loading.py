"""Load a model from a weight file and a task: a torch module, a table model, or a NumPy task's own model."""

import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from fedbucket.extras import require_extra
from fedbucket.learners.built_in import BUILT_IN
from fedbucket.learners.kind import TaskCode
from fedbucket.learners.kinds import kind_named, kind_of_task
from fedbucket.protocol.errors import SettingsError, TaskError
from fedbucket.protocol.model_file import read_model_file
from fedbucket.protocol.readings import read_model_reading
from fedbucket.protocol.settings import Table, validate
from fedbucket.protocol.settings.content import find_setting
from fedbucket.protocol.task_files import is_task, read_task_files
from fedbucket.protocol.weights import layout
from fedbucket.reports.runs.stored_settings import is_run_summary, read_stored_content

Source = str | Path | Mapping[str, Callable[..., Any]]
"""A task's Python file, or its functions by name. For the built-in task, its summary.json or federation.json."""


def load_model(
    weights: bytes, source: str, task: Source | Table, load_with_schema: Callable[[Path], Any] | None = None
) -> Any:
    """Return the model in the weight file `weights`. `source` names that file in error messages.

    A table model that was fitted from sums is loaded from the file alone. Any other model is built by `task`.

    Args:
        load_with_schema: returns the model of a custom task that cannot be built without its study's `TABLE`.
    """
    file = read_model_file(weights, source)  # None unless the file stores a table's schema
    # A personalised neural table model also stores a schema in its file, but it still needs its task.
    if file is not None and file.table.uses_sums:
        reading = read_model_reading(layout.layout_of(weights).metadata, source)
        return replace(kind_named(file.table.model).load(file, source), reading_version=reading)
    code, table = _resolve_task(task)
    kind = kind_of_task(code)
    if kind.needs_torch:
        require_extra("client")
    try:
        return kind.load_with_task(weights, code, table)
    except TaskError:
        if load_with_schema is None or table is not None or not isinstance(code, Path) or not _reads_schema(code):
            raise
    return load_with_schema(code)


def _reads_schema(task: Path) -> bool:
    return is_task(task) and re.search(rb"\bTABLE\b", read_task_files(task).code) is not None


def _resolve_task(source: Source | Table) -> tuple[TaskCode, Table | None]:
    """Return the task's code, and the schema if it is the built-in task."""
    if isinstance(source, Mapping):
        return source, None
    if isinstance(source, Table):
        return BUILT_IN["table"], source
    if callable(source):
        raise SettingsError("task", ['expected a file, or functions by name, such as {"model": build_model}'])
    path = Path(source)
    if path.suffix not in (".json", ".toml"):
        return path, None
    content = read_stored_content(path)
    settings = content["settings"] if is_run_summary(content) else content
    section = find_setting(settings, "table")
    if section is None:
        raise SettingsError(str(path), ["settings.table: is missing: name the Python file of the run's own task"])
    return BUILT_IN["table"], validate(Table, section, str(path))
