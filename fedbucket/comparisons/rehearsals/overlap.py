"""Detect examples that share their values, as sliding windows of a series and overlapping chunks of a text do.

In such data, the value at some position of an example is usually found at one other position of the example before it.
Pairs of distant examples show how often that happens by chance. The check reads real examples, so it is for rehearsals.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils.data import Subset

from fedbucket.networks.pytorch.data.script_data import to_dataset
from fedbucket.networks.pytorch.data.structures import list_leaves
from fedbucket.protocol.notices import Notice

_RUNS = 8  # of consecutive examples, spread over the data set
_RUN_LENGTH = 9
_MAX_VALUES = 2**14  # of one example
_MAX_POSITIONS = 32
_MIN_DISTINCT_VALUES = 3  # indicators, such as those of the weekday, also move from position to position
_MIN_MATCHES = 12  # with fewer, the z-score is far from normal
_MIN_SHARE = 0.4  # of the pairs; a new series or a held-out window interrupts the others
_MIN_Z_SCORE = 6  # so high, because up to _MAX_POSITIONS × _MAX_VALUES pairs of positions are tried

_OVERLAP = Notice(
    "overlapping-examples",
    "Consecutive examples overlap, as sliding windows do.",
    "One reading is then part of several examples, so ε per example protects neither a reading nor a person.",
    "Make one example of each person's series, and cut it into windows in `collate=`.",
)


def warn_of_overlap(data: Any) -> list[Notice]:
    """Return a warning if the examples overlap in `data`, which is one data set or a dict of them."""
    datasets = data.values() if isinstance(data, Mapping) else [data]
    has_overlap = any(_has_overlap(to_dataset(dataset, "data")) for dataset in datasets)
    return [_OVERLAP] if has_overlap else []


def _has_overlap(dataset: Any) -> bool:
    if type(dataset) is Subset:  # undo the shuffling of `random_split`
        dataset = Subset(dataset.dataset, sorted(map(int, dataset.indices)))
    starts = np.linspace(0, max(0, len(dataset) - _RUN_LENGTH), _RUNS).astype(int)
    indices = np.unique(starts[:, None] + np.arange(min(_RUN_LENGTH, len(dataset))))
    try:
        examples = [_flatten(dataset[index]) for index in indices.tolist()]
    except Exception:  # noqa: BLE001 - the sites' own checks explain a data set that fails
        return False
    values = np.full((len(examples), max(map(len, examples))), np.nan)
    for row, example in zip(values, examples, strict=True):
        row[: len(example)] = example

    pairs = np.flatnonzero(np.diff(indices) == 1)
    earlier = values[pairs]
    later = values[pairs + 1]
    distant = np.roll(earlier, len(pairs) // 2, axis=0)
    return any(_is_repeated(later[:, position], position, earlier, distant) for position in _choose_positions(values))


def _flatten(example: Any) -> NDArray[np.float64]:
    """Return the first numbers of an example, whatever its nesting."""
    parts = [np.zeros(0)]
    for leaf in list_leaves(example):
        if isinstance(leaf, torch.Tensor) and leaf.layout == torch.strided:
            parts.append(leaf.detach().real.ravel()[:_MAX_VALUES].cpu().double().numpy())
        elif isinstance(leaf, np.ndarray | np.number | int | float) and np.asarray(leaf).dtype.kind in "iuf":
            parts.append(np.ravel(leaf)[:_MAX_VALUES].astype(np.float64))
    return np.concatenate(parts)[:_MAX_VALUES]


def _choose_positions(values: NDArray[np.float64]) -> list[int]:
    """Return evenly spaced positions among those whose values vary. `values` has shape (examples, positions)."""
    ordered = np.sort(values, axis=0)
    distinct_values = 1 + (ordered[1:] > ordered[:-1]).sum(axis=0)
    varied = np.flatnonzero(distinct_values >= _MIN_DISTINCT_VALUES)
    return [int(group[0]) for group in np.array_split(varied, _MAX_POSITIONS) if len(group)]


def _is_repeated(
    values: NDArray[np.float64], position: int, earlier: NDArray[np.float64], distant: NDArray[np.float64]
) -> bool:
    """Return whether one column of `earlier` holds `values` significantly more often than that column of `distant`."""
    matches, pairs = _count_matches(values, position, earlier)
    chance_matches, chance_pairs = _count_matches(values, position, distant)
    if not pairs or not chance_pairs:
        return False
    share = matches / pairs
    excess = share - chance_matches / chance_pairs
    pooled_share = (matches + chance_matches) / (pairs + chance_pairs)
    standard_error = np.sqrt(pooled_share * (1 - pooled_share) * (1 / pairs + 1 / chance_pairs))
    is_frequent = (matches >= _MIN_MATCHES) & (share >= _MIN_SHARE)
    return bool(np.any(is_frequent & (excess > _MIN_Z_SCORE * standard_error)))


def _count_matches(
    values: NDArray[np.float64], position: int, others: NDArray[np.float64]
) -> tuple[NDArray[np.int64], int]:
    """Return each column's matches with `values`, and the number of pairs that count.

    A pair counts only if its values at `position` differ. Otherwise padding, or a sorted column, would match.
    """
    has_changed = np.isfinite(values) & (values != others[:, position])
    is_match = (others == values[:, None]) & has_changed[:, None]
    return is_match.sum(axis=0), int(has_changed.sum())
