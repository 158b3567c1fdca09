"""Spread the work on large arrays over a site's cores."""

import os
from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import numpy as np
from numpy.typing import NDArray

SPAN_ELEMENTS = 2**17  # enough work to outweigh the start of a thread
_MAX_THREADS = 8  # a container sees all of its host's cores, even if it may use only a few


def list_spans(length: int) -> list[slice]:
    """Return disjoint slices that cover `length` elements."""
    return [slice(start, start + SPAN_ELEMENTS) for start in range(0, length, SPAN_ELEMENTS)]


def for_each[Part](work: Callable[[Part], object], parts: Collection[Part], elements: int) -> None:
    """Call `work` on each part, and raise its first error. With one thread, the parts come in order.

    Args:
        elements: the size of all parts together.
    """
    if elements > SPAN_ELEMENTS and count_threads() > 1:
        with ThreadPoolExecutor(count_threads()) as pool:
            list(pool.map(work, parts))
    else:
        for part in parts:
            work(part)


def for_each_span(work: Callable[[slice], None], length: int) -> None:
    """Call `work` on disjoint slices that cover `length` elements, as `for_each` does."""
    for_each(work, list_spans(length), length)


def scale_in_place(arrays: Collection[NDArray[Any]], factor: float, operation: np.ufunc = np.multiply) -> None:
    """Replace each array by operation(array, factor). No two of them may share memory."""
    for_each(lambda array: operation(array, factor, out=array), arrays, sum(array.size for array in arrays))


def count_threads() -> int:
    """Return the number of threads to use. OMP_NUM_THREADS sets it, as it does for PyTorch."""
    requested = os.environ.get("OMP_NUM_THREADS", "")  # noqa: TID251 - a per-machine setting that changes only speed
    threads = int(requested) if requested.isdecimal() else os.cpu_count()
    return min(threads or 1, _MAX_THREADS)
