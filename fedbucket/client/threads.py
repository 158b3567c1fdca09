"""Spread the work on a long array over a site's cores."""

import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

SPAN_ELEMENTS = 2**19  # enough work to outweigh the start of a thread
_MAX_THREADS = 8  # a container sees all of its host's cores, even if it may use only a few


def for_each_span(work: Callable[[slice], None], length: int) -> None:
    """Call `work` on disjoint slices that cover `length` elements, and raise its first error.

    With one thread, the slices come in order.
    """
    spans = [slice(start, start + SPAN_ELEMENTS) for start in range(0, length, SPAN_ELEMENTS)]
    if len(spans) > 1 and count_threads() > 1:
        with ThreadPoolExecutor(count_threads()) as pool:
            list(pool.map(work, spans))
    else:
        for span in spans:
            work(span)


def count_threads() -> int:
    """Return the number of threads to use. OMP_NUM_THREADS sets it, as it does for PyTorch."""
    requested = os.environ.get("OMP_NUM_THREADS", "")  # noqa: TID251 - a per-machine setting that changes only speed
    threads = int(requested) if requested.isdecimal() else os.cpu_count()
    return min(threads or 1, _MAX_THREADS)
