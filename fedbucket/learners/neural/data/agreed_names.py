"""Apply a study's agreed names of columns and classes to the data that a script passes.

One row can decide whether a site has a dummy column or a class. In a private study, neither may therefore raise an
error, or change how the other rows are read.
"""

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch.utils.data import ConcatDataset, Subset

from fedbucket.learners.neural.data.script_data import to_tensor
from fedbucket.learners.neural.data.structures import list_leaves, map_leaves
from fedbucket.protocol.errors import TaskError
from fedbucket.protocol.notices import Notice
from fedbucket.protocol.settings.train import Name
from fedbucket.wording import join_first_few

_MAX_QUOTED_NAMES = 8
_AS_ARRAY = 'frame.reindex(columns=names, fill_value=0).to_numpy("float32")'  # no row changes its width or dtype
_REORDERED = Notice(
    "data-doubt",
    "The columns are in another order than agreed, so they were selected by name.",
    remedy="Your own predictions need the agreed order too, as in frame[columns].",
)


@dataclass(frozen=True)
class _SelectedColumns:
    """Some columns of a pandas or Polars data frame, which `to_dataset` reads like a frame. A missing one is 0.

    Unless `is_strict`, a value that is no number is NaN: the coordinator could name a column that only one row fills.
    """

    frame: Any
    columns: Sequence[str]
    call: str
    is_strict: bool

    def __len__(self) -> int:
        return len(self.frame)

    @property
    def shape(self) -> tuple[int, int]:
        return len(self), len(self.columns)

    def to_numpy(self) -> NDArray[np.float64]:
        positions = {name: position for position, name in enumerate(self.columns)}
        values = np.zeros(self.shape)
        for label in dict.fromkeys(self.frame.columns):
            if str(label) in positions:
                column = self._read_column(label)
                values[:, positions[str(label)]] += column if column.ndim == 1 else column.sum(axis=1)
        return values

    def _read_column(self, label: Any) -> NDArray[np.float64]:
        column = self.frame[label]
        if self.is_strict or not _has_text(column):
            return to_tensor(column, self.call, torch.float64).numpy()
        return np.asarray(np.vectorize(_read_number, otypes=[np.float64])(column.to_numpy()))


def _has_text(column: Any) -> bool:
    try:
        to_tensor(column, call="")
    except (TaskError, OverflowError):
        return True
    return False


def _read_number(value: Any) -> float:
    try:
        return float(value)
    except (TypeError, ValueError, OverflowError):
        return np.nan


def _warn_of_text(frame: Any, agreed: Sequence[str]) -> list[Notice]:
    wanted = set(agreed)
    names = [str(label) for label in frame.columns if str(label) in wanted and _has_text(frame[label])]
    if not names:
        return []
    sentence = f"Agreed columns have values that are not numbers: {_quote(names)}."
    return [Notice("data-doubt", sentence, "These values count as missing (NaN).", "Convert them to numbers.")]


def select_columns(dataset: Any, columns: Sequence[Name], call: str, *, is_strict: bool) -> tuple[Any, list[Notice]]:
    """Return a tuple (inputs, targets) whose input frame has the agreed columns, and any warnings.

    An autoencoder's targets get the same columns. Data without a frame among their inputs are returned as they are.

    Raises:
        TaskError: the inputs' form does not suit the names; or, with `is_strict`, a column is missing or occurs twice.
    """
    if not columns or not isinstance(dataset, tuple) or not dataset:
        return dataset, []
    inputs = list_leaves(dataset[0])
    frames = [part for part in inputs if _is_frame(part)]
    if not frames:
        return dataset, []
    in_series = {str(part.name) for part in inputs if hasattr(part, "to_numpy") and not _is_frame(part)}
    agreed = [name for name in map(str, columns) if name not in in_series]
    _require_one_named_frame(len(frames), agreed, call)
    (frame,) = frames
    notices = _check_presence(_read_header(frame), agreed, call, is_strict=is_strict)
    if not is_strict:
        notices += _warn_of_text(frame, agreed)

    def select(part: Any) -> Any:
        if not _is_frame(part):
            return part
        header = _read_header(part)
        # A copy of the inputs gains or loses a dummy column together with them.
        is_named = sorted(header) in (sorted(_read_header(frame)), sorted(agreed))
        if not is_named or (is_strict and header == agreed):
            return part
        if _differs_in_order(header, agreed) and _REORDERED not in notices:
            notices.append(_REORDERED)
        return _SelectedColumns(part, agreed, call, is_strict)

    return map_leaves(select, dataset), notices


