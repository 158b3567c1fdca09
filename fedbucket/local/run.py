"""`fedbucket run`: from federation.toml to a finished run folder."""

import logging
import os
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import product
from pathlib import Path
from typing import Any, TextIO

from fedbucket.client.blocks import ClientBlocks, close_clusters
from fedbucket.client.consortium.budgets import list_charged_events
from fedbucket.client.privacy.accounting import epsilon, epsilon_without_masks
from fedbucket.client.privacy.mechanisms import mechanism_of
from fedbucket.deployment.self_hosted.retention import list_working_files, remove_abandoned_files, remove_files
from fedbucket.learners.kind import Functions
from fedbucket.local.delivery import Chaos, Queue
from fedbucket.local.doubtful_columns import with_column_warning
from fedbucket.local.emulators.results import find_unscored, score_run
from fedbucket.local.emulators.run_folder import EmulatedRun
from fedbucket.local.executor import Executor
from fedbucket.local.federation import LocalFederation
from fedbucket.local.forked_clients import ask_for_huge_pages
from fedbucket.local.pool import Pool
from fedbucket.local.preflight import require_identical_task_copies
from fedbucket.local.progress import Progress
from fedbucket.local.results import Announce, write_results
from fedbucket.local.run_reading import find_run_reading
from fedbucket.local.simulation import MemoryRun
from fedbucket.local.simulator import Simulator
from fedbucket.protocol import keys, shell
from fedbucket.protocol.errors import RunStopped
from fedbucket.protocol.privacy.guarantee import if_masks_fail
from fedbucket.protocol.privacy.sampled_loss import share_accountant_cache
from fedbucket.protocol.settings import ClientSettings, FederationSettings
from fedbucket.protocol.stores import exists
from fedbucket.protocol.triggers.events import ObjectCreated
from fedbucket.reports.content.study_notices import list_launch_notices
from fedbucket.reports.runs.downloads import lease_downloads
from fedbucket.reports.runs.folder import FederationFolder, RunFolder, read_folder
from fedbucket.reports.runs.journal import read_rounds
from fedbucket.reports.runs.lock import lock_run
from fedbucket.reports.runs.started_run import choose_run_path, find_run_to_resume
from fedbucket.studies.propose.start import describe_learned_columns
from fedbucket.studies.propose.twin_levels import require_distinct_levels
from fedbucket.wording import series

log = logging.getLogger(__name__)

_NO_TASK_FILE = {"task": None, "task_sha256": None}  # in summary.json, if the task was given as functions
_PRECOMPUTE_SECONDS = 3  # about as long as the workers take to import torch


