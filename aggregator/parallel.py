"""Run one job per client, optionally in parallel. The parent uses this to write tickets to the clients' inboxes."""

from collections.abc import Callable, Iterable

from fedbucket.protocol.daemon_pool import DaemonPool


def for_each(work: Callable[[str], None], clients: Iterable[str], at_once: int) -> None:
    """Call `work`, which must not raise, for each client, with up to `at_once` calls in parallel."""
    if at_once == 1:  # stay in this thread, so that a simulation controls the schedule
        for client in clients:
            work(client)
    else:
        with DaemonPool(at_once) as pool:
            list(pool.map(work, clients))
