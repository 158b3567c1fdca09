"""Detect neighbouring examples that are far more alike than others, as the visits or the slices of one patient are.

fedbucket's folds and intervals take examples for independent. The check relies on the order of a file, and so misses
shuffled rows. It reads real examples, so its warning must stay at the site, and must decide nothing.
"""

from collections.abc import Mapping, Sequence, Sized
from contextlib import suppress
from typing import Any, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils.data import Dataset, Subset

from fedbucket.networks.pytorch.data.classes import LABELS
from fedbucket.networks.pytorch.data.hugging_face import select_model_columns
from fedbucket.networks.pytorch.data.structures import list_leaves
from fedbucket.networks.pytorch.user_task.generators import keep_generators
from fedbucket.protocol.notices import Notice
from fedbucket.wording import series

Floats = NDArray[np.float64]

_RUNS = 48  # of consecutive examples, spread over the data set
_RUN_LENGTH = 3
_MAX_VALUES = 2**10  # of one tensor, evenly spaced
_MAX_LOADED_VALUES = 2**26  # after so many, no further run is loaded
_MIN_COLUMNS = 3  # with fewer, sorting by one of them makes neighbours alike
_MIN_REFERENCES = 3
_CLOSE = 0.55  # of the median distance to the references
_MIN_EXCESS = 0.25  # of the share of close neighbours over that of close references
_MIN_PAIRS = 6  # that are close; with fewer, the z-score is far from normal
_MIN_Z_SCORE = 5


def warn_of_similar_examples(datasets: Mapping[str, Dataset[Any] | None]) -> list[Notice]:
    """Return one warning that names the data sets, such as "training" and "test", whose neighbours are alike."""
    with keep_generators():
        names = [name for name, dataset in datasets.items() if dataset is not None and has_similar_neighbours(dataset)]
    if not names:
        return []
    notice = Notice(
        "similar-examples",
        f"Neighbouring {series(names)} examples are far more alike than random pairs, as one person's visits are.",
        "If persons have several examples, the baselines and personalising overfit, and intervals are too narrow. This "
        "check misses shuffled rows.",
        "Make one example of each person's rows, join them in `collate`, and hold out whole persons. If each person "
        "has one row and the rows are only sorted, ignore this warning.",
    )
    return [notice]


def has_similar_neighbours(dataset: Dataset[Any]) -> bool:
    """Return whether an example's inputs are often close to those of the next example, and rarely to others'."""
    runs = _load_runs(_restore_order(dataset))
    examples = [example for run in runs for example in run]
    values = _standardise([inputs for inputs, _ in examples])
    if values.shape[1] < _MIN_COLUMNS:
        return False
    run_numbers = np.repeat(np.arange(len(runs)), _RUN_LENGTH)
    _, classes = np.unique([target.tobytes().hex() for _, target in examples], return_inverse=True)

    is_close = []
    chances = []
    for first in np.flatnonzero(np.diff(run_numbers) == 0):
        is_reference = run_numbers != run_numbers[first]
        is_of_class = is_reference & (classes == classes[first])
        if classes[first] == classes[first + 1] and is_of_class.sum() >= _MIN_REFERENCES:  # files are often sorted
            is_reference = is_of_class
        if is_reference.sum() >= _MIN_REFERENCES:
            distances = np.linalg.norm(values - values[first], axis=1)
            limit = _CLOSE * np.median(distances[is_reference])
            is_close.append(distances[first + 1] < limit)
            chances.append(np.mean(distances[is_reference] < limit))
    return _exceeds_chance(int(np.sum(is_close)), float(np.sum(chances)), pairs=len(is_close))


def _exceeds_chance(close: int, expected: float, pairs: int) -> bool:
    excess = close - expected
    if close < _MIN_PAIRS or excess < _MIN_EXCESS * pairs:
        return False
    return bool(excess > _MIN_Z_SCORE * np.sqrt(expected * (1 - expected / pairs)))


def _restore_order(dataset: Dataset[Any]) -> Dataset[Any]:
    """Undo the shuffling of `random_split`, and of `simulate` with `sites`."""
    indices = np.arange(len(cast(Sized, dataset)))
    while type(dataset) is Subset:
        indices = np.asarray(dataset.indices, dtype=np.int64)[indices]
        dataset = dataset.dataset
    return Subset(dataset, np.unique(indices).tolist())


def _load_runs(dataset: Dataset[Any]) -> list[list[tuple[Floats, Floats]]]:
    """Return runs of consecutive examples, each as its flat inputs and targets."""
    available = len(cast(Sized, dataset)) // _RUN_LENGTH
    numbers = torch.randperm(available, generator=torch.Generator().manual_seed(0))[:_RUNS]
    runs = []
    loaded_values = 0
    for start in (_RUN_LENGTH * numbers).tolist():
        with suppress(Exception):  # other checks explain an example that fails
            parts = [_split(dataset[index]) for index in range(start, start + _RUN_LENGTH)]
            loaded_values += sum(array.numel() for part in parts for array in _list_arrays(part))
            runs.append([(_flatten(inputs), _flatten(target)) for inputs, target in parts])
        if loaded_values > _MAX_LOADED_VALUES:
            break
    return runs


def _split(example: Any) -> tuple[Any, Any]:
    """Return an example's inputs and target. One that only collate() understands is all inputs."""
    example = select_model_columns(example)
    if isinstance(example, Mapping):
        return [value for key, value in example.items() if key != LABELS], example.get(LABELS)
    if isinstance(example, tuple | list) and len(example) == 2:
        return example[0], example[1]
    return example, None


def _list_arrays(value: Any) -> list[torch.Tensor]:
    numeric = torch.Tensor | np.ndarray | np.number | int | float
    leaves = [leaf for leaf in list_leaves(value) if isinstance(leaf, numeric)]
    return [leaf.detach() if isinstance(leaf, torch.Tensor) else torch.tensor(np.array(leaf)) for leaf in leaves]


def _flatten(value: Any) -> Floats:
    parts = [np.zeros(0)]
    for array in _list_arrays(value):
        positions = torch.linspace(0, array.numel() - 1, min(array.numel(), _MAX_VALUES), dtype=torch.float64)
        parts.append(np.asarray(array.cpu().ravel()[positions.long()].double()))
    return np.concatenate(parts)


def _standardise(rows: Sequence[Floats]) -> Floats:
    """Return the columns that all rows have and that vary, with a deviation of 1. A missing value becomes the mean."""
    width = min(map(len, rows), default=0)
    if not width:
        return np.zeros((len(rows), 0))
    values = np.ma.masked_invalid([row[:width] for row in rows])
    with np.errstate(all="ignore"):
        deviations = values.std(axis=0).filled(0)
        standardised: Floats = ((values - values.mean(axis=0)) / deviations).filled(0)
    return standardised[:, deviations > 0]
