"""Train a simulation's clients in forks of this process. Each fork sees the buckets as they were when it started.

A fork takes a few milliseconds and shares this process's memory, so both many small clients and a few large ones use
all cores. The objects that a fork creates are sent back, and created again in this process.
"""

import os
import signal
import sys
import threading
import warnings
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from contextlib import contextmanager
from multiprocessing import Pipe, get_context
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import numpy as np

from fedbucket.local.executor import JobResult, die_with_parent
from fedbucket.local.simulation import MemoryRun
from fedbucket.local.workers import Worker
from fedbucket.protocol.stores import ANY_SIZE
from fedbucket.protocol.system import deferring_interrupts
from fedbucket.reports.runs.folder import FederationFolder

Job = tuple[Future[JobResult], tuple[Any, ...]]  # a future, and the arguments of `Worker.answer`: client and event


def can_fork(federation: FederationFolder) -> bool:
    """Return whether this process may be forked to train the clients of a federation.

    Forking is unsafe on macOS and while another thread may hold a lock. A fork cannot use this process's GPU.
    """
    # A fork would not inherit the thread that serves the connection to Dask.
    if any(client.dask for client in federation.clients.values()):
        return False
    is_safe = sys.platform == "linux" and threading.active_count() == 1
    if not is_safe:
        return False
    return all(client.device == "cpu" for client in federation.clients.values())


@contextmanager
def forking() -> Iterator[None]:
    """Defer Ctrl-C while the caller starts forks, so that the caller can record every fork for its cleanup.

    The forks themselves never receive Ctrl-C. This process ends them instead.
    """
    with deferring_interrupts(), warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        yield  # Python warns against forking with threads, but the idle threads of NumPy and torch hold no lock


def ask_for_huge_pages() -> None:
    """Make torch keep large tensors in pages of 2 MiB, as NumPy does by itself. Call this before importing torch.

    After each fork, the first write to a page causes a page fault, so larger pages mean fewer faults.
    """
    if Path("/sys/kernel/mm/transparent_hugepage").exists():  # torch warns if the kernel has no huge pages
        os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")


class Fork:
    """One fork of this process, with its jobs."""

    def __init__(self, worker: Worker, run: MemoryRun, jobs: Sequence[Job]) -> None:
        self._run = run
        self._jobs = jobs
        self._connection, child_end = Pipe(duplex=True)  # a pair of sockets, which is faster than a pipe
        job_arguments = [arguments for _, arguments in jobs]
        context: Any = get_context("fork")  # the type stubs for Windows lack this context
        self._process = context.Process(target=_run_jobs, args=(worker, run, job_arguments, child_end))
        self._process.start()
        child_end.close()

    def collect(self) -> None:
        """Wait for the fork, and create its clients' objects in this process."""
        try:
            outcomes, created, sizes = self._connection.recv()
            contents = _receive_objects(self._connection.fileno(), sizes)
        except EOFError, OSError:
            for future, _ in self._jobs:
                future.set_exception(BrokenProcessPool("a fork of this process died"))
            return
        for bucket, key, index in created:
            self._run.bucket(bucket).create(key, contents[index])
        for (future, _), outcome in zip(self._jobs, outcomes, strict=True):
            future.set_result(outcome)
        self._process.join(timeout=1)  # give the fork time to end any processes that its task started

    def close(self) -> None:
        """Kill the fork and release its resources, whether or not its results were collected."""
        self._process.kill()
        self._process.join()
        self._connection.close()


def _receive_objects(descriptor: int, sizes: Sequence[int]) -> list[bytes]:
    """Read objects of these sizes without further copying; raises EOFError if the fork died while sending them."""
    with open(descriptor, "rb", closefd=False) as file:
        contents = [file.read(size) for size in sizes]
    if sum(map(len, contents)) < sum(sizes):
        raise EOFError
    return contents


def _answer_all(worker: Worker, job_arguments: Sequence[tuple[Any, ...]]) -> list[JobResult]:
    """Call `worker.answer` for each job, and return each call's result or error."""
    worker.learner.kind.set_threads(1)
    return [worker.attempt("answer", *arguments) for arguments in job_arguments]


def _run_jobs(worker: Worker, run: MemoryRun, job_arguments: Sequence[tuple[Any, ...]], connection: Connection) -> None:
    """Run jobs in a fork, and send back their outcomes and all new objects."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the main process decides when this one ends
    die_with_parent()
    np.random.seed()  # otherwise the tasks of all forks would draw the same numbers
    run.created.clear()  # forget the objects from before the fork, so that only new ones are sent back
    # GNU OpenMP keeps a thread pool per calling thread. A fork inherits the pool but not its threads, so a parallel
    # torch operation would wait for them forever. Run the jobs in a new thread, which gets a new pool.
    with ThreadPoolExecutor(max_workers=1) as thread:
        outcomes = thread.submit(_answer_all, worker, job_arguments).result()
    # A client stores the same bytes object twice: in its private state, and as its update in the parent bucket. Send
    # each distinct object only once, and refer to it by its index in `contents`.
    contents: list[bytes] = []
    index_by_identity: dict[int, int] = {}
    created = []
    for bucket, key in run.created:
        data = run.bucket(bucket).read(key, limit=ANY_SIZE)
        if id(data) not in index_by_identity:
            index_by_identity[id(data)] = len(contents)
            contents.append(data)
        created.append((bucket, key, index_by_identity[id(data)]))

    sizes = [len(data) for data in contents]
    connection.send((outcomes, created, sizes))
    with open(connection.fileno(), "wb", closefd=False) as file:
        file.writelines(contents)
