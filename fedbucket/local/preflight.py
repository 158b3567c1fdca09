"""Check every client's data and model before a run starts, and report all problems at once."""

import logging
from collections.abc import Mapping, Sequence
from math import prod
from pathlib import Path

from fedbucket.client.preflight import PreflightResult
from fedbucket.local.executor import Executor, value_of
from fedbucket.protocol.errors import RunStopped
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
    jobs = {client: pool.submit("check", client) for client in roster}
    results: dict[str, PreflightResult] = {}
    clients_by_error: dict[str, list[str]] = {}
    clients_by_note: dict[str, list[str]] = {}
    for client, job in jobs.items():
        try:
            results[client] = value_of(job)
        except RunStopped as error:
            clients_by_error.setdefault(str(error), []).append(client)
            continue
        for note in results[client].notes:
            clients_by_note.setdefault(note, []).append(client)
    for note, clients in clients_by_note.items():
        log.warning("%s: %s", series(clients), note)
    if notes is not None:
        notes.extend(clients_by_note)
    problems = [f"{series(clients)}: {error}" for error, clients in clients_by_error.items()]
    if not problems:
        problems = _compare_models(results)
    if problems:
        raise RunStopped("\n".join([*problems, "The run did not start. Fix the errors above and rerun."]))
    shapes = results[roster[0]].shapes  # the same for every client
    weight_count = sum(prod(shape) for shape in shapes.values())
    return _FLOAT32_BYTES * weight_count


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