def _require_one_named_frame(frame_count: int, agreed: Sequence[str], call: str) -> None:
    """Refuse by the inputs' form alone. Dividing the names by the frames' headers would depend on single rows."""
    if frame_count > 1:
        raise TaskError(
            f"{call}: expected one data frame among the inputs, got {frame_count}, and the agreed columns do not say "
            "which frame they belong to. Join the frames, or select each one's columns yourself and pass arrays, as "
            f"in {_AS_ARRAY}. Nothing was charged or sent"
        )
    if not agreed:
        raise TaskError(
            f"{call}: every agreed column is passed as a series, so none is left for the data frame. Select its "
            f"columns yourself and pass an array, as in {_AS_ARRAY}. Nothing was charged or sent"
        )


def list_column_names(dataset: Any) -> dict[int, list[str]]:
    """Return the names in each data frame or named series, by its position among the inputs."""
    if not isinstance(dataset, tuple) or not dataset:
        return {}
    names = {}
    for position, part in enumerate(list_leaves(dataset[0])):
        if _is_frame(part):
            names[position] = _read_header(part)
        elif hasattr(part, "to_numpy") and part.name:
            names[position] = [str(part.name)]
    return names


def _is_frame(value: Any) -> bool:
    return hasattr(value, "to_numpy") and len(value.shape) == 2


def _read_header(frame: Any) -> list[str]:
    return list(map(str, frame.columns))


def _differs_in_order(header: Sequence[str], wanted: Sequence[str]) -> bool:
    places = {name: place for place, name in enumerate(wanted)}
    order = [places[name] for name in header if name in places]
    return order != sorted(order)


def _check_presence(header: Sequence[str], agreed: Sequence[str], call: str, *, is_strict: bool) -> list[Notice]:
    counts = Counter(header)
    missing = [name for name in agreed if counts[name] == 0]
    repeated = [name for name in agreed if counts[name] > 1]
    notices = []
    if missing:
        remedy = "Add or rename them. Make dummy columns from a public list of categories, and not from the rows."
        notices.append(
            Notice("data-doubt", f"Agreed columns are missing: {_quote(missing)}.", "They count as 0.", remedy)
        )
    if repeated:
        sentence = f"Agreed columns occur twice: {_quote(repeated)}."
        notices.append(Notice("data-doubt", sentence, "Their values are added.", "Give each column its own name."))
    if notices and is_strict:
        raise TaskError(f"{call}: {notices[0].sentence} {notices[0].remedy} Nothing was charged or sent")
    return notices


def warn_of_other_classes(dataset: Any, classes: Sequence[Name]) -> list[Notice]:
    """Return a warning if a data set names its classes, as an `ImageFolder` does, and they are not the agreed ones."""
    agreed = list(map(str, classes))
    for own in list_own_classes(dataset) if agreed else ():
        if own != agreed:
            sentence = f"The data set's classes differ from the agreed ones: {describe_other_classes(own, agreed)}."
            detail = "Its labels may therefore mean other classes than those of the other sites."
            return [Notice("data-doubt", sentence, detail, "Number them by the agreed list, client.classes.")]
    return []


def list_own_classes(dataset: Any) -> Iterator[list[str]]:
    """Yield the attribute `classes` of a data set, or of those that it is made of."""
    classes = getattr(dataset, "classes", None)
    if isinstance(classes, list | tuple) or getattr(classes, "ndim", None) == 1:
        yield list(map(str, np.asarray(classes, dtype=object)))
    elif isinstance(dataset, Subset):
        yield from list_own_classes(dataset.dataset)
    elif isinstance(dataset, ConcatDataset):
        for part in dataset.datasets:
            yield from list_own_classes(part)


def describe_other_classes(own: Sequence[str], expected: Sequence[str]) -> str:
    """Return a clause on how two different lists of classes differ."""
    missing = [name for name in expected if name not in own]
    further = [name for name in own if name not in expected]
    clauses = []
    if missing:
        clauses.append(f"it lacks {_quote(missing)}")
    if further:
        clauses.append(f"it adds {_quote(further)}")
    return ", and ".join(clauses) or f"their order is {_quote(own)}"


def _quote(names: Sequence[str]) -> str:
    return join_first_few([repr(name) for name in names], _MAX_QUOTED_NAMES)
