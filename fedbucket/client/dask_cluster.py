"""Map a function over the blocks of rows of a large table, on the site's own Dask cluster.

The workers return results without noise. Adding noise, masking and charging the ledger stay in the client's process.
"""

import logging
import platform
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import CancelledError
from contextlib import ExitStack, contextmanager, suppress
from itertools import islice
from pathlib import Path
from pkgutil import resolve_name
from typing import Any
from urllib.parse import urlsplit

import dask
import numpy as np
from distributed import Client, KilledWorker, LocalCluster, Security

from fedbucket._version import __version__
from fedbucket.client.dask_nanny import RestoringNanny
from fedbucket.client.dask_security import EofTolerantSecurity
from fedbucket.protocol.errors import BlockLost, ClusterError, FedbucketError
from fedbucket.protocol.settings.dask import DaskSettings, is_protected
from fedbucket.scratch import temporary_folder
from fedbucket.tables.blocks.building import Item, Result

log = logging.getLogger(__name__)

_LOOPBACK = "127.0.0.1"  # without an explicit host, Dask would use the network interface that leads to the internet
_TASKS_PER_THREAD = 4  # the limit on pending tasks, which bounds the memory of results that finish out of order
_LOCAL_CLUSTER_CONFIG = {
    "distributed.scheduler.http.routes": [],  # the HTTP servers start even without a dashboard
    "distributed.worker.http.routes": [],
    "distributed.worker.memory.target": False,  # sums without noise must not spill to disk
    "distributed.worker.memory.spill": False,
    "distributed.worker.profile.enabled": False,
    "distributed.diagnostics.nvml": False,
    "distributed.admin.tick.interval": "1s",
    # With Dask's default, freed memory returns to the system, and must be mapped again for each temporary array.
    "distributed.nanny.pre-spawn-environ.MALLOC_TRIM_THRESHOLD_": None,
}


class Cluster:
    """A connection to the site's Dask scheduler or, without one, to new local workers. Failures raise ClusterError.

    Args:
        folder: the base of the paths in `settings`.
        scratch: the root of the scratch folders.
    """

    def __init__(self, settings: DaskSettings, folder: Path, scratch: Path) -> None:
        self._settings = settings
        with self._explaining_failures(), ExitStack() as stack:
            scheduler: Any = settings.scheduler  # Dask's `Client` takes an address or a local cluster
            if not scheduler:
                scheduler = stack.enter_context(_start_workers(settings, scratch))
            security = None
            if settings.uses_tls:
                security = _read_security(settings, folder)
            self.client = Client(
                scheduler, security=security, timeout=settings.timeout, set_as_default=False, direct_to_workers=False
            )
            stack.callback(self.client.close)
            self._resources = stack.pop_all()  # nothing has failed, so keep everything open until `close`
        log.info("summing blocks on the Dask cluster at %s", settings.scheduler or _LOOPBACK)

    def close(self) -> None:
        """Disconnect, and stop the workers that were started."""
        with suppress(OSError, RuntimeError):  # the scheduler is gone, or Python is exiting
            self._resources.close()

    def map(self, function: Callable[[Item], Result], items: Sequence[Item]) -> Iterator[Result]:
        """Yield one result per item, in order. Dask repeats a lost worker's tasks. Any other failure raises."""
        with self._explaining_failures():
            threads_by_address = self._check_workers()
            software = describe_software()
            # Without TLS, restrict tasks to the hosts that were just checked. A worker that joins later from another
            # machine would send its sums unencrypted. Our own local cluster (no `scheduler`) always uses TLS.
            is_encrypted = self._settings.uses_tls or self._settings.scheduler is None
            if is_encrypted:
                hosts = None
            else:
                hosts = list({urlsplit(address).hostname for address in threads_by_address})

            # A lazy generator: each task is submitted only when it is taken from here. `pure=False` stops Dask from
            # reusing the result of an equal task.
            futures = (
                self.client.submit(run_task, software, function, item, pure=False, workers=hosts) for item in items
            )
            max_pending = _TASKS_PER_THREAD * sum(threads_by_address.values())
            pending = deque(islice(futures, max_pending))
            while pending:
                result = self._wait_for(pending.popleft())
                next_future = next(futures, None)
                if next_future is not None:
                    pending.append(next_future)
                yield result

    def _check_workers(self) -> dict[str, int]:
        """Check each worker's encryption and version, and return its number of threads by its address."""
        threads_by_address = self._wait_for_workers()
        for address in threads_by_address:
            if not is_protected(address):
                raise ClusterError(
                    f"the Dask worker {address} has no TLS and is not on the loopback interface, so it would expose "
                    "sums without noise. Nothing was sent: start the cluster with TLS, or start every process with "
                    f"--host {_LOOPBACK}"
                )

        # Each worker returns its version, or the exception that it met instead.
        versions = self.client.run(resolve_name, "fedbucket:__version__", on_error="return")
        for address, version in versions.items():
            has_died = isinstance(version, OSError)  # not a mismatch; `run_task` checks any replacement
            if version == __version__ or has_died:
                continue
            if isinstance(version, str):
                software = f"fedbucket {version}"
            else:
                software = "no fedbucket"
            raise _make_mismatch_error(f"the Dask worker {address}", software, f"fedbucket {__version__}")
        return threads_by_address

    def _wait_for_workers(self) -> dict[str, int]:
        """Wait until the cluster has a worker, and return each worker's number of threads by its address."""
        if self.client.status != "running":
            raise ConnectionError("the scheduler is gone")
        threads_by_address = self.client.nthreads()
        while not threads_by_address:
            # An adaptive cluster starts workers only when a task is waiting, so submit a dummy task. It must carry no
            # data, because the new workers have not been checked yet.
            dummy_task = self.client.submit(int, pure=False)
            try:
                self.client.wait_for_workers(1, timeout=self._settings.timeout)
            finally:
                dummy_task.release()
            threads_by_address = self.client.nthreads()
        return dict(threads_by_address)

    def _wait_for(self, future: Any) -> Any:
        """Return a task's result, however long it takes. Check after each timeout that the cluster still works."""
        while True:
            try:
                return future.result(timeout=self._settings.timeout)
            except TimeoutError:
                if future.done():  # the task has just finished, or has itself raised the TimeoutError
                    return future.result()
                self._check_workers()

    @contextmanager
    def _explaining_failures(self) -> Iterator[None]:
        """Re-raise Dask's errors as a ClusterError that says what to do."""
        name = f"the Dask cluster at {self._settings.scheduler or _LOOPBACK}"
        try:
            yield
        except BlockLost as error:
            raise BlockLost(f"{error}. Every Dask worker needs that folder, under the same path and user") from error
        except FedbucketError, MemoryError:
            raise
        except Exception as error:  # Dask's errors have no common base
            if isinstance(error, KilledWorker):
                cause = "workers died repeatedly, perhaps out of memory"
            elif isinstance(error, CancelledError):
                cause = "it was stopped"
            else:
                cause = repr(error)
            raise ClusterError(
                f"{name} gave no result: {cause}. Nothing was sent. Check its scheduler and workers, or remove [dask] "
                "from client.toml to compute the sums without Dask"
            ) from error


