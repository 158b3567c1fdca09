"""Helpers for all kinds of task: read and run a user's module, derive seeds, and check the task's metrics."""

import hashlib
import importlib.util
import logging
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, redirect_stdout
from dataclasses import dataclass
from math import isnan
from pathlib import Path
from types import ModuleType
from typing import Protocol

from fedbucket.networks.tasks.import_guard import guard_folder
from fedbucket.networks.tasks.imports import PREFIX, create_main_module
from fedbucket.protocol.documents import sha256
from fedbucket.protocol.errors import FedbucketError, TaskError
from fedbucket.protocol.records import LARGEST_METRIC, MAX_METRIC_NAME, MAX_METRICS, Metrics
from fedbucket.protocol.settings import FederationSettings, StopSettings, Table
from fedbucket.protocol.task_files import MAIN_MODULE, TaskFiles, is_task, read_task_files
from fedbucket.protocol.visible import escape_invisible

log = logging.getLogger(__name__)

# The integer that replaces a missing or fractional label or code. It stays invalid if the model adds an offset.
INVALID_CODE = -(2**31)


class HasPath(Protocol):
    """A task of any kind."""

    @property
    def path(self) -> Path:
        """The path of the task's code, for error messages."""


@dataclass(frozen=True)
class TaskSource(TaskFiles):
    """A task's code as it was read. Exactly these bytes run: neither the files nor cached bytecode are read again.

    Attributes:
        is_approved: whether a study pins the code's digest. If so, no other file in its folder can be imported.
    """

    is_approved: bool = False

    def create_module(self, table: Table | None) -> ModuleType:
        """Return the task's empty main module, with the agreed [table] as its `TABLE`."""
        if self.is_approved:
            guard_folder(self.path.parent)
            guard_folder(self.path.resolve().parent)  # the task may be a symbolic link
        if self.others or self.is_approved:  # `others` holds the task's files other than its main module
            return create_main_module(self, {"TABLE": table})
        # Any other task is a single file, and becomes an ordinary module. `PREFIX` marks the modules of all tasks.
        name = f"{PREFIX}{self.path.stem}"
        spec = importlib.util.spec_from_file_location(name, self.path)
        assert spec is not None, "it is a .py file"
        module = importlib.util.module_from_spec(spec)
        sys.modules[name] = module
        module.__dict__["TABLE"] = table
        return module

    def run(self, module: ModuleType) -> None:
        """Run the code in its module."""
        exec(compile(self.code, str(self.path), "exec", dont_inherit=True), module.__dict__)


def read_task(path: Path, expected: str, approved_sha256: str | None) -> TaskSource:
    """Return a task's code. Every load of a task comes through here.

    Args:
        expected: the functions that the task must define, as text for the error message.
        approved_sha256: the digest that the code must have; None outside a consortium's study.

    Raises:
        TaskError: `path` is not a Python file or a task's folder, or its code is not the approved code.
    """
    if not is_task(path):
        raise TaskError(f"{path}: expected a Python file with {expected}, or a folder whose {MAIN_MODULE} has them")
    files = read_task_files(path)
    if approved_sha256 == sha256(files.code):  # only the main file was approved, so leave out the other modules
        return TaskSource(files.path, files.code, is_approved=True)
    if approved_sha256 not in (None, files.sha256):
        file_names = escape_invisible(", ".join(files.by_name))
        raise TaskError(
            f"{path}: has the SHA-256 {files.sha256} ({file_names}), but the study names "
            f"{approved_sha256}, so it was not run. Put the approved task back into tasks/, under any name"
        )
    return TaskSource(files.path, files.code, files.others, is_approved=approved_sha256 is not None)


def approved_digest(settings: FederationSettings) -> str | None:
    """Return the digest of the task that a study names; None if the settings name none."""
    if settings.study:  # a consortium's study
        return settings.study.task_sha256
    return None


def derive_seed(*parts: str | int) -> int:
    """Return a seed of 63 bits that depends on all of `parts`, and on nothing else."""
    text = "/".join(map(str, parts))
    digest = hashlib.sha256(text.encode()).digest()
    return int.from_bytes(digest[:8], "big") >> 1  # drop one of the 64 bits, to fit a signed 64-bit integer


