"""The task modules that a member has installed. A study names its task by digest, and never delivers code."""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from pydantic import Field

from fedbucket.client.consortium.member import Member
from fedbucket.protocol import keys
from fedbucket.protocol.documents import Document, find, sha256
from fedbucket.protocol.errors import AlreadyExists, ConsentRefused, TaskError
from fedbucket.protocol.kinds import find_kind
from fedbucket.protocol.listing import list_keys
from fedbucket.protocol.settings import FederationSettings, Sha256
from fedbucket.protocol.settings.federation_fields import EXTERNAL
from fedbucket.protocol.stores import Store
from fedbucket.protocol.task_files import read_task_files

BUILT_IN_TASK = "table"


class Installed(Document):
    """`installed/N.json`: the tasks and libraries of a deployment, for approvers who cannot inspect it directly.

    Attributes:
        tasks: the path of each module, by its SHA-256.
        array_tasks: the digests of the NumPy tasks among them.
        lacks_encoders: whether the deployment has PyTorch, but not the libraries for pretrained encoders.
    """

    tasks: dict[Sha256, str]
    has_torch: bool
    array_tasks: tuple[Sha256, ...] = Field((), exclude_if=lambda digests: not digests)
    lacks_encoders: bool = Field(default=False, exclude_if=lambda lacks: not lacks)


def list_task_files(folder: Path) -> dict[str, str]:
    """Return the relative path of each task in `folder`/tasks, by its SHA-256.

    A task's files may lie in tasks/ itself or in a subfolder. Only these tasks may be run in a preflight, the trial
    run that precedes a person's approval.
    """
    tasks_folder = folder / "tasks"
    modules_in_subfolders = sorted(tasks_folder.glob("*/*.py"))
    children = sorted(tasks_folder.glob("*"))
    # If two candidates have the same digest, the path of the later one is kept.
    candidates = [tasks_folder, *modules_in_subfolders, *children]  # a whole folder can be one task
    return _list_tasks(folder, candidates)


def list_approvable_files(folder: Path) -> dict[str, str]:
    """Return the tasks of `list_task_files`, and also the tasks directly in `folder`.

    The package of a cloud function keeps its tasks directly in `folder`. Run such a task only if a person has approved
    its digest.
    """
    return _list_tasks(folder, sorted(folder.glob("*"))) | list_task_files(folder)


def _list_tasks(folder: Path, paths: Iterable[Path]) -> dict[str, str]:
    tasks: dict[str, str] = {}
    for path in paths:
        with suppress(TaskError, OSError):  # skip a path that is not a task, or cannot be read
            files = read_task_files(path)
            name = path.relative_to(folder).as_posix()
            tasks[files.sha256] = name
            if path.is_file():
                tasks[sha256(files.code)] = name  # a study's digest may cover only this file, without its imports
    return tasks


def detect_installed(member: Member) -> Installed:
    """Return the tasks and libraries that this process has."""
    tasks = dict(member.list_tasks())
    array_task_digests = [digest for digest, path in tasks.items() if member.is_array_task(path)]
    array_tasks = tuple(sorted(array_task_digests))
    lacks_encoders = member.has_torch and not member.has_encoders
    return Installed(tasks=tasks, has_torch=member.has_torch, array_tasks=array_tasks, lacks_encoders=lacks_encoders)


def may_fail_to_build(settings: FederationSettings) -> bool:
    """Return whether a study's model depends on the machine that trains it: on a task's own code, or on an encoder."""
    has_custom_task = settings.study is not None and settings.study.task_sha256 is not None
    return runs_encoder(settings) or (has_custom_task and not settings.is_external)


def runs_encoder(settings: FederationSettings) -> bool:
    """Return whether a study's members run a pretrained encoder. A statistics study does not, even if it names one."""
    return settings.table is not None and settings.table.encoder is not None and find_kind(settings).needs_torch


def find_task(installed: Installed, settings: FederationSettings, folder: Path | None = None) -> str:
    """Return the value of `Agreement.task` for a study; raises ConsentRefused if the installation cannot run it.

    Args:
        folder: the folder of client.toml. With it, the error names a task that differs only in its line endings.
    """
    if settings.is_external:
        return EXTERNAL
    digest = settings.study.task_sha256 if settings.study else None  # None without a custom task
    if digest is not None and digest not in installed.tasks:
        if folder is not None:
            refuse_other_line_endings(folder, digest)
        raise ConsentRefused(
            f"{settings.name} needs the task module with SHA-256 {digest}, which is not installed or has changed. The "
            "digest also covers the modules that it imports and, for a folder, all modules and requirements.txt. Get "
            "these from the coordinator and review them. Then put them in tasks/ beside client.toml, or upload a "
            "package that `fedbucket package --task` has built with them. Copy them byte for byte: Git may convert them"
        )

    if digest:
        needs_torch = digest not in installed.array_tasks
    else:
        needs_torch = find_kind(settings).needs_torch
    can_run_encoders = installed.has_torch and not installed.lacks_encoders
    if runs_encoder(settings) and not can_run_encoders:
        raise ConsentRefused(
            f"{settings.name} runs a pretrained encoder with PyTorch and transformers, which this site lacks: "
            "install 'fedbucket[encoders]' or, for a deployment, pass --encoders to `join` or `package`"
        )
    if needs_torch and not installed.has_torch:
        raise ConsentRefused(
            f"{settings.name} trains with PyTorch, which this site lacks: install 'fedbucket[client]', or build the "
            "function with `fedbucket package --task` instead of --tables"
        )
    if digest:
        return installed.tasks[digest]
    return BUILT_IN_TASK


def refuse_other_line_endings(folder: Path, digest: str) -> None:
    """Raise ConsentRefused if a task in `folder` would have this digest after a conversion of its line endings."""
    tasks = list_approvable_files(folder)
    if digest in tasks:
        return
    for name in tasks.values():
        files = read_task_files(folder / name)
        for label, ending in (("LF", b"\n"), ("CRLF", b"\r\n")):
            converted = files.with_line_ending(ending)
            if digest in (converted.sha256, sha256(converted.code)):
                raise ConsentRefused(
                    f"{name} differs from the study's task only in its line endings, which Git or an editor may have "
                    f"converted. Save the task's files with {label} line endings, or get them in a zip file. The line "
                    "`* -text` in .gitattributes stops Git from converting them"
                )


def record_installed(member: Member, consortium: str) -> None:
    """Record this deployment's tasks and libraries in private state, if they have changed."""
    next_number, recorded = _read_last(member.state, consortium)
    current = detect_installed(member)
    if current != recorded:
        with suppress(AlreadyExists):  # another instance wrote first; the next call compares again
            member.state.create(str(keys.Installed(consortium, next_number)), current.to_bytes())


def read_installed(state: Store, consortium: str) -> Installed | None:
    """Return the deployment's newest record of its tasks and libraries; None if it has written none yet."""
    _, installed = _read_last(state, consortium)
    return installed


def _read_last(state: Store, consortium: str) -> tuple[int, Installed | None]:
    """Return the number for the next record, and the newest record."""
    records = list_keys(state, keys.Installed.prefix(consortium=consortium), keys.Installed)
    if not records:
        return 0, None
    newest = max(records)
    return newest.number + 1, find(state, str(newest), Installed)