def run_federation(
    federation: Path,
    out: Path | None = None,
    init: Path | None = None,
    chaos: int | None = None,
    show: TextIO | None = None,
    baselines: bool = True,
    simulate: bool = False,
    changes: Mapping[str, Any] | None = None,
    tasks: Functions | None = None,
    own_process: bool = False,
    charge_ledgers: bool = False,
    announce: Announce | None = None,
    report: bool = True,
) -> tuple[RunFolder, dict[str, Any]]:
    """Run a federation on this machine, or resume an interrupted run.

    Args:
        federation: the path of federation.toml.
        out: the run's folder; if None, runs/NAME with all changes appended to the name.
        init: a weight file to start from, instead of the task's initial weights.
        chaos: the seed for delaying, repeating and reordering events; None delivers them in order.
        show: the stream for progress.
        baselines: False trains no baselines; True leaves the choice to local.toml.
        simulate: keep the buckets in memory, and train the clients in this process and its forks.
        changes: settings that override the file's, by dotted path: {"train.learning_rate": 0.1}.
        tasks: the task's functions by name, which all clients use instead of their task files. They run in this
            process, because some functions, such as those of a notebook, cannot be sent to another.
        own_process: whether fedbucket has this process to itself, as on the command line. A simulation may then
            configure torch's memory allocator.
        charge_ledgers: use each client's own `state`, and charge its real ledger instead of a scratch one.
        announce: called with the results before the report is rendered.
        report: whether to write report.html.

    Returns:
        The run's folder and the content of its summary.json.

    Raises:
        SettingsError: the settings are invalid.
        RetiredStudy: the run's folder holds a study with a retired method.
        PrivacyError: the privacy settings cannot be met.
        RunStopped: a person must act before the run can continue, or `init` does not hold the task's weights.
    """
    started = find_run_to_resume(federation, out, changes)
    folder = read_folder(federation, changes, started)
    if not baselines:
        folder = replace(folder, local=folder.local.model_copy(update={"baselines": False}))
    settings = folder.settings
    _require_tasks(folder, tasks)

    if out is None:
        out = choose_run_path(settings.name, changes or {})
    run = _choose_run_folder(folder, out.resolve(), simulate=simulate, charge_ledgers=charge_ledgers)
    if started is not None:
        find_run_reading(folder, run)  # refuses a retired reading of cells, before anything is recomputed
    progress = Progress(show, settings.total_rounds)
    emulated = EmulatedRun(run.path)
    trains_differently = simulate or charge_ledgers or init is not None or tasks is not None
    unscored = None if trains_differently else find_unscored(folder, emulated)
    if unscored is not None:
        with lock_run(emulated):
            progress.note(f"{run.path} holds a finished emulated run: scoring its model")
            return emulated, score_run(unscored, emulated, progress, announce=announce, report=report)

    live_page = _launch(folder, run, progress, is_charged=charge_ledgers)
    faults = None if chaos is None else Chaos(chaos)
    queue: Queue[ObjectCreated] = Queue(faults)
    with (
        lock_run(run),
        _sharing_accountant_cache(run),
        _deleting_blocks(folder, run),
        _create_executor(folder, run, tasks, own_process) as executor,
    ):
        if not exists(run.parent, str(keys.Finished(settings.name))):
            executor.prepare(while_waiting=partial(_precompute_epsilons, settings, folder.clients))
        initial_model = executor.call("first_model", init.resolve()) if init else None
        LocalFederation(folder, run, executor, queue, progress).run(initial_model, first_note=live_page)

        folder = with_column_warning(folder, run)
        extra_fields = _NO_TASK_FILE if tasks is not None else None
        summary = write_results(folder, run, executor, progress, extra_fields, announce, report=report)
        _remove_working_files(run, settings)  # last, because the baselines still read the cached embeddings
        return run, summary


def _require_tasks(folder: FederationFolder, tasks: Functions | None) -> None:
    if folder.settings.is_external:
        folder.kind.load_task()  # there is no task, so this raises an error that names the commands to use instead
    if tasks is None:
        require_identical_task_copies({client: folder.task_path(client) for client in folder.settings.roster})


def _launch(folder: FederationFolder, run: RunFolder, progress: Progress, *, is_charged: bool) -> str | None:
    """Create the run's folder and print the launch notes. Return the note on the live page, if the run has one."""
    has_started = bool(read_rounds(run.rounds))
    _require_usable_folder(run, has_started)
    # `predict` would keep apart what sites have merged.
    require_distinct_levels(run.parent, folder.settings, folder.clients)
    run.create()

    with _sharing_accountant_cache(run):
        _print_launch_notes(folder, run, progress, has_started=has_started, is_charged=is_charged)
    if not run.is_lasting or run.summary.exists():
        return None
    return f"live page: {shell.join(['fedbucket', 'watch', os.path.relpath(run.path), '--web'])}"


def _choose_run_folder(folder: FederationFolder, path: Path, *, simulate: bool, charge_ledgers: bool) -> RunFolder:
    if simulate:
        return MemoryRun(path)
    if charge_ledgers:
        return RunFolder(path, named_state=_require_named_state(folder))
    return RunFolder(path)


def _remove_working_files(run: RunFolder, settings: FederationSettings) -> None:
    for client in settings.roster:
        state = run.state(client)
        remove_abandoned_files(state)
        files_by_study = list_working_files(state, settings.name)
        remove_files(state, files_by_study.get(settings.name, []))


@contextmanager
def _sharing_accountant_cache(run: RunFolder) -> Iterator[None]:
    """Within this context, cache the privacy accountant's results on disk, for the run's other processes."""
    share_accountant_cache(run.accounting)
    try:
        yield
    finally:
        share_accountant_cache(None)  # stop sharing


@contextmanager
def _deleting_blocks(folder: FederationFolder, run: RunFolder) -> Iterator[None]:
    """On exit, stop the Dask clusters and delete the clients' scratch copies of their tables."""
    try:
        yield
    finally:
        close_clusters()
        for client in folder.clients.values():
            blocks = ClientBlocks(client, lease_downloads(run, client))
            for study in blocks.list_studies():
                blocks.delete(study)


