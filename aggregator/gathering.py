"""Work for many clients: what fails for one is gathered, and holds up nobody else."""

from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor

from fedbucket.exchange.failures import gathered as gathered


def for_each(work: Callable[[str], None], clients: Iterable[str], at_once: int) -> None:
    """Call `work`, which raises nothing, for each client, and for so many at the same time."""
    if at_once == 1:  # in this thread: a simulation decides who runs when
        for client in clients:
            work(client)
    else:
        with ThreadPoolExecutor(at_once) as pool:
            list(pool.map(work, clients))
