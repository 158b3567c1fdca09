"""A worker of a local run. Each job calls a client's event handler or a method of `LocalSites`, the "learner"."""

import os
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from fedbucket.client import rounds
from fedbucket.client.blocks import close_clusters
from fedbucket.client.checkpoints import Pace
from fedbucket.client.privacy.noise import system_normals
from fedbucket.client.rounds import Client
from fedbucket.deployment.runtime.client_side import open_key
from fedbucket.extras import OUT_OF_MEMORY
from fedbucket.local.executor import JobResult, die_with_parent
from fedbucket.local.learner import LocalSites
from fedbucket.local.notifying_store import NotifyingStore
from fedbucket.local.progress import log_above_progress_line
from fedbucket.protocol import system
from fedbucket.protocol.errors import (
    ConsentRefused,
    FedbucketError,
    PrivacyError,
    SettingsError,
    TaskError,
)
from fedbucket.protocol.privacy.sampled_loss import share_accountant_cache
from fedbucket.protocol.settings import ClientSettings
from fedbucket.protocol.stores.cached import ContentCache
from fedbucket.protocol.triggers.events import ObjectCreated
from fedbucket.reports.runs.folder import FederationFolder, RunFolder
from fedbucket.tables.formats.progress import show_reading

_CHECKPOINT_SECONDS = 60  # the time between checkpoints: the most training that an interrupted run repeats
_PERMANENT_ERRORS = (ConsentRefused, PrivacyError, SettingsError, TaskError)  # a retry would fail in the same way


class Worker:
    """The clients and the learner of one run, in one process."""

    def __init__(self, federation: FederationFolder, run: RunFolder, learner: LocalSites) -> None:
        self.learner = learner
        self._federation = federation
        self._run = run
        self._created_keys: list[str] = []  # the objects that the current job has created in the parent bucket
        self._contents = ContentCache()  # one for all clients, so that its memory does not grow with their number
        self._clients = {name: self._build_client(client) for name, client in federation.clients.items()}

    def attempt(self, method: str, *arguments: Any) -> JobResult:
        """Call `answer` or a method of the learner, and return its result or its error."""
        self._created_keys = []
        started = time.time()

        def outcome(value: Any = None, error: str | None = None, permanent: bool = False) -> JobResult:
            return JobResult(self._created_keys, started, time.time(), value, error, permanent)

        if method == "answer":
            function = self.answer
            prefix = f"{arguments[0]}: "  # the client's id
        else:
            function = getattr(self.learner, method)
            prefix = ""
        try:
            return outcome(function(*arguments))
        except _PERMANENT_ERRORS as error:
            return outcome(error=f"{prefix}{error}", permanent=True)
        except FedbucketError as error:
            return outcome(error=f"{prefix}{type(error).__name__}: {error}")
        except MemoryError:
            return outcome(error=prefix + OUT_OF_MEMORY, permanent=True)
        except ExceptionGroup as group:  # a sweep collects its failures, and raises them together
            permanent_errors = [error for error in group.exceptions if isinstance(error, _PERMANENT_ERRORS)]
            message = "; ".join(str(error) for error in permanent_errors or group.exceptions)
            return outcome(error=prefix + message, permanent=bool(permanent_errors))

    def answer(self, client: str, event: ObjectCreated | None) -> None:
        """Let a client handle an event in its inbox, or run its sweep if `event` is None.

        A *sweep* answers any open round that the client has not answered yet, without waiting for an event.
        """
        if event is None:
            rounds.sweep(self._clients[client])
        else:
            rounds.handle(self._clients[client], event)

    def _build_client(self, settings: ClientSettings) -> Client:
        def record_key(key: str) -> None:
            # `attempt` replaces the list `_created_keys` for each job, so look it up on each call.
            self._created_keys.append(key)

        return Client(
            settings=settings.model_copy(update={"trial": True}),
            open_parent=lambda _: NotifyingStore(self._run.parent, record_key),
            inbox=self._run.inbox(settings.id),
            state=self._run.state(settings.id),
            learn=self.learner.training_of(settings.id),
            normals=system_normals,
            # A sweep waits `time_limit` seconds for training that may still be running. A local run needs no such
            # wait, because it starts sweeps only while no client job runs.
            time_limit=0,
            pace=Pace(time.monotonic, _CHECKPOINT_SECONDS),
            open_key=partial(open_key, self._federation.client_folder, os.environ),
            contents=self._contents,
            has_external_weights=self._federation.functions is not None,
        )


_worker: Worker | None = None


def serve(main: Callable[..., None], *arguments: Any) -> None:
    """Run a worker's main function, and then stop its Dask clusters: a worker runs no atexit handlers."""
    try:
        main(*arguments)
    finally:
        close_clusters()


def initialize(federation: FederationFolder, run: RunFolder, environment: dict[str, str]) -> None:
    """Set up this process as a worker, with the run's environment, its own random numbers and one thread."""
    global _worker
    die_with_parent()
    os.environ.clear()  # an earlier run may have started the fork server, with a different environment
    os.environ.update(environment)
    os.dup2(2, 1)  # a task's output goes to standard error, so that `fedbucket run --json` prints only JSON
    system.use_unicode_output()
    np.random.seed()  # otherwise the tasks of all workers, which are forks of one process, would draw the same numbers
    share_accountant_cache(run.accounting)
    log_above_progress_line()
    _worker = Worker(federation, run, LocalSites(federation, run))
    # Clients run in parallel already, and one thread gives the same order of additions on every machine.
    _worker.learner.kind.set_threads(1)


def attempt(method: str, *arguments: Any) -> JobResult:
    """Call `method` of this process's worker."""
    if _worker is None:
        raise RuntimeError("initialize() has not run in this process")
    with show_reading(sys.stderr):
        return _worker.attempt(method, *arguments)
