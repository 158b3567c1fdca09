"""Apply a study's agreed names of columns and classes to the data that a script passes.

One row can decide whether a site has a dummy column or a class. In a private study, neither may therefore raise an
error, or change how the other rows are read.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import cache
from typing import Any

import numpy as np
from torch.utils.data import ConcatDataset, Subset

from fedbucket.networks.pytorch.data.structures import list_leaves, map_leaves
from fedbucket.networks.tasks.cells import (
    GUESSED_FROM_ROWS,
    RECIPE,
    Numbers,
    is_frame,
    is_frame_or_series,
    read_header,
    read_named_columns,
)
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
_AMBIGUOUS_TARGETS = Notice(
    "data-doubt",
    "The frame of targets has some agreed columns, and the model has one output per agreed column.",
    "A private round therefore selects the agreed columns as the targets, and a missing one is 0.",
    'To predict other columns, pass the targets as an array, as with to_numpy("float32").',
)

FindWidths = Callable[[tuple[Any, ...]], set[int]]
"""(inputs, targets) → the widths of the model's outputs on synthetic rows; empty if they are unknown."""


def select_columns(
    dataset: tuple[Any, ...],
    columns: Sequence[Name],
    call: str,
    find_widths: FindWidths,
    *,
    is_strict: bool,
    is_private: bool,
) -> tuple[Any, list[Notice]]:
    """Return a tuple (inputs, targets) with the agreed columns of its input frame as `Numbers`, and any warnings.

    An autoencoder's targets get the same columns. Data without a frame among their inputs are returned as they are.

    Raises:
        TaskError: the inputs' form does not suit the names; or, with `is_strict`, a column is missing or occurs twice.
    """
    inputs, *targets = dataset
    frames = [part for part in list_leaves(inputs) if is_frame(part)]
    if not columns or not frames:
        return dataset, []
    in_series = {str(part.name) for part in list_leaves(inputs) if is_frame_or_series(part) and not is_frame(part)}
    agreed = [name for name in map(str, columns) if name not in in_series]
    _require_one_named_frame(len(frames), agreed, call)
    (frame,) = frames
    notices = _check_presence(read_header(frame), agreed, call, is_strict=is_strict)

    def select(part: Any) -> Any:
        if not is_frame(part):
            return part
        if _differs_in_order(read_header(part), agreed) and _REORDERED not in notices:
            notices.append(_REORDERED)
        return read_named_columns(part, agreed, is_private=is_private)

    selected_inputs = map_leaves(select, inputs)
    list_widths = cache(lambda: find_widths((selected_inputs, *targets)))

    def select_target(part: Any) -> Any:
        if not is_frame(part) or not _has_inputs_as_targets(part, frame, agreed, list_widths):
            return part
        if sorted(read_header(part)) in (sorted(agreed), sorted(read_header(frame))):
            return select(part)
        if is_private:
            notices.append(_AMBIGUOUS_TARGETS)
        return part if is_strict else select(part)  # with `is_strict`, a copy would have had the inputs' header

    return (selected_inputs, *map_leaves(select_target, targets)), notices


def _has_inputs_as_targets(
    targets: Any, inputs: Any, agreed: Sequence[str], list_widths: Callable[[], set[int]]
) -> bool:
    """Return whether a frame of targets is read by the agreed names, as an autoencoder's is, or else by position.

    One row can add a dummy column to the inputs, and to a copy of them. The answer must stay the same for such a copy,
    and for targets with fixed columns. So the agreed names and the model's output decide. The inputs' header counts
    only where those two would take a copy for other targets, and the coordinator could arrange that by its names.
    """
    header = read_header(targets)
    if targets is inputs or sorted(header) == sorted(agreed):
        return True
    has_agreed_column = not set(agreed).isdisjoint(header)
    resembles_copy = sorted(header) == sorted(read_header(inputs))
    if not has_agreed_column and not resembles_copy:
        return False
    widths = list_widths()
    if not widths or len(agreed) in widths:
        return True
    return resembles_copy and len(header) not in widths  # neither fits, as with a mean and a variance per column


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
    """Return the names in each frame or named series that has been read, by its position among the inputs."""
    if not isinstance(dataset, tuple) or not dataset:
        return {}
    names = {}
    for position, part in enumerate(list_leaves(dataset[0])):
        if isinstance(part, Numbers) and any(part.names):
            names[position] = list(part.names)
    return names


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
        if not is_strict:
            remedy = f"Add or rename them. {RECIPE}"
        sentence = f"Agreed columns are missing: {_quote(missing)}."
        notices.append(Notice("data-doubt", sentence, f"They count as 0. {GUESSED_FROM_ROWS}", remedy))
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