def _print_launch_notes(
    folder: FederationFolder, run: RunFolder, progress: Progress, *, has_started: bool, is_charged: bool
) -> None:
    """Print the notices that precede the first round.

    Args:
        has_started: whether the run resumes, and so has printed most notices before.
        is_charged: whether the run charges the clients' real ledgers.
    """
    settings = folder.settings
    for notice in folder.notices:
        progress.note(notice.line)
    learned_columns_note = describe_learned_columns(settings)
    if learned_columns_note:
        progress.note(learned_columns_note)
    # If real budgets pay, also warn of the privacy terms, such as a weak ε, before anything is spent.
    for notice in list_launch_notices(settings, with_terms=is_charged):
        # This notice says that a setting has no effect. Show it even in a quiet or resumed run.
        if notice.code == "unused-settings":
            log.warning("%s", notice.line)
        elif not has_started:
            progress.note(notice.line)

    # A folder other than the default one suggests that this is one of several runs on the same data.
    has_other_folder = run.path != Path("runs", settings.name).resolve()
    opens_scratch_ledgers = settings.uses_dp and not has_started and not is_charged
    if opens_scratch_ledgers and has_other_folder:
        progress.note("this run has its own privacy ledgers: the ε of all runs on the same data adds up")


def _require_named_state(folder: FederationFolder) -> tuple[ClientSettings, ...]:
    missing = [name for name, client in folder.clients.items() if client.state is None]
    if missing:
        raise RunStopped(
            f"--charge-ledgers needs `state` in the settings of every site; it is missing for {series(missing)}"
        )
    return tuple(folder.clients.values())


def composed_guarantee(settings: FederationSettings, runs: int) -> tuple[float, str] | None:
    """Return the total ε of `runs` runs on the same data, and its description; None without differential privacy."""
    guarantee = settings.guarantee
    if guarantee is None:
        return None
    events_of_one_run = list_charged_events(settings.roster[0], settings)
    events = events_of_one_run * runs  # repeats the list
    total = epsilon(events, guarantee.delta)
    unmasked = epsilon_without_masks(events, guarantee.delta)
    return total, f"ε = {total:.4g} ({guarantee.in_words}){if_masks_fail(unmasked, guarantee.in_words)}"


def _require_usable_folder(run: RunFolder, has_started: bool) -> None:
    """Raise RunStopped if the folder holds a simulation or unrelated results, or if a simulation would reuse it."""
    has_buckets = (run.path / "buckets").exists()  # a simulation records its rounds, but keeps its buckets in memory
    holds_run = has_started or has_buckets
    is_simulation = not run.is_lasting
    if is_simulation and holds_run:
        raise RunStopped(f"{run.path} already exists, and a simulation cannot resume: choose another folder with --out")
    if has_started and not has_buckets:
        raise RunStopped(f"{run.path} holds a simulation, which cannot resume: choose another folder with --out")
    existing = [file.name for file in run.results if file.exists()]
    if existing and not holds_run:
        raise RunStopped(
            f"{run.path} holds {series(existing)}, and no run that made them: choose another folder with --out"
        )


def _precompute_epsilons(settings: FederationSettings, clients: Mapping[str, ClientSettings]) -> None:
    """Fill the accountant's shared cache with the ε after each round, while another process imports torch."""
    if settings.uses_sums:
        return
    mechanism = mechanism_of(settings, settings.roster[0])
    if mechanism is None:
        return
    deltas = {client.budget.delta for client in clients.values() if client.budget}
    deltas.add(mechanism.privacy.delta)
    end = time.monotonic() + _PRECOMPUTE_SECONDS
    for rounds, delta in product(range(1, settings.rounds + 1), deltas):
        if time.monotonic() >= end:
            return
        epsilon(mechanism.events * rounds, delta)  # the call caches its result


def _create_executor(
    federation: FederationFolder, run: RunFolder, tasks: Functions | None, own_process: bool
) -> Executor:
    # Worker processes can share neither a run in memory nor tasks that are given as Python functions.
    has_buckets_on_disk = run.is_lasting
    if has_buckets_on_disk and tasks is None:
        return Pool(federation, run)
    if own_process and federation.kind.needs_torch:
        ask_for_huge_pages()
    return Simulator(federation, run, tasks=tasks)
