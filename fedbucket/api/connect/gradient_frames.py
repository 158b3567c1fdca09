"""Read the data frames and series among the examples of `submit_gradients`, so that no cell decides a dtype."""

import logging
import warnings
from collections.abc import Mapping
from contextlib import suppress
from itertools import chain, combinations, islice
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedbucket.api.connect.gradient_function import GradientFunction
from fedbucket.api.connect.trees import Arrays, list_named_leaves
from fedbucket.networks.tasks.cells import (
    Numbers,
    is_frame_or_series,
    read_numbers,
    to_codes,
    warn_of_cells,
    warn_of_fractions,
)

log = logging.getLogger(__name__)

_MAX_TRIALS = 256  # all sets of up to eight frames and series


def read_frames(examples: Any) -> dict[str, Numbers]:
    """Return the frames and series of a tuple or dict, by their names in `flatten_tree`."""
    leaves = list_named_leaves(examples)
    return {name: read_numbers(leaf, is_private=True) for name, leaf in leaves if is_frame_or_series(leaf)}


def convert_frames(
    function: GradientFunction, weights: Arrays, columns: Arrays, frames: Mapping[str, Numbers], *, should_warn: bool
) -> Arrays:
    """Return `columns` with each frame in the weights' precision, or as int64 if the function needs integers."""
    if not frames:
        return columns
    precision = np.result_type(np.float32, *(weights[name].dtype for name in function.trained))
    with np.errstate(over="ignore"):
        columns = columns | {name: frame.values.astype(precision, order="C") for name, frame in frames.items()}
    notices = warn_of_cells(list(frames.values()))
    for name in _find_fewest_integers(function, weights, columns, list(frames)):
        columns[name] = to_codes(frames[name].values)
        notices += warn_of_fractions(frames[name])
    for notice in notices if should_warn else ():
        log.warning("%s", notice.line)
    return columns


def _find_fewest_integers(
    function: GradientFunction, weights: Arrays, columns: Arrays, candidates: list[str]
) -> tuple[str, ...]:
    """Return the fewest candidates with which, as integers, the function accepts a batch of ones; none if it fails."""
    seeds = np.arange(function.batch_size, dtype=np.uint32)
    by_size = (combinations(candidates[::-1], size) for size in range(len(candidates) + 1))  # the targets come last
    for integers in islice(chain.from_iterable(by_size), _MAX_TRIALS):
        batch: dict[str, NDArray[Any]] = {}
        for name, column in columns.items():
            dtype = np.int64 if name in integers else column.dtype
            batch[name] = np.ones((function.batch_size, *column.shape[1:]), dtype)
        with suppress(Exception), warnings.catch_warnings(action="ignore"):  # the probe reports an error that remains
            function(weights, batch, seeds)
            return integers
    return ()