def describe_software() -> str:
    """Return the versions that all workers must share, so that a row's contribution is the same on each of them."""
    return f"fedbucket {__version__} with NumPy {np.__version__} on {platform.machine()}"


def run_task(expected: str, function: Callable[[Item], Result], item: Item) -> Result:
    """Call `function` on a worker, if the worker's `describe_software()` equals `expected`.

    Every task repeats this check, because workers may join at any time.
    """
    if describe_software() != expected:
        raise _make_mismatch_error("a Dask worker", describe_software(), expected)
    return function(item)


def _make_mismatch_error(worker: str, actual: str, expected: str) -> ClusterError:
    return ClusterError(
        f"{worker} has {actual}, and the site has {expected}. Nothing was sent: install the same versions on all "
        "machines"
    )


def _read_security(settings: DaskSettings, folder: Path) -> Security:
    names = {
        "tls_ca_file": settings.tls_ca_file,
        "tls_client_cert": settings.tls_cert,
        "tls_client_key": settings.tls_key,
    }
    files = {option: str(folder / name) for option, name in names.items() if name}
    for file in files.values():
        if not Path(file).is_file():
            raise ClusterError(f"{file}: no such file, but [dask] in client.toml names it")
    return EofTolerantSecurity(require_encryption=True, **files)  # type: ignore[no-untyped-call]


@contextmanager
def _logging_only_warnings() -> Iterator[None]:
    """Keep Dask's routine messages out of the client's log. `silence_logs` covers only Dask's own handlers."""
    logger = logging.getLogger("distributed")
    level = logger.level
    logger.setLevel(max(level, logging.WARNING))
    try:
        yield
    finally:
        logger.setLevel(level)


@contextmanager
def _start_workers(settings: DaskSettings, scratch: Path) -> Iterator[LocalCluster]:
    """Yield a cluster with temporary certificates, so that other users of this machine cannot run code on it."""
    with (
        _logging_only_warnings(),
        temporary_folder(scratch) as folder,
        dask.config.set({**_LOCAL_CLUSTER_CONFIG, "temporary-directory": str(folder)}),
        LocalCluster(
            n_workers=settings.workers,
            threads_per_worker=1,
            processes=True,
            worker_class=RestoringNanny,
            memory_limit=0,  # no limit
            security=EofTolerantSecurity.temporary(),  # type: ignore[no-untyped-call]
            host=_LOOPBACK,
            dashboard_address=None,
            # The scheduler's HTTP server listens even without a dashboard. Give it a free loopback port.
            scheduler_kwargs={"dashboard": False, "dashboard_address": f"{_LOOPBACK}:0"},
            silence_logs=logging.CRITICAL,
        ) as cluster,
    ):
        yield cluster
