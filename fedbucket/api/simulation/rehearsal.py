"""Run a script's study in this process, for `fedbucket.simulate`."""

import shutil
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import TextIO

from fedbucket.learners.kind import Functions
from fedbucket.local.delivery import Queue
from fedbucket.local.federation import LocalFederation
from fedbucket.local.progress import Progress
from fedbucket.local.results import write_results
from fedbucket.local.simulation import MemoryRun
from fedbucket.local.simulator import Simulator
from fedbucket.networks.tasks.fit_warnings import find_first_late_round
from fedbucket.protocol import keys
from fedbucket.protocol.errors import FedbucketError, RequestError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.public import read_settings
from fedbucket.protocol.stores import exists
from fedbucket.protocol.stores.memory import MemoryStore
from fedbucket.reports.content.run_summary import read_run_file
from fedbucket.reports.runs.downloads import release_downloads
from fedbucket.reports.runs.folder import LocalSettings, RunFolder, read_folder

_MARKER = "rehearsal"  # a field of summary.json
_MEMORY_FOR_UPDATES = 2**22  # bytes; the newest round stays in any case


class _RoundsOnly(Progress):
    """Shows no notes, because the result repeats those that matter."""

    def note(self, text: str) -> None:
        pass


class _ExpiringBucket(MemoryStore):
    """A parent bucket that drops a round's model and optimizer state together with its updates."""

    def create(self, key: str, data: bytes) -> str:
        version = super().create(key, data)
        match keys.parse(key):
            case keys.Pruned(study, round_) if round_ > 0:  # the results need model 0
                if round_ != find_first_late_round(read_settings(self, study).rounds):
                    self.remove(str(keys.Model(study, round_)))
                if exists(self, str(keys.OptimizerState(study, round_))):  # a void round has none
                    self.remove(str(keys.OptimizerState(study, round_ - 1)))
        return version


class _ExpiringRun(MemoryRun):
    """A run whose memory does not grow with its rounds."""

    @cached_property
    def parent(self) -> MemoryStore:
        return _ExpiringBucket(time.time, "memory://parent")

    def check_capacity(self, size: int) -> None:
        """Accept any number of rounds."""


def rehearse(
    federation: Path,
    path: Path,
    functions: Functions,
    notices: Sequence[Notice],
    show: TextIO | None,
    *,
    has_test: bool,
    baselines: bool,
    keeps_buckets: bool,
) -> None:
    """Run the study of a federation.toml, and write its results into the new folder `path`; raises RunStopped.

    Args:
        functions: a task's functions. Its data() gets a site's id as the source.
        notices: the warnings about the study's settings, which the results repeat.
        keeps_buckets: whether to write the buckets and the report too.
    """
    folder = read_folder(federation)
    clients = {site: client.model_copy(update={"data": site}) for site, client in folder.clients.items()}
    local = LocalSettings(test="test" if has_test else None, baselines=baselines)
    run = RunFolder(path)
    if not keeps_buckets:
        local = local.model_copy(update={"keep_bytes": _MEMORY_FOR_UPDATES})
        run = _ExpiringRun(path)
    folder = replace(folder, clients=clients, local=local, notices=tuple(notices), functions=functions)

    run.create()
    progress = _RoundsOnly(show, folder.settings.total_rounds)
    with ExitStack() as stack:
        stack.callback(release_downloads, run)
        executor = stack.enter_context(Simulator(folder, run, tasks=functions))
        LocalFederation(folder, run, executor, Queue(chaos=None), progress).run(init=None)
        fields = {_MARKER: True, "task": None, "task_sha256": None}
        write_results(folder, run, executor, progress, fields, report=keeps_buckets)


def require_replaceable(out: Path) -> None:
    """Raise RequestError unless `out` is new, is empty or holds an earlier rehearsal."""
    if not out.exists() or (out.is_dir() and not any(out.iterdir())):
        return
    with suppress(OSError, FedbucketError):
        if read_run_file(RunFolder(out).summary).get(_MARKER):
            return
    raise RequestError("out", f"expected a new folder or that of an earlier simulate(), but {out} holds other files")


def keep_rehearsal(path: Path, out: Path) -> None:
    """Move a finished rehearsal into `out`. It replaces an earlier one, and leaves the user's other files there."""
    require_replaceable(out)
    out.mkdir(parents=True, exist_ok=True)
    for entry in path.iterdir():
        if (out / entry.name).is_dir():
            shutil.rmtree(out / entry.name)
        shutil.move(entry, out / entry.name)