@contextmanager
def blame_task(path: Path, call: str) -> Iterator[None]:
    """Turn an error of the code in `path` into a TaskError that names its line. A FedbucketError passes unchanged.

    The task's printed output goes to standard error, so that it cannot corrupt a command's JSON output.
    """
    try:
        with redirect_stdout(sys.stderr):
            yield
    except FedbucketError:
        raise  # it is already a TaskError, or not the task's fault
    except (Exception, SystemExit) as error:  # a task that calls exit() would end the process silently
        location = _locate_error(error, path)
        advice = _advise_on_missing_module(error, path)
        if str(INVALID_CODE) in str(error):
            advice += f"\n{INVALID_CODE} stands for a missing or invalid label or code. Correct or drop those examples"
        raise TaskError(f"{path}: {call} raised {type(error).__name__}: {error}{location}{advice}") from error


def drop_undefined_metrics(metrics: Metrics, client: str) -> Metrics:
    """Return the metrics without those that are NaN, such as an AUC of rows with one class, and log which."""
    undefined = sorted(name for name, value in metrics.items() if isnan(value))
    if undefined:
        log.warning(
            "%s: these metrics are not shared, because they are undefined on its validation rows: %s",
            client,
            escape_invisible(", ".join(undefined)),
        )
    return {name: value for name, value in metrics.items() if name not in undefined}


def excuse_failed_metrics(error: TaskError, settings: FederationSettings) -> str:
    """Return the warning with which a private round continues without metrics, or raise `error`.

    The user's code may have failed on one held-out example, which must not stop the site's training.
    """
    is_from_user_code = error.__cause__ is not None
    if not settings.uses_dp or not is_from_user_code:
        raise error
    return f"the update is sent without metrics, because the held-out examples could not be measured: {error}"


def require_usable_metrics(task: HasPath, metrics: Metrics, stop: StopSettings, call: str = "metrics()") -> None:
    """Raise TaskError if the metrics are unusable, so that a client fails before its budget is charged.

    Metrics are unusable if the parent would reject them, or if they lack the metric that early stopping needs.
    """
    if metrics and stop.patience is not None and stop.metric not in metrics:
        raise TaskError(
            f"{task.path}: {call} gave {sorted(metrics)}; expected {stop.metric!r} among them, which early "
            "stopping uses (stop.metric)"
        )
    invalid = {
        name: value for name, value in metrics.items() if abs(value) >= LARGEST_METRIC or len(name) > MAX_METRIC_NAME
    }
    if invalid or len(metrics) > MAX_METRICS:
        if invalid:
            received = str(invalid)
        else:  # there are only too many
            received = str(len(metrics))
        raise TaskError(
            f"{task.path}: {call} gave {received}, expected numbers below {LARGEST_METRIC:g} in "
            f"magnitude, at most {MAX_METRICS}, with names of at most {MAX_METRIC_NAME} characters. These limits apply "
            "because metrics are sent to the coordinator"
        )


def _locate_error(error: BaseException, path: Path) -> str:
    """Return a suffix such as " (line 12)" for the last line of the task's code in the traceback; "" if none."""
    location = ""
    for frame, line in traceback.walk_tb(error.__traceback__):
        file = Path(frame.f_code.co_filename)
        if file == path:
            location = f" (line {line})"
        elif str(frame.f_globals.get("__name__")).startswith(PREFIX):  # another of the task's modules
            location = f" ({file.name}, line {line})"
    return location


def _advise_on_missing_module(error: BaseException, path: Path) -> str:
    """Return advice if the missing module is in the task's folder, but is not one of the task's files."""
    if not isinstance(error, ModuleNotFoundError):
        return ""
    full_name = error.name or ""
    if full_name.startswith(PREFIX):  # drop the task's own package: "fedbucket_task_….helper" becomes "helper"
        _, _, full_name = full_name.partition(".")
    name, _, _ = full_name.partition(".")
    if not name:
        return ""
    is_beside_task = (path.parent / f"{name}.py").exists() or (path.parent / name).exists()
    if not is_beside_task:
        return ""
    return (
        f"; if {name} is part of the task, name the folder with {MAIN_MODULE} as the task, which covers all its modules"
    )
