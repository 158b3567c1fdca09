"""Check every client's data and model before a run starts, and report all problems at once."""

import logging
from collections.abc import Mapping, Sequence
from math import prod
from pathlib import Path
from typing import Any

from fedbucket.client.preflight import PreflightResult
from fedbucket.local.executor import Executor, value_of
from fedbucket.protocol.errors import RunStopped
from fedbucket.protocol.settings import FederationSettings
from fedbucket.protocol.task_files import is_task, read_task_files
from fedbucket.wording import series

log = logging.getLogger(__name__)

_FLOAT32_BYTES = 4


def check_clients(pool: Executor, roster: Sequence[str], notes: list[str] | None = None) -> int:
    """Check every client, and log its warnings. Return the model's size in bytes as float32, frozen weights included.

    Args:
        notes: receives the warnings.

    Raises:
        RunStopped: lists every problem, by client.
    """
    results, problems = _ask_clients(pool, roster, "check")
    distinct_notes = _log_notes({client: result.notes for client, result in results.items()})
    if notes is not None:
        notes.extend(distinct_notes)
    if not problems:
        problems = _compare_models(results)
    _stop_for(problems)
    shapes = results[roster[0]].shapes  # the same for every client
    weight_count: int = sum(prod(shape) for shape in shapes.values())
    return _FLOAT32_BYTES * weight_count


def check_units(pool: Executor, settings: FederationSettings, initial: bytes) -> None:
    """Log the clients whose inputs are too large for model 0; raises RunStopped if that would leave it useless."""
    if settings.table is None and settings.protects_examples:
        notes, problems = _ask_clients(pool, settings.roster, "check_units", initial)
        _log_notes(notes)
        _stop_for(problems)


def check_rows_of_resumed_run(pool: Executor, settings: FederationSettings) -> None:
    """Raise RunStopped if a task's rows depend on each other. Its code may have changed since the run started."""
    if settings.uses_sums or not settings.protects_examples:
        return
    notices, problems = _ask_clients(pool, settings.roster, "row_dependence")
    for client, notice in notices.items():
        if notice is not None:
            problems += [f"{client}: {notice}", *notice.snippet_lines]
            break
    _stop_for(problems)


def _ask_clients(
    pool: Executor, roster: Sequence[str], method: str, *arguments: Any
) -> tuple[dict[str, Any], list[str]]:
    """Return the results of a check by client, and a line for each distinct error."""
    jobs = {client: pool.submit(method, client, *arguments) for client in roster}
    results = {}
    clients_by_error: dict[str, list[str]] = {}
    for client, job in jobs.items():
        try:
            results[client] = value_of(job)
        except RunStopped as error:
            clients_by_error.setdefault(str(error), []).append(client)
    return results, [f"{series(clients)}: {error}" for error, clients in clients_by_error.items()]


def _log_notes(notes: Mapping[str, Sequence[str]]) -> list[str]:
    """Log each distinct note once, with its clients, and return these notes."""
    clients_by_note: dict[str, list[str]] = {}
    for client, own_notes in notes.items():
        for note in own_notes:
            clients_by_note.setdefault(note, []).append(client)
    for note, clients in clients_by_note.items():
        log.warning("%s: %s", series(clients), note)
    return list(clients_by_note)


def _stop_for(problems: Sequence[str]) -> None:
    if problems:
        raise RunStopped("\n".join([*problems, "The run did not start. Fix the errors above and rerun."]))


def require_identical_task_copies(tasks: Mapping[str, Path]) -> None:
    """Raise RunStopped if two clients have the same main module but different versions of a supporting file."""
    distinct_paths = set(tasks.values())
    copies = {path: read_task_files(path) for path in distinct_paths if is_task(path)}
    first_client_by_code: dict[bytes, str] = {}
    for client, path in tasks.items():
        if path not in copies:  # neither a Python file nor a folder with task.py
            continue
        main_module = copies[path].code
        if main_module not in first_client_by_code:
            first_client_by_code[main_module] = client
            continue
        first = first_client_by_code[main_module]
        actual = copies[path].others  # the supporting files, by name
        expected = copies[tasks[first]].others
        common_files = actual.keys() & expected.keys()
        names = sorted(name for name in common_files if actual[name] != expected[name])
        if names:
            raise RunStopped(
                f"{client}: its copy of the task differs from that of {first} in {series(names)}, which would spoil "
                "the model. The run did not start. Give all sites the same files"
            )


def _compare_models(results: Mapping[str, PreflightResult]) -> list[str]:
    """Describe each client whose model differs from the first client's model, which becomes global model 0."""
    first, *others = results
    expected_shapes = results[first].shapes
    problems = []
    for client in others:
        shapes = results[client].shapes
        all_names = sorted({*expected_shapes, *shapes})
        differing = [name for name in all_names if expected_shapes.get(name) != shapes.get(name)]
        if differing:
            details = ", ".join(
                f"{name}: {shapes.get(name, 'absent')}, not {expected_shapes.get(name, 'absent')}" for name in differing
            )
            problems.append(f"{client}: its task's model() is not that of {first}: {details}")
        elif results[client].frozen != results[first].frozen:  # the digests of the frozen weights
            problems.append(
                f"{client}: the frozen weights of its task's model() differ from those at {first}: "
                "use the same base model"
            )
    return problems
